"""Load chosen batches through a wrapper of torch's DataLoader, such as one that prefetches to a GPU.

The wrapper sees only this rank's batches, as under DDP. `discovery/wrappers.py` decides whether that is safe.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from torch.utils.data import DataLoader

from ftkit.data.proxy import LoaderProxy, iterate_within, patched
from ftkit.runtime.state.seeds import global_generators, seed


class _Seeding(LoaderProxy):
    """Stands for the loader within its wrapper, and seeds the wrapper's work on each batch."""

    def __init__(self, loader: Any, keys: deque[str]) -> None:
        self._loader = loader
        self._keys = keys

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        generators = global_generators()
        for batch in self._loader:
            if self._keys:
                seed(f"{self._keys.popleft()}/wrapper", generators)
            yield batch


def feeding(wrapper: Any, name: str, batches: Any, keys: deque[str]) -> AbstractContextManager[None]:
    """Let a wrapper read `batches` in place of its attribute `name`. Each batch takes one key."""
    return patched(wrapper, **{name: _Seeding(batches, keys)})


class WrappedLoader(DataLoader[Any]):
    """Has the very attributes of the loader within a wrapper, and yields the wrapper's batches."""

    __slots__ = ("_keys", "_name", "wrapper")

    def __init__(self, wrapper: Any, name: str) -> None:
        """`name` is the wrapper's attribute that holds the loader."""
        self.__dict__ = vars(getattr(wrapper, name))
        self.wrapper = wrapper
        self._name = name
        self._keys: deque[str] = deque()

    def expect(self, key: str) -> None:
        """Seed the batch that the loader is about to request. The wrapper may read it ahead of its step."""
        self._keys.append(key)
        if not self.num_workers:
            seed(key, global_generators())

    def __iter__(self) -> Any:
        self._keys.clear()
        feed = partial(feeding, self.wrapper, self._name, getattr(self.wrapper, self._name), self._keys)
        return iterate_within(feed, partial(iter, self.wrapper))
