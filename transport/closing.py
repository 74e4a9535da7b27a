"""Provide the base class of objects that a `with` block closes. ftkit's own classes use it too."""

from __future__ import annotations

from typing import TypeVar

Self = TypeVar("Self", bound="Closing")


class Closing:
    """A context manager that calls its `close` method when the block ends."""

    def close(self) -> None:
        """Release everything that the object holds."""
        raise NotImplementedError

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
