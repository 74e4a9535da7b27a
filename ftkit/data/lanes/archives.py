"""Notice a damaged tar archive while WebDataset reads it.

Python's `tarfile` takes a missing or damaged header for the end of the archive, so the later samples would be
lost without an error.
"""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import tarfile
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from pathlib import PurePosixPath
from typing import Any

_CODECS = {".gz": gzip, ".tgz": gzip, ".bz2": bz2, ".xz": lzma}


def checked(archives: Iterable[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Check the headers of each open archive. This is a stage of a WebDataset pipeline."""
    for archive in archives:
        codec = _CODECS.get(PurePosixPath(archive["url"]).suffix)
        with archive["stream"] if isinstance(archive["stream"], io.IOBase) else nullcontext():
            yield archive | {
                "stream": _Checked(codec.open(archive["stream"]) if codec else archive["stream"])
            }


class _Checked:
    """An archive that returns each header separately, so that an error comes after the intact samples."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._offset = self._next_header = 0

    def read(self, size: int) -> bytes:
        ahead = self._next_header - self._offset  # It is negative once the checks have ended.
        data: bytes = self._stream.read(size if ahead < 0 else min(size, ahead) or tarfile.BLOCKSIZE)
        if not ahead and data != bytes(tarfile.BLOCKSIZE):
            try:
                length = tarfile.TarInfo.frombuf(data, "utf-8", "surrogateescape").size
                self._next_header += tarfile.BLOCKSIZE + length + -length % tarfile.BLOCKSIZE
            except tarfile.HeaderError:
                if self._offset:  # `tarfile` checks the first header itself, and may find a compression.
                    raise OSError(f"the archive is truncated or damaged at byte {self._offset}") from None
        elif not ahead and any(any(rest) for rest in iter(lambda: self._stream.read(size), b"")):
            raise OSError(f"the archive has zeros instead of a header at byte {self._offset}")
        self._offset += len(data)
        return data
