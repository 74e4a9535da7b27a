"""Assign samples to replicas so that each sample is trained on once, even as replicas join and leave.

`ledger.py` holds the position in the data, and `feed.py` keeps it equal on all replicas. It has two fronts:

* `ftkit.DataLoader` (`samples/`) assigns single samples.
* `ftkit.prepare` and the adapters assign the whole batches of the user's loader (`batches.py`, `dealer.py`).
  `epochs.py` reads them from `sources/` or from `lanes/`.

`discovery/` finds out whether the script has already divided the data, and whether replicas read one order.

`ledger.py` defines places, draws, deals and holes. A *filler* is a copied batch for a rank that has none. A
*peek* is a draw at which the script only looks, so it is put back.
"""
