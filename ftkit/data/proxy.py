"""Make ftkit's data loader wrappers look like the loaders that they wrap."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import islice
from typing import Any


class LoaderProxy:
    """Base class for data loader wrappers that must look like the wrapped loader to other code.

    Unknown attributes are read from the real loader. `isinstance` and `vars()` also see the real loader.
    """

    _loader: Any

    def __getattr__(self, name: str) -> Any:
        if name == "_loader" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute on the wrapped loader or on the proxy.

        A public attribute that belongs to the wrapped loader, such as `worker_init_fn`, is set on that
        loader.
        """
        is_own = name.startswith("_") or hasattr(type(self), name)
        if is_own or not hasattr(self._loader, name):
            object.__setattr__(self, name, value)
        else:
            setattr(inner_loader(self._loader) if name in _LOADING else self._loader, name, value)

    @property  # type: ignore[misc]  # read-only on purpose
    def __class__(self) -> type:
        return self._loader.__class__  # type: ignore[no-any-return]

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]  # Fabric copies it into its own wrapper
        return dict(getattr(self._loader, "__dict__", {}))


_LOADING = ("collate_fn", "generator", "num_workers", "pin_memory", "prefetch_factor", "worker_init_fn")
"""Attributes that must be set on the inner torch DataLoader, because they have no effect on a wrapper."""


def inner_loader(loader: Any) -> Any:
    """Return the torch DataLoader inside an Accelerate loader. Return any other loader unchanged."""
    return getattr(loader, "base_dataloader", loader)


@contextmanager
def patched(target: object, **attributes: object) -> Iterator[None]:
    """Replace instance attributes for the duration of the context.

    This bypasses `__setattr__`, because torch's DataLoader refuses a new sampler after its construction.
    """
    fields = vars(target)
    before = {name: fields[name] for name in attributes if name in fields}
    fields.update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            del fields[name]
        fields.update(before)


def iterate_within(
    context: Callable[[], AbstractContextManager[object]], begin: Callable[[], Iterator[Any]]
) -> Iterator[Any]:
    """Read each batch of `begin()` in a new context. The script may use its loader between two batches."""
    batches = None
    while True:
        with context():
            batches = begin() if batches is None else batches
            found = [*islice(batches, 1)]
        if not found:
            return
        yield found[0]


def length_of(items: Any) -> int | None:
    """Return `len(items)`, or None if the object has no length."""
    try:
        return len(items)
    except (TypeError, NotImplementedError, OverflowError):
        return None
