"""A file system for fsspec that limits each process's bandwidth, and counts the tensor bytes that it reads.

ftkit and `torch.distributed.checkpoint` both use it, as they would use an object store. Its files are local.
"""

from __future__ import annotations

import io
import threading
import time
from pathlib import Path
from typing import Any

import fsspec
from fsspec.implementations.dirfs import DirFileSystem
from fsspec.implementations.local import LocalFileSystem

URL = "paced://checkpoints"
HASH = "hash"
"""Once a file of this name lies beside the journal, the ranks log a hash of their state in each step."""


def mount(folder: Path, mib_per_s: float | None) -> None:
    """Serve `URL` from `folder`. The size of each read of tensors is appended to the file `reads` there."""
    link, reads = threading.Lock(), open(folder / "reads", "ab", buffering=0)  # noqa: SIM115

    class File(io.FileIO):
        def carry(self, count: int) -> int:
            if self.readable() and str(self.name).endswith((".safetensors", ".distcp")):
                reads.write(b"%d\n" % count)
            if mib_per_s and count > 1 << 16:  # Small files, such as the lock's, pass a long transfer.
                with link:
                    time.sleep(count / 2**20 / mib_per_s)
            return count

        def write(self, data: Any) -> int:
            return self.carry(super().write(data))

        def readinto(self, buffer: Any) -> int:
            return self.carry(super().readinto(buffer))

        def read(self, size: int | None = -1) -> bytes:
            self.carry(len(data := super().read(size)))
            return data

    class Files(LocalFileSystem):  # type: ignore[misc]
        def _open(self, path: str, mode: str = "rb", **_: object) -> File:
            return File(path, mode)

    class Store(DirFileSystem):  # type: ignore[misc]
        protocol = "paced"

        def __init__(self, **_: object) -> None:
            super().__init__(str(folder), Files())

    fsspec.register_implementation(Store.protocol, Store)
