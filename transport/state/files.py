"""Serve a safetensors file as a state, and receive a state into a safetensors file.

Both directions use memory-mapped files, and this module uses no sockets. Any safetensors file can be served,
because its header is converted into a manifest. A received file gets its final name only when it is complete.

A state with tied or strided tensors needs one extra copy, because the file format supports neither (see
`dense.py`).
"""

from __future__ import annotations

import math
import mmap
import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import msgspec
import torch
from safetensors import SafetensorError, safe_open

from transport.closing import Closing
from transport.errors import MalformedState
from transport.state.dense import is_dense
from transport.state.destination import Destination
from transport.state.dtypes import CODES, DTYPES, ITEMSIZES
from transport.state.encoded import Encoded, file_header
from transport.state.manifest import (
    DEFAULT_CHUNK,
    MAX_MANIFEST,
    Block,
    Manifest,
    TensorEntry,
    check,
    describe,
    dump,
)
from transport.state.partial import partial_folder

_NORESERVE: Final = getattr(mmap, "MAP_NORESERVE", 0)
_LARGE: Final = 1 << 30


def open_file(path: str | Path, *, version: str, chunk_bytes: int = DEFAULT_CHUNK) -> Encoded:
    """Memory-map a safetensors file and return it as a state that can be published, without copying it.

    The file must not be modified or truncated while it is served. Raise `MalformedState` or OSError on
    failure.
    """
    path = Path(path)
    _check_file(path)
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        text = file.read(length)
    memory = map_file(path)
    manifest = _read_header(text, version, chunk_bytes)
    check(manifest)
    if len(dump(manifest)) > MAX_MANIFEST:
        raise MalformedState(f"{path}: its header is too long to be served")
    data = memory[8 + length :]
    return Encoded(manifest, [data[b.offset : b.offset + b.nbytes] for b in manifest.blocks])


def map_file(path: Path) -> torch.Tensor:
    """Memory-map a file, and return it as a uint8 tensor. The file must not be empty."""
    if (size := path.stat().st_size) < _LARGE:  # Unlike Python's mappings, torch's hold no file descriptor.
        path.open("rb").close()  # torch would not raise an OSError.
        return torch.from_file(str(path), shared=False, size=size, dtype=torch.uint8)
    # The mapping is private and writable because torch requires that. It is not reserved, so the file may be
    # larger than the available memory.
    flags = mmap.MAP_PRIVATE | _NORESERVE
    access = mmap.PROT_READ | mmap.PROT_WRITE
    with path.open("rb") as file:
        return torch.frombuffer(mmap.mmap(file.fileno(), 0, flags, access), dtype=torch.uint8)


def _check_file(path: Path) -> None:
    try:
        with safe_open(path, framework="pt"):
            pass
    except (SafetensorError, UnicodeDecodeError) as error:
        raise MalformedState(f"{path} is not a safetensors file: {error}") from error


def _read_header(text: bytes, version: str, chunk_bytes: int) -> Manifest:
    header: dict[str, dict[str, Any]] = msgspec.json.decode(text)
    header.pop("__metadata__", None)
    names = {code: name for name, code in CODES.items() if name in DTYPES}
    blocks: list[Block] = []
    tensors: list[TensorEntry] = []
    for name, item in sorted(header.items(), key=lambda pair: pair[1]["data_offsets"]):
        start, end = item["data_offsets"]
        dtype = names.get(item["dtype"], "")
        shape = tuple(item["shape"])
        if item["dtype"] == "F4" and shape:  # torch counts packed pairs.
            shape = (*shape[:-1], shape[-1] // 2)
        if not dtype or math.prod(shape) * ITEMSIZES[dtype] != end - start:
            # This torch release lacks the dtype; the file header keeps its code.
            dtype = "uint8"
            shape = (end - start,)
        tensors.append(TensorEntry(name, dtype, shape, None, len(blocks)))
        blocks.append(Block(start, end - start))
    tree = {entry.name: ["T", i] for i, entry in enumerate(tensors)}
    return describe(version, chunk_bytes, blocks, tensors, tree, text.decode())


class FileSink(Closing):
    """A file that is being received, and that gets its final name only when it is complete.

    Use it as a context manager. Leaving the block without calling `commit` deletes the partial file.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)
        if self.path.is_dir():
            raise IsADirectoryError(
                f"cannot save the download as {self.path}, which is a directory; choose a file name"
            )
        # Create the file now, so that an unwritable directory is detected before anything is fetched.
        with ExitStack() as opened:
            self._part = opened.enter_context(partial_folder(self.path.parent, self.path.name)) / "file"
            self._fd = opened.enter_context(self._part.open("x+b")).fileno()
            self._opened = opened.pop_all()
        self._to_convert: Encoded | None = None

    def destination(self, manifest: Manifest) -> Destination:
        """Allocate the file at its final size, and return the object that writes received bytes into it."""
        header = file_header(manifest)
        # Allocate first, so that a full disk raises an error here instead of SIGBUS when a page is written.
        os.posix_fallocate(self._fd, 0, len(header) + manifest.size)
        os.pwrite(self._fd, header, 0)
        memory = torch.frombuffer(mmap.mmap(self._fd, len(header) + manifest.size), dtype=torch.uint8)
        # Treat the whole data section as one block of bytes.
        bare = msgspec.structs.replace(manifest, blocks=[Block(0, manifest.size)], tensors=[], tree=None)
        data = memory[len(header) :]
        if not is_dense(manifest):
            self._to_convert = Encoded(
                manifest, [data[b.offset : b.offset + b.nbytes] for b in manifest.blocks]
            )
        return Destination.of_blocks(bare, [data])

    def commit(self) -> None:
        """Check that the file is a valid safetensors file, and rename it to its final name."""
        if self._to_convert is not None:
            self._part.unlink()  # The mapping keeps the received bytes.
            self._to_convert.write(self._part)
        _check_file(self._part)
        self._part.replace(self.path)

    def close(self) -> None:
        """Delete the temporary data, unless `commit` has moved it into place."""
        self._opened.close()
