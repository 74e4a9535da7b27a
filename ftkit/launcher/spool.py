"""Write output on a thread, so that a reader or a disk that stalls stops neither a launcher nor its ranks."""

from __future__ import annotations

import contextlib
import io
import logging
import os
import select
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import IO, Any

from transport.threads import start_daemon

logger = logging.getLogger(__name__)

MOST_BYTES = 4 << 20
_BATCH_BYTES = 1 << 16
STALL_S = 5.0
"""A target that has taken nothing for this long has stalled. One that is only slow loses no output."""
_LAST_S = 60.0
"""How long a slow target may delay the exit."""


class Spool(io.RawIOBase):
    """A queue in front of a write that may block or fail."""

    def __init__(self, name: str, write: Callable[[bytes], int]) -> None:
        """Start the thread. `write` returns how many bytes it has written."""
        self.name = name
        self._write = write
        self._changed = threading.Condition()
        self._queue = bytearray()
        self._dropped = 0
        self._moved_at = time.monotonic()
        self._is_finished = self._has_failed = False
        start_daemon("ftkit-spool", self._run)

    def writable(self) -> bool:
        """Return True."""
        return True

    def close(self) -> None:
        """Stay open, because several text streams may share this spool."""

    def write(self, data: Any) -> int:
        """Queue bytes, or drop them if the queue stays full. The main thread has a reserve, and no wait."""
        is_main = threading.current_thread() is threading.main_thread()
        with self._changed:
            while not is_main and len(self._queue) >= MOST_BYTES and self._moves():
                self._changed.wait(0.1)
            if len(self._queue) >= MOST_BYTES * (2 if is_main else 1):
                self._dropped += len(data)
            elif self._is_finished and not self._queue:  # A hook may print a last traceback.
                rest = bytes(data)
                while rest:
                    rest = rest[self._send(rest) :]
            else:
                self._moved_at = self._moved_at if self._queue else time.monotonic()
                self._queue += data
                self._changed.notify_all()
        return len(data)

    def finish(self) -> None:
        """Wait until the queue is written or the target stalls, and let the thread end."""
        deadline = time.monotonic() + _LAST_S
        with self._changed:
            while self._queue and self._moves() and time.monotonic() < deadline:
                self._changed.wait(0.1)
            self._is_finished = True
            self._changed.notify_all()

    def _moves(self) -> bool:
        return time.monotonic() < self._moved_at + STALL_S

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue or self._is_finished)
                if not self._queue:
                    return
                data = bytes(self._queue[:_BATCH_BYTES])
            num_bytes = self._send(data)
            if self._dropped and len(self._queue) < MOST_BYTES / 2:
                dropped = self._dropped
                self._dropped = 0
                logger.warning("ftkit has dropped %d bytes of output, as %s had stalled", dropped, self.name)
            with self._changed:
                del self._queue[:num_bytes]
                self._moved_at = time.monotonic()
                self._changed.notify_all()

    def _send(self, data: bytes) -> int:
        try:
            return self._write(data)
        except OSError as error:  # A full disk loses lines, but must not stop training.
            if not (self._has_failed or isinstance(error, BrokenPipeError)):
                self._has_failed = True
                logger.warning("%s is missing lines because a write failed: %s", self.name, error)
            return len(data)


class _StandardSpool(Spool):
    """The spool of standard output or standard error."""

    def __init__(self, name: str, descriptor: int) -> None:
        super().__init__(name, partial(_write_some, descriptor))
        self._descriptor = descriptor
        self.for_ranks: int | None = None
        """The pipe through which ranks write here. They write to a terminal or a file themselves."""
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
            source, self.for_ranks = os.pipe()
            self._relay = start_daemon("ftkit-relay", self._copy, source)

    def fileno(self) -> int:
        """Return the target's descriptor."""
        return self._descriptor

    def isatty(self) -> bool:
        """Return whether the target is a terminal."""
        return os.isatty(self._descriptor)

    def finish(self) -> None:
        """Take the ranks' last output too."""
        if self.for_ranks is not None:
            os.close(self.for_ranks)
            self._relay.join(1.0)
        super().finish()

    def _copy(self, source: int) -> None:
        with open(source, "rb", buffering=0) as pipe:
            while data := pipe.read(_BATCH_BYTES):
                self.write(data)


def _write_some(descriptor: int, data: bytes) -> int:
    """Write a few whole lines, so that a slow reader's progress shows and no other writer splits a line."""
    select.select([], [descriptor], [])  # Another process may have made a shared pipe non-blocking.
    return os.write(descriptor, data[: data.rfind(b"\n", 0, select.PIPE_BUF) + 1 or select.PIPE_BUF])


def descriptor_for_ranks(stream: IO[str]) -> int | None:
    """Return where a rank should write to reach this standard stream, or None if it inherits the stream."""
    spool = getattr(stream, "buffer", None)
    return spool.for_ranks if isinstance(spool, _StandardSpool) else None


@contextlib.contextmanager
def spooled_streams() -> Iterator[None]:
    """Spool `sys.stdout` and `sys.stderr`. After `2>&1` they share a spool, to keep the lines' order."""
    spools: dict[tuple[int, int], Spool] = {}
    with contextlib.ExitStack() as stack:
        for name in ("stderr", "stdout"):
            stream = getattr(sys, name)
            try:
                found = os.fstat(stream.fileno())
            except (AttributeError, OSError):  # The stream is closed, or is no file.
                continue
            stack.callback(setattr, sys, name, stream)
            if (key := (found.st_dev, found.st_ino)) not in spools:
                spools[key] = _StandardSpool(name, stream.fileno())
                stack.callback(spools[key].finish)
            setattr(sys, name, io.TextIOWrapper(spools[key], stream.encoding, "replace", write_through=True))
        yield
