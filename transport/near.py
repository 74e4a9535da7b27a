"""Let a fetching process (a joiner) read a source's memory directly when both run on the same host.

In each request, the joiner says that it can read memory directly. A source on the same host then responds
with memory addresses instead of data. The joiner reads the data with `process_vm_readv`, so each byte is
copied only once. The kernel allows that between processes of the same user.

The source does not modify that memory until the joiner sends an empty line or the connection closes.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import numpy as np

from transport.joiner.link import Garbled, Link, Lost, Reply

MEMORY: Final = "x-memory"
"""The name of the HTTP header that negotiates direct memory reads.

In a request, it means that the client accepts memory addresses. In a response, it means that the body
contains addresses instead of data.
"""
DONE: Final = b"\r\n"
MAX_PLACE: Final = 1 << 20
_IOV: Final = 1024
_PROBE: Final = np.frombuffer(bytearray(os.urandom(16)), np.uint8)
"""Random bytes with which a client tests whether it can read this process's memory.

The server sends the address and the value of these bytes. If the client reads the same value at that address,
it has reached the right process. A forked process therefore needs other bytes.
"""
os.register_at_fork(after_in_child=lambda: np.copyto(_PROBE, np.frombuffer(os.urandom(16), np.uint8)))

Piece = tuple[int, int]
"""A range of memory, as (address, number of bytes)."""


def place_of(views: Iterable[memoryview]) -> bytes | None:
    """Describe where the buffers `views` lie in memory, so that another process can read them.

    The result is JSON with this process's ID and the addresses. It is None if the JSON would be too long.
    """
    pieces = [_piece(view) for view in views]
    place = {"pid": os.getpid(), "pieces": pieces, "probe": [*_piece(_PROBE.data), _PROBE.tobytes().hex()]}
    raw = json.dumps(place).encode()
    return raw if len(raw) <= MAX_PLACE else None


def _piece(view: memoryview) -> Piece:
    return np.frombuffer(view, np.uint8).ctypes.data, len(view)


class _Vector(ctypes.Structure):
    _fields_ = (("base", ctypes.c_void_p), ("length", ctypes.c_size_t))


def _process_vm_readv() -> Callable[..., int] | None:
    try:
        function = ctypes.CDLL(None, use_errno=True).process_vm_readv
    except (OSError, AttributeError):
        return None
    vectors = ctypes.POINTER(_Vector)
    function.argtypes = [ctypes.c_int, vectors, ctypes.c_ulong, vectors, ctypes.c_ulong, ctypes.c_ulong]
    function.restype = ctypes.c_ssize_t
    return function


_readv: Final = _process_vm_readv()


def read_process(pid: int, into: Sequence[memoryview], pieces: Sequence[Piece]) -> int:
    """Copy the memory ranges `pieces` of process `pid` into the buffers `into`.

    Stop when the buffers are full or all ranges have been copied. Return the number of bytes copied.
    """
    if _readv is None:
        raise OSError("this system has no process_vm_readv")
    local = _vectors([_piece(view) for view in into])
    remote = _vectors(pieces)
    n = _readv(pid, local, len(local), remote, len(remote), 0)
    if n < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return n


def _vectors(pieces: Sequence[Piece]) -> ctypes.Array[_Vector]:
    return (_Vector * len(pieces))(*(_Vector(*piece) for piece in pieces))


def rest_of(pieces: Sequence[Piece], nbytes: int) -> list[Piece]:
    """Return what is left to read after a partial read of `nbytes` bytes.

    `pieces` and the result are lists of `(address, length)` pairs.
    """
    for index, (address, length) in enumerate(pieces):
        if nbytes < length:
            return [(address + nbytes, length - nbytes), *pieces[index + 1 :]]
        nbytes -= length
    return []


class NearLink(Link):
    """A connection that reads directly from the source's memory if the source is on the same host.

    If direct reading is not possible or not permitted, the data is received over the socket.
    """

    _asks = True
    _pid = 0
    _pieces: Sequence[Piece] = ()
    """The parts of the source's memory that remain to be read."""

    def request(self, method: str, path: str, headers: dict[str, str], *, patience_s: float = 0.0) -> Reply:
        """Send a request that allows the source to reply with memory addresses instead of data."""
        if not self._asks or "Range" not in headers:
            return super().request(method, path, headers, patience_s=patience_s)
        reply = super().request(method, path, headers | {MEMORY: "1"}, patience_s=patience_s)
        if MEMORY not in reply.headers:
            self._asks = reply.status != 206  # this source sends bytes, so stop asking for addresses
            return reply
        try:
            place = json.loads(self.read_body(reply, MAX_PLACE))
            self._pid, (address, length, expected) = int(place["pid"]), place["probe"]
            pieces = [(int(at), int(n)) for at, n in place["pieces"] if n]
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            raise Garbled(f"the source sent invalid memory addresses: {error}") from error
        found = bytearray(16)
        with contextlib.suppress(OSError):  # no permission, or the source is in another pid namespace
            read_process(self._pid, [memoryview(found)], [(address, length)])
        if found.hex() != expected:
            self._asks = False  # fall back to the socket
            self._send_done()
            return self.request(method, path, headers, patience_s=patience_s)
        self._pieces = pieces
        return Reply(reply.status, reply.headers, sum(n for _, n in pieces))

    def read_into(self, views: Sequence[memoryview]) -> int:
        """Fill the buffers `views` in order, and return the number of bytes read (at least one)."""
        if not self._pieces:
            return super().read_into(views)
        try:
            n = read_process(self._pid, views[:_IOV], self._pieces[:_IOV])
        except OSError as error:
            raise Lost(f"the source's memory cannot be read: {error}") from error
        if n == 0 or self.gone():
            # The source may modify its memory once it has closed the connection, so discard this read.
            raise Lost("the source closed the connection while this process was reading its memory")
        self._pieces = rest_of(self._pieces, n)
        if not self._pieces:
            self._send_done()
        return n

    def _send_done(self) -> None:
        assert self._sock is not None
        try:
            self._sock.sendall(DONE)
        except OSError as error:
            raise Lost(f"the connection broke: {error}") from error

    def close(self) -> None:
        """Close the connection if it is open; the link can be used again."""
        super().close()
        self._pieces = ()
