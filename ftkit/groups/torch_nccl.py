"""Hold the code that relies on undocumented behavior of torch's NCCL process groups (invariant H7).

torch has two classes for NCCL. From 2.15 on, the name "nccl" refers to `ProcessGroupNCCL2`, which ftkit then
uses; 2.16 removes the older class. The following holds for both classes:

* `work.wait(timeout)` blocks the CPU, counts from the launch, and destroys the communicator on timeout. This
  package therefore never passes a timeout to a collective.
* `work.is_completed()` queries the device. It also returns True for a collective that was aborted.
* By default, a watchdog thread terminates the process when a collective fails or times out. The newer
  class's watchdog also queries NCCL during a launch, which NCCL does not allow. ftkit's groups have no
  watchdog.
* A launch polls NCCL until the kernel is in the stream. NCCL may first have to connect to a peer.
* A communicator that is being formed cannot be aborted: the older class waits, and the newer does nothing.

ftkit therefore does not use `ProcessGroupNCCL2.reconfigure`. That method forms a new communicator, and would
block the next quorum while it waits for a dead member. A separate group for each quorum can be abandoned.

`tests/groups/test_torch_nccl.py` reports which of these assumptions a torch release has changed.
"""

from __future__ import annotations

import ctypes
import math
import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from ftkit.errors import ConfigError
from ftkit.groups import libnccl
from ftkit.groups.sockets import leak
from transport.torch_inside import has_communicator

OLDEST = "2.10"
"""The oldest torch release in which non-blocking NCCL communicators do not hang at random."""

NO_WATCHDOG = "TORCH_NCCL_BLOCKING_WAIT"
"""The name of the environment variable that turns off torch's NCCL watchdog thread.

The value 1 turns the watchdog off. It also makes `wait()` block the CPU.
"""

ON_ERROR = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
"""The name of the environment variable that controls how torch's NCCL groups react to an error.

With any value other than 0, `ProcessGroupNCCL2` ends the process at the first launch after an error.
"""

PATIENCE = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
"""The environment variable that sets how many seconds `ProcessGroupNCCL` waits for NCCL (default: 1800).

torch reads the variable only once, in the first collective of the process. The script may run that collective
before ftkit sets the variable, so ftkit cannot rely on it to detect failures. ftkit sets it only so that a
thread that is still connecting to a dead peer gives up sooner and frees its sockets.
"""

STORE_TAKES_LISTENER: dict[str, Any] = {} if torch.__version__ >= "2.16" else {"use_libuv": False}
"""The extra arguments for creating a TCPStore on an existing listening socket.

torch 2.7 needs `use_libuv=False` for that, whereas torch 2.16 warns about this argument.
"""

_REGISTERS = "TORCH_NCCL_USE_TENSOR_REGISTER_ALLOCATOR_HOOK"
_NEVER = timedelta(days=365)
_libc = ctypes.PyDLL(None)  # Holding the GIL keeps Python's own changes to the environment out.
_libc.getenv.restype = ctypes.c_void_p


class _Switch:
    """A one-digit environment variable that can be changed safely while other threads are running.

    `setenv` and `unsetenv` may reallocate the environment, which can crash a thread that is in `getenv`. This
    class instead registers its own buffer once with `putenv`. Each change overwrites one byte of that buffer.
    """

    def __init__(self, name: str, *, default: bytes, ours: bytes) -> None:
        """Store the variable's name, torch's `default` value, and the value that ftkit needs (`ours`)."""
        self._names = (name.encode(), name.removeprefix("TORCH_").encode())  # torch reads both names.
        self._default = default
        self._ours = ours
        self._entry = ctypes.create_string_buffer(name.encode() + b"=" + default)
        self._at = len(name) + 1
        leak(self._entry)

    def install(self) -> None:
        """Make the environment variable point to this object's buffer, so that it can be changed in place.

        The variable keeps the value that the user has set. If it was not set, it gets torch's default.
        """
        if _libc.getenv(self._names[0]) == ctypes.addressof(self._entry) + self._at:
            return
        given = [ctypes.string_at(value).lower() for value in map(_libc.getenv, self._names) if value]
        text = given[0] if given else self._default
        self._entry[self._at] = text[:1] if text.isdigit() else b"1" if text[:1] in (b"y", b"t") else b"0"
        _libc.putenv(self._entry)

    @contextmanager
    def flipped(self) -> Iterator[None]:
        """Give the environment variable the value that ftkit needs, for the duration of a `with` block.

        The old value is then restored, so that the user's own NCCL groups are not affected.
        """
        self.install()  # This does nothing unless the script has changed the variable since the setup.
        before = self._entry[self._at]
        self._entry[self._at] = self._ours
        try:
            yield
        finally:
            self._entry[self._at] = before


