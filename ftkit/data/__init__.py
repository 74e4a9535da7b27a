"""Load the data that `core/draw.py` has given to this rank, and keep the position equal on all replicas.

`feed.py` connects a loader's ledger to the votes. There are two kinds of loader:

* `ftkit.prepare` and the adapters take the whole batches of the user's loader (`batches.py`, `dealer.py`).
  `epochs.py` opens them in `sources/` or in `lanes/`, and `planner.py` loads them.
* `ftkit.DataLoader` (`samples/`) takes single samples.

`discovery/` finds out whether the script has already divided the data, and whether replicas read one order.

A *peek* is a draw at which the script only looks, so it is put back.
"""
