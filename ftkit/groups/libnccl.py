"""Call the few functions of NCCL's C API that torch's classes do not offer in a usable form.

The functions come from the NCCL library that torch has loaded. A handle is the address of an `ncclComm_t`.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from ftkit.groups.torch_inside import TORCH_LIBRARY

_SUCCESS = 0
_IN_PROGRESS = 7


@cache
def _function(name: str) -> Any:
    """Find a function as the dynamic linker does: among the global symbols, and then in torch's libraries."""
    for path in (None, TORCH_LIBRARY):
        if function := getattr(ctypes.CDLL(path), name, None):
            return function
    return None


def _check(result: int) -> None:
    if result not in (_SUCCESS, _IN_PROGRESS):
        describe = _function("ncclGetErrorString")
        describe.restype = ctypes.c_char_p
        raise RuntimeError(f"NCCL error: {describe(result).decode()}")


def is_available() -> bool:
    """Return False if torch has no NCCL, or has linked NCCL statically and hides its functions."""
    return _function("ncclCommAbort") is not None


def check_health(handle: int) -> None:
    """Raise RuntimeError if the communicator has had an asynchronous error, such as a lost connection."""
    state = ctypes.c_int(_SUCCESS)
    _check(_function("ncclCommGetAsyncError")(ctypes.c_void_p(handle), ctypes.byref(state)))
    _check(state.value)


def abort(handle: int) -> None:
    """Abort and free a communicator."""
    _check(_function("ncclCommAbort")(ctypes.c_void_p(handle)))


@contextmanager
def group() -> Iterator[None]:
    """Wrap a `with` block in `ncclGroupStart` and `ncclGroupEnd`.

    An abort inside the block stops the communicator's operations immediately. NCCL frees the communicator
    only when the block ends.
    """
    _check(_function("ncclGroupStart")())
    try:
        yield
    finally:
        _check(_function("ncclGroupEnd")())
