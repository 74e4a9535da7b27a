"""Wrap the undocumented parts of torch that the data loaders need (invariant H7).

`tests/frameworks/test_private_interfaces.py` shows which of them a new torch release has changed.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch.utils.data._utils import worker
from torch.utils.data.dataloader import DataLoader, _BaseDataLoaderIter

from ftkit.algorithms.torch_inside import outside_compiler
from ftkit.data.proxy import patched
from ftkit.process.changes import Patch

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


def _wrap_engine(run: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        wrapper = _backward_wrapper.get()
        return run(*args, **kwargs) if wrapper is None else wrapper(run, *args, **kwargs)

    return outside_compiler(call)


_backward_wrapper: ContextVar[Callable[..., Any] | None] = ContextVar("backward_wrapper", default=None)
_ENGINE = Patch(torch.autograd, "_engine_run_backward", _wrap_engine)


@contextmanager
def around_backward(wrapper: Callable[..., Any]) -> Iterator[None]:
    """Within the context, run each backward pass of this thread as `wrapper(run, *args, **kwargs)`."""
    with ExitStack() as stack:
        _ENGINE.hold(stack)
        stack.callback(_backward_wrapper.set, _backward_wrapper.get())
        _backward_wrapper.set(wrapper)
        yield
