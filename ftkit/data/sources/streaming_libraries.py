"""Make the streams of litdata and of Mosaic's `streaming` yield all samples, so that ftkit can divide them.

Both libraries divide their samples by `WORLD_SIZE`, which covers only one replica group. Only this module
uses their undocumented parts (invariant H7).
"""

from __future__ import annotations

from typing import Any

from ftkit.data.positions import parts_of

EPOCH_COUNTERS = ("current_epoch", "next_epoch")
"""The attributes in which litdata and Mosaic count their iterations."""


def library_of(part: object) -> str | None:
    """Return "litdata" or "streaming" for a stream or a loader of that package, or for a subclass of one."""
    for kind in type(part).__mro__:
        if kind.__module__.startswith(("litdata.streaming.", "streaming.base.")):
            return kind.__module__.partition(".")[0]
    return None


def undivide(stream: Any) -> None:
    """Make a stream or a loader, and the streams inside it, behave as in a single process."""
    for part in filter(library_of, parts_of(stream, in_workers=True)):
        if hasattr(part, "distributed_env"):
            part.distributed_env = type(part.distributed_env)(world_size=1, global_rank=0, num_nodes=1)
        elif hasattr(part, "_global_rank"):  # This is litdata's mixture.
            part._global_rank = 0
            part._world_size = 1
        elif hasattr(part, "next_epoch"):  # The ranks of a node still share Mosaic's cache.
            world = part._parallel_rank_world
            part._parallel_rank_world = world.replicate(world.num_ranks)
            part.length = part.epoch_size
