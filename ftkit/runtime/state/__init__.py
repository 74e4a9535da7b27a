"""Collect, hash, compare and restore the training state of a rank, independently of quorums.

`registry.py` collects the state, including the objects of `Manager(state=...)` from `objects.py`. `digest.py`
hashes it, `core/drift.py` picks the correct state, and `divergence.py` names the tensors that differ.
`structure/` restores changes to the structure of models and optimizers, and `live.py` copies a state while
its owner keeps training.
"""
