"""Check that the script's data can be divided, and that all replicas read it in the same order.

Before ftkit divides a loader, `division.py` measures whether the script has done so among a group's ranks,
and `replicas.py` whether it has among the replicas. A *reading* is a trial of a few batches (`probe.py`),
which `undo.py` takes back and `verdict.py` judges. `division_policy.py` then stops the job, warns or informs.

Later, `order_check.py` and `stream_check.py` compare a replica's order with the job's. They use the values
that `fingerprints.py` and `columns.py` take from a few batches. `read_ahead.py` notices a wrapper that draws
batches before the script trains on them.
"""
