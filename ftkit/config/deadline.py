"""Pass the deadline of a stop from a launcher to its ranks, in a file beside the launcher's status pipe."""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path

import msgspec


class Deadline(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a launcher knows about the end of its ranks. Points in time are on the host's monotonic clock."""

    usual_s: float = 0.0
    """The length of the provider's notices, if the launcher watches them."""
    at: float = math.inf
    """When the ranks must have exited."""
    is_promised: bool = False
    """Whether the ranks may train until then. Otherwise `at` only limits the setting `sigterm_notice`."""
    answer_s: float = 0.0
    """How long after a signal the launcher may still learn the deadline. Slurm signals the ranks too."""
    saves_at: float = math.inf
    """When to write a checkpoint, because the ranks may end soon afterwards."""

    def write(self, pipe: str) -> None:
        """Tell the ranks. If the disk is full, they treat the signal like any other SIGTERM."""
        with suppress(OSError):
            Path(f"{pipe}.new").write_bytes(msgspec.msgpack.encode(self))
            Path(f"{pipe}.new").replace(f"{pipe}.deadline")


def read_deadline(pipe: str) -> Deadline:
    """Return what the launcher with this pipe has written, or the defaults."""
    with suppress(OSError, msgspec.DecodeError):
        if pipe:
            return msgspec.msgpack.decode(Path(f"{pipe}.deadline").read_bytes(), type=Deadline)
    return Deadline()


def limit_deadline(pipe: str, at: float, *, is_promised: bool) -> None:
    """Tell the ranks to have exited by `at`, or by an earlier deadline that they have been told."""
    Deadline(at=min(at, read_deadline(pipe).at), is_promised=is_promised).write(pipe)


def request_checkpoint(pipe: str, now: float) -> None:
    """Tell the ranks to write a checkpoint. They look for this only if the launcher watches a provider."""
    msgspec.structs.replace(read_deadline(pipe), saves_at=now).write(pipe)
