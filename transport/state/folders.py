"""Serve a folder as one state, and receive such a state into a folder.

Each file becomes a uint8 tensor that is named after its relative path. A folder can therefore be fetched like
any other state, from several sources and with checksums.

The file names come from another process, so they are validated before anything is written. This module uses
no sockets.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec
import torch

from transport.closing import Closing
from transport.errors import MalformedState
from transport.state.destination import Destination
from transport.state.encoded import Encoded
from transport.state.files import map_file
from transport.state.manifest import (
    DEFAULT_CHUNK,
    Manifest,
    describe_bytes,
    dump,
    parse,
)
from transport.state.partial import partial_folder
from transport.state.tensors import memory_view

_LOST: Final = "lost+found"
"""The folder that even a new ext4 volume has, and that only root can read."""
SKIPPED: Final = (".git", ".cache", _LOST, "Icon\r")
"""The names that are never published.

Git and huggingface_hub keep duplicates of the files, and credentials, in the first two. macOS keeps a
folder's icon in the last.
"""
SMALL: Final = 1 << 20
"""The size in bytes below which a file is read into memory instead of being memory-mapped.

The kernel limits the number of a process's mappings.
"""


def open_folder(path: str | Path, *, version: str, chunk_bytes: int = DEFAULT_CHUNK) -> Encoded:
    """Return the files in a folder and its subfolders as a state that can be published.

    Symbolic links are followed, because a model's folder in the Hugging Face cache consists of such links.
    """
    files = sorted((file.relative_to(path).as_posix(), file) for file in files_of(Path(path)))
    if not files:
        raise MalformedState(f"the folder {path} contains no files to serve")
    memories = []
    sizes = {}
    for name, file in files:
        _check_name(name)
        memories.append(map_file(file) if file.stat().st_size >= SMALL else _read(file))
        sizes[os.fsencode(name).decode(errors="backslashreplace")] = memories[-1].numel()
    manifest = msgspec.structs.replace(describe_bytes(version, chunk_bytes, sizes), is_folder=True)
    return Encoded(parse(dump(manifest)), memories)  # Parsing applies the limits that a client applies.


def files_of(folder: Path) -> Iterator[Path]:
    """Yield the files that are served from a folder."""
    for path in folder.iterdir():
        if path.name in SKIPPED:
            continue
        if path.is_dir():
            yield from files_of(path)
        elif path.is_file():
            yield path
        else:
            raise MalformedState(f"{path} cannot be served, because it is a broken link or a special file")


def _read(file: Path) -> torch.Tensor:
    content = bytearray(file.read_bytes())
    return (
        torch.frombuffer(content, dtype=torch.uint8)
        if content
        else torch.empty(0, dtype=torch.uint8, device="cpu")
    )


def _check_name(name: str) -> None:
    """Check that a file name is a relative path that stays inside the folder, or raise `MalformedState`."""
    is_odd = re.search(r"[\x00-\x1f\x7f-\x9f\\]", name)
    if is_odd or any(part in ("", ".", "..") for part in name.split("/")):
        raise MalformedState(f"the file name {name[:200]!r} is not a plain path inside the folder")


def _local_name(sent: str) -> str:
    r"""Return a received file's name. A byte that is not UTF-8, as in Latin-1, is sent in the form `\xe9`."""
    raw = re.sub(rb"\\x([89a-f][0-9a-f])", lambda found: bytes([int(found[1], 16)]), sent.encode())
    _check_name(name := os.fsdecode(raw))
    return name


class FolderSink(Closing):
    """A folder that is being downloaded. Its files appear only when all of them are complete.

    The folder must be new or empty. This prevents mixing the files of two models, and prevents writing
    through an existing symbolic link. Use the object as a context manager. Leaving the block without calling
    `commit` deletes the partial files.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path)
        self._exists = self.path.exists()
        problem = f"the source serves a folder, so {self.path} must be a new or empty folder"
        if self._exists and not self.path.is_dir():
            raise FileExistsError(problem)
        # An existing folder may be a mount point, which cannot be replaced by a rename.
        place = (self.path, "") if self._exists else (self.path.parent, self.path.name)
        self._opened = ExitStack()
        self._part = self._opened.enter_context(partial_folder(*place))
        if self._exists and (others := set(os.listdir(self.path)) - {self._part.name, _LOST}):
            self.close()
            raise FileExistsError(f"{problem}, but it contains {min(others)!r}")
        self._small: list[tuple[Path, torch.Tensor]] = []

    def destination(self, manifest: Manifest) -> Destination:
        """Create all files at their final sizes, and return the object that writes data into them."""
        found = [(entry.block, entry.dtype, entry.shape, entry.stride) for entry in manifest.tensors]
        if found != [(i, "uint8", (block.nbytes,), None) for i, block in enumerate(manifest.blocks)]:
            raise MalformedState("the manifest of a folder must describe each file as one block of bytes")
        files = [(self._part / _local_name(entry.name), entry.shape[0]) for entry in manifest.tensors]
        memories = [self._create(*file) for file in files]
        tensors = [msgspec.structs.replace(entry, name=f"f{entry.block}") for entry in manifest.tensors]
        tree = {entry.name: ["T", entry.block] for entry in tensors}
        bare = msgspec.structs.replace(manifest, tensors=tensors, tree=tree)
        return Destination(bare, dict(zip(tree, memories, strict=True)))

    def _create(self, path: Path, size: int) -> torch.Tensor:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("x+b") as file:
            if size < SMALL:
                self._small.append((path, torch.empty(size, dtype=torch.uint8, device="cpu")))
                return self._small[-1][1]
            os.posix_fallocate(file.fileno(), 0, size)  # A full disk raises here instead of causing SIGBUS.
        return torch.from_file(str(path), shared=True, size=size, dtype=torch.uint8, device="cpu")

    def commit(self) -> None:
        """Give the files their final names."""
        for path, memory in self._small:
            path.write_bytes(memory_view(memory))
        if not self._exists:
            self._part.rename(self.path)
            return
        with ExitStack() as undo:  # After an interruption, the folder must be empty for the next attempt.
            for path in list(self._part.iterdir()):
                undo.callback(path.rename(self.path / path.name).rename, path)
            undo.pop_all()

    def close(self) -> None:
        """Delete the temporary data, unless `commit` has moved it into place."""
        self._opened.close()
