"""Coordinate the ranks of one replica group over the framework's own process group.

That process group holds only this replica's ranks, so a failure of another replica does not affect it. All of
its ranks must make the same calls. Without a process group, each function acts as if this rank were alone.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path

import torch
import torch.distributed as dist


def gather_in_group(payload: bytes) -> list[bytes]:
    """Return the byte string of each rank of this group. The lengths may differ."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return [payload]
    device = "cpu" if "cpu:" in dist.get_backend_config() else "cuda"

    def gather(own: torch.Tensor) -> torch.Tensor:
        parts = [torch.empty_like(own, device=device) for _ in range(dist.get_world_size())]
        dist.all_gather(parts, own.to(device))
        return torch.stack(parts).cpu()

    sizes = gather(torch.tensor([len(payload)])).flatten().tolist()
    padded = bytearray(payload.ljust(max(*sizes, 1), b"\0"))
    rows = gather(torch.frombuffer(padded, dtype=torch.uint8)).numpy()
    return [row[:size].tobytes() for row, size in zip(rows, sizes, strict=True)]


def any_in_group(flag: bool) -> bool:
    """Return whether any rank of this group passes True.

    The ranks learn at different times that a replica was lost. They must still enter a collective together.
    """
    return any(gather_in_group(b"1" if flag else b""))


def first_rank_folders(folders: list[Path]) -> list[Path]:
    """Return the first rank's list of checkpoints. Another replica may write one while the ranks look."""
    found = gather_in_group(b"\0".join(map(bytes, folders)))[0]
    return [Path(os.fsdecode(name)) for name in found.split(b"\0") if name]


@contextmanager
def shared_folder(folder: AbstractContextManager[Path]) -> Iterator[Path]:
    """Enter `folder` on this group's first rank, and yield its path on all ranks.

    The first rank leaves `folder` only after all ranks have written their files.
    """
    is_first = not dist.is_initialized() or dist.get_rank() == 0
    with folder if is_first else nullcontext(Path()) as own:
        yield first_rank_folders([own])[0]
        gather_in_group(b"")
    gather_in_group(b"")  # the script may read the folder next
