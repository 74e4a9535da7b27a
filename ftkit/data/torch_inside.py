"""Wrap the undocumented parts of torch's data loaders (invariant H7).

`tests/frameworks/test_private_interfaces.py` shows which of them a new torch release has changed.
"""

from contextlib import AbstractContextManager

from torch.utils.data._utils import worker
from torch.utils.data.dataloader import DataLoader, _BaseDataLoaderIter

from ftkit.data.proxy import patched

KEPT_ITERATOR = "_iterator"
"""The attribute in which a DataLoader keeps the iterator of its persistent workers."""


def own_iterators(loader: object) -> list[str]:
    """Return the attributes in which a subclass of DataLoader keeps one iterator for all its epochs."""
    attributes = vars(loader) if isinstance(loader, DataLoader) else {}
    kept = [name for name, value in attributes.items() if isinstance(value, _BaseDataLoaderIter)]
    return [name for name in kept if name != KEPT_ITERATOR]


def outside_of_worker() -> AbstractContextManager[None]:
    """Return a context in which `get_worker_info` returns None, even in a loader's worker."""
    return patched(worker, _worker_info=None)
