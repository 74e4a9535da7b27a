"""Write a training state to storage as a checkpoint, and read it back.

This package knows nothing about quorums or etcd. Its caller decides when to save, and which process writes
which part of the state.
"""

OWNER = "owner.json"
"""The file that holds a job's lock on the directory. A keeper needs its name, and must not import torch."""
