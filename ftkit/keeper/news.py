"""Tell `ftkit launch`, where it has started this replica group, how the group is doing.

Each piece of news is one line of JSON in a named pipe that launch reads. Nothing depends on it: without a
launch, or when launch does not read any more, the news is lost.
"""

from __future__ import annotations

import contextlib
import os
from typing import TypeAlias

import msgspec

_MOST_NAMES = 8
_LONGEST = 1000
"""Characters of a reason. The system keeps lines of several writers apart only up to 4,096 bytes."""


class Waits(msgspec.Struct, frozen=True, tag="waits"):
    """The group cannot train now."""

    group: str
    why: str
    """Empty: the job has refused it, and it waits for nothing."""


class Formed(msgspec.Struct, frozen=True, tag="formed"):
    """The group is in a new quorum."""

    group: str
    epoch: int
    num_members: int
    members: tuple[str, ...]
    """The first of them."""


class Trains(msgspec.Struct, frozen=True, tag="trains"):
    """The group has committed its first step in a quorum."""

    group: str
    step: int
    unit: str = "step"
    """What such a step is to the user: a `round` with local training."""


class Ends(msgspec.Struct, frozen=True, tag="ends"):
    """The group has ended, in order or not, after so many steps."""

    group: str
    step: int
    finished: bool = False
    """Whether it has told that training has come to its own end; one group does."""
    asked: bool = False
    """Whether it was asked to leave, by a signal or an operator."""


class EtcdAnswers(msgspec.Struct, frozen=True, tag="etcd"):
    """Whether etcd can be used; `trouble` says why not."""

    trouble: str = ""


News: TypeAlias = Waits | Formed | Trains | Ends | EtcdAnswers


class Herald:
    """Tells launch, by the name under which launch knows the group."""

    def __init__(self, pipe: str, group: str) -> None:
        """`pipe` is empty where no launch has started the group."""
        self._pipe = pipe
        self._group = group
        self.unit = "step"
        """What a step of the manager is to the user."""

    def waits(self, why: str) -> None:
        """Say what the group waits for."""
        self.tell(Waits(self._group, why[:_LONGEST]))

    def formed(self, quorum_id: int, members: tuple[str, ...]) -> None:
        """Say who is in the new quorum."""
        self.tell(Formed(self._group, quorum_id, len(members), members[:_MOST_NAMES]))

    def trains(self, step: int) -> None:
        """Say that the group trains in a new quorum."""
        self.tell(Trains(self._group, step, self.unit))

    def ends(self, step: int, *, finished: bool, asked: bool) -> None:
        """Say how far the group has come."""
        self.tell(Ends(self._group, max(0, step), finished, asked))

    def tell(self, news: News) -> None:
        """Write a line, unless nobody reads or the pipe is full."""
        if not self._pipe:
            return
        with contextlib.suppress(OSError):
            pipe = os.open(self._pipe, os.O_WRONLY | os.O_NONBLOCK)
            try:
                os.write(pipe, msgspec.json.encode(news) + b"\n")
            finally:
                os.close(pipe)
