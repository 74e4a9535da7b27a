"""Check a ported training script by running it with and without faults; this is `ftkit check-port`.

`runs.py` starts the runs. `compare.py` hands each to its module in `comparisons/`, which uses the tolerances
of `noise.py` and chooses a fix from `advice.py`. In each process of the script, `probe.py` injects the fault,
`recorder.py` logs the optimizer steps, and `files.py` notes the files that are written. `records.py` defines
the files between the two sides.

The launcher starts `stand_in.py` for each rank, and `fork_server.py` forks the real process.
"""