_SWITCHES = (
    _Switch(NO_WATCHDOG, default=b"0", ours=b"1"),
    _Switch(ON_ERROR, default=b"3", ours=b"0"),
    _Switch("TORCH_NCCL_SHOW_EAGER_INIT_P2P_SERIALIZATION_WARNING", default=b"1", ours=b"0"),
)
_making = threading.Lock()


def _newer_class() -> Any:
    return getattr(dist, "ProcessGroupNCCL2", None) if torch.__version__ >= "2.15" else None


def prepare(init_s: float) -> None:
    """Check torch's version, and set the environment variables that ftkit's NCCL groups need.

    Call this on the script's thread. `init_s` is the timeout for initializing a communicator.
    """
    if torch.__version__ < OLDEST:
        raise ConfigError(
            f"ftkit needs torch {OLDEST} or newer for NCCL, and this is torch {torch.__version__}. Only "
            "non-blocking NCCL communicators can be aborted, and they hang at random in older releases. "
            "Upgrade torch, or average the gradients over gloo: Manager(pg=ftkit.ProcessGroupGloo())"
        )
    with _making:
        for switch in _SWITCHES:
            switch.install()
    if _newer_class() is None:
        os.environ.setdefault(PATIENCE, str(math.ceil(init_s)))
    if torch.are_deterministic_algorithms_enabled():
        os.environ.setdefault("NCCL_ALGO", "^NVLS")  # torch would set this on the thread that forms a group.


def make_backend(store: Any, rank: int, size: int, device: torch.device, within_s: float) -> Any:
    """Create a torch NCCL process group that does not end the process when a collective fails.

    The ranks are not connected yet; see `initialize`.
    """
    newer = _newer_class()
    nccl: Any = newer or dist.ProcessGroupNCCL
    options = nccl.Options()
    options.config.blocking = 0  # In blocking mode, no timeout applies while the communicator forms.
    with _making, ExitStack() as stack:
        for switch in _SWITCHES:
            stack.enter_context(switch.flipped())
        if newer is None:
            options._timeout = _NEVER
            return nccl(store, rank, size, options)
        options._timeout = timedelta(seconds=within_s)
        options.lazy_init = True
        return nccl(store, rank, size, options, device)  # torch would guess the device from the rank.


def initialize(backend: Any, device: torch.device) -> None:
    """Initialize the communicator without launching a kernel. The call blocks, but releases the GIL.

    Without this call, `ProcessGroupNCCL` would initialize another communicator for each pair of ranks that
    uses `send` and `recv`. Such an initialization could not be aborted.
    """
    if _newer_class() is not None:
        backend.options.lazy_init = False  # The constructor would have blocked while it held `_making`.
    backend.eager_connect_single_device(device)
    if not has_communicator(backend):
        # torch 2.11 has only begun the initialization, and `formed` would wait for its end with the GIL held.
        # An all-reduce waits without the GIL. It then refuses this dtype, before it has called NCCL.
        with suppress(TypeError):
            backend.allreduce([torch.empty(0, dtype=torch.int16, device=device)])


def why_no_handle() -> str | None:
    """Return the reason why ftkit cannot call NCCL directly in this process, or None if it can."""
    if not libnccl.is_available():
        return "this build of torch hides the functions of its NCCL library"
    hook = os.environ.get(_REGISTERS, os.environ.get(_REGISTERS.removeprefix("TORCH_"), "0"))
    if _newer_class() is None and hook[:1].lower() in ("1", "y", "t"):
        return f"{_REGISTERS} makes torch's allocator use a communicator after ftkit has aborted it"
    return None


def formed(backend: Any) -> int | None:
    """Finish the setup of a new communicator: remove its timeout, and return its `ncclComm_t` address.

    The result is None if ftkit cannot call NCCL directly.
    """
    if _newer_class() is not None:
        backend.set_timeout(_NEVER)
    return int(backend._comm_ptr()) if hasattr(backend, "_comm_ptr") and why_no_handle() is None else None


def abort_in_group(backend: Any, handle: int) -> None:
    """Abort a communicator on the calling thread. Call this inside a `with libnccl.group()` block."""
    if _newer_class() is not None:
        backend.abort()
        return
    # The older class aborts on another thread, and hides NCCL's error from a launch that is still polling.
    # That launch would poll until `PATIENCE` runs out. The class cannot be told of a direct abort, so the
    # object must never be used again. Its destructor would abort the communicator a second time.
    leak(backend)
    libnccl.abort(handle)
