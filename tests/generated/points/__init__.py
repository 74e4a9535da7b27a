"""Try each kind of fault at every point of a short script, without etcd, keepers or new processes.

Two workers run the real manager, loops, loaders and adapters again and again, over real sockets. `shape.py`
describes a script and its faults, `script.py` trains, `worker.py` causes the fault, and `pair.py` forms the
quorums with the real `decide`. Each optimizer keeps a *trace* of its updates in its own state, so the trace
is undone, healed and saved with the weights. `oracle.py` counts the samples in the final trace, and replays
it in plain torch. `planted.py` puts earlier bugs back, to show that the search finds them.

The mode has two replicas of one rank, and no rehearsal. The whole jobs of `job.py` cover the rest.
"""
