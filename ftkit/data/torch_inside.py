"""Wrap the undocumented parts of torch's data loaders (invariant H7).

`tests/frameworks/test_private_interfaces.py` shows which of them a new torch release has changed.
"""

KEPT_ITERATOR = "_iterator"
"""The attribute in which a DataLoader keeps the iterator of its persistent workers."""
