"""Wrap the undocumented parts of torch's data loaders (invariant H7).

`tests/frameworks/test_private_interfaces.py` shows which of them a new torch release has changed.
"""

from contextlib import AbstractContextManager

from torch.utils.data._utils import worker

from ftkit.data.proxy import patched

KEPT_ITERATOR = "_iterator"
"""The attribute in which a DataLoader keeps the iterator of its persistent workers."""


def outside_of_worker() -> AbstractContextManager[None]:
    """Return a context in which `get_worker_info` returns None, even in a loader's worker."""
    return patched(worker, _worker_info=None)
