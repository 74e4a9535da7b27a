"""Continue a broken download of a tar archive, and notice damage to it, while WebDataset reads it.

WebDataset holds one download open for a whole archive, and a server drops a client that pauses. Python's
`tarfile` takes a missing or damaged header for the end of the archive. In both cases the later samples would
be lost. This module works below the stream's `handler`, which therefore sees only the errors that last.
"""

from __future__ import annotations

import bz2
import gzip
import io
import logging
import lzma
import re
import tarfile
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from typing import Any

logger = logging.getLogger(__name__)

PAUSES_S = (0.0, 1.0, 2.0, 4.0, 8.0, 16.0)
"""The pauses before the retries of a read that the network has broken. Any other read gets only the first."""
_CODECS = {rb"\x1f\x8b\x08": gzip, rb"BZh\d1AY&SY": bz2, rb"\xfd7zXZ": lzma}

Archives = Iterable[dict[str, Any]]


class ArchiveError(OSError):
    """An archive cannot be read, and another retry would not help."""


def checked(opener: Callable[[Archives], Archives], archives: Archives) -> Iterator[dict[str, Any]]:
    """Check each archive that the stage `opener` has opened. This is a stage of a WebDataset pipeline."""
    for archive in archives:
        with closing(_Download(opener, archive)) as download:
            yield archive | {"stream": _Checked(download)}


class _Raw(io.RawIOBase):
    """Lets `io` buffer a stream that has only `read`, such as WebDataset's pipes."""

    def __init__(self, stream: Any) -> None:
        # A pipe's own `read` discards what it has received if the command has failed meanwhile.
        self._stream = getattr(stream, "stream", stream) if hasattr(stream, "wait_for_child") else stream

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._stream.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


class _Download:
    """The decompressed bytes of an archive, which is opened again whenever a read breaks."""

    def __init__(self, opener: Callable[[Archives], Archives], archive: dict[str, Any]) -> None:
        self._opener = opener
        self._archive = archive
        self._raw = archive["stream"]
        self._stream: Any = None
        self._error: ArchiveError | None = None
        self._crc = 0
        self.offset = 0

    def read(self, size: int, *, may_end: bool) -> bytes:
        """Return `size` bytes. There are fewer only with `may_end`, or if a retry ends early too."""
        if self._error:  # A handler has ignored it.
            raise self._error
        pauses = PAUSES_S[: 1 if "local_path" in self._archive else None]
        for attempt, pause in enumerate([*pauses, None]):
            try:
                data: bytes = (self._stream or self._open()).read(size)
                if len(data) < size and hasattr(self._raw, "wait_for_child"):
                    self._raw.wait_for_child()  # It raises if the pipe's command has failed.
                if len(data) == size or may_end or attempt:
                    break
            except Exception as error:
                if pause is None or isinstance(error, ArchiveError):
                    self._error = ArchiveError(f"the archive cannot be read at byte {self.offset}")
                    raise self._error from error
            logger.info("the read of an archive has broken at byte %d, and is repeated", self.offset)
            self.close()
            time.sleep(pause or 0.0)
        self.offset += len(data)
        self._crc = zlib.crc32(data, self._crc)
        return data

    def _open(self) -> Any:
        """Return the archive at `offset`. Its first bytes tell the compression, as a pipe has no suffix."""
        if self._raw is None:
            self._opened = iter(self._opener([{"url": self._archive["url"]}]))  # It may own the stream.
            self._raw = next(self._opened)["stream"]
        stream: Any = io.BufferedReader(_Raw(self._raw), 1 << 16)
        start = stream.peek()
        stream = next(
            (codec.open(stream) for magic, codec in _CODECS.items() if re.match(magic, start)), stream
        )
        crc = 0
        left = self.offset
        while left and (data := stream.read(min(left, 1 << 20))):
            crc = zlib.crc32(data, crc)
            left = left - len(data)
        if crc != self._crc:
            raise (
                EOFError("it ends earlier now") if left else ArchiveError("it has changed while it was read")
            )
        self._stream = stream
        return stream

    def close(self) -> None:
        """End the current download."""
        with suppress(Exception):  # A pipe reports the exit code of its command again.
            self._raw.close()
        self._raw = self._stream = None


class _Checked:
    """An archive that returns each header separately, so that an error comes after the intact samples."""

    def __init__(self, download: _Download) -> None:
        self._download = download
        self._next_header = 0

    def read(self, size: int) -> bytes:
        read = self._download.read
        offset = self._download.offset
        ahead = self._next_header - offset  # It is negative once the checks have ended.
        data = read(size if ahead < 0 else min(size, ahead) or tarfile.BLOCKSIZE, may_end=ahead < 0)
        if not ahead and data != bytes(tarfile.BLOCKSIZE):
            try:
                length = tarfile.TarInfo.frombuf(data, "utf-8", "surrogateescape").size
                self._next_header += tarfile.BLOCKSIZE + length + -length % tarfile.BLOCKSIZE
            except tarfile.HeaderError:
                if offset:  # `tarfile` checks the first header itself, and may find a compression.
                    raise ArchiveError(f"the archive is truncated or damaged at byte {offset}") from None
        elif not ahead and any(any(rest) for rest in iter(lambda: read(size, may_end=True), b"")):
            raise ArchiveError(f"the archive has zeros instead of a header at byte {offset}")
        return data
