"""Check a ported training script by running it with and without faults; this is `ftkit check-port`.

`runs.py` starts the runs, and `compare.py` judges them. In each process of the script, `probe.py` injects the
fault and `recorder.py` logs the optimizer steps. `records.py` defines the files between the two sides.
"""
