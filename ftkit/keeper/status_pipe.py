"""Send a replica group's status to `ftkit launch`, if the launcher started the group.

Each status message is one line of JSON in a named pipe that the launcher reads. Training does not depend on
these messages, and they are dropped if there is no launcher or it has stopped reading.
"""

from __future__ import annotations

import contextlib
import os
from typing import TypeAlias

import msgspec

from ftkit.config.paths import escape_path
from ftkit.core.exits import Failure
from ftkit.core.goodput import Totals

_MOST_NAMES = 8
_LONGEST = 1000
"""The maximum length, in characters, of the text that says why a group waits.

Several keepers write to the same pipe. Messages above 4,096 bytes could get mixed with each other.
"""


class GroupWaits(msgspec.Struct, frozen=True, tag="waits"):
    """The message that the group is waiting and cannot train."""

    group: str
    why: str
    """The reason for the wait. It is empty if the job refused the group, which then no longer waits."""


class QuorumFormed(msgspec.Struct, frozen=True, tag="formed"):
    """The message that the group is in a new quorum. `epoch` is the quorum's id."""

    group: str
    epoch: int
    num_members: int
    members: tuple[str, ...]
    """The names of the first few members."""
    incarnation: str = ""
    """The id of the group's current start."""


class Trains(msgspec.Struct, frozen=True, tag="trains"):
    """The message that the group is training again, or for the first time.

    It is sent when the group completes its first step after the job's membership has changed.
    """

    group: str
    step: int
    unit: str = "step"
    """The word that is shown for a step. With LocalSGD or DiLoCo, the word is `round`."""


class Exiting(msgspec.Struct, frozen=True, tag="ends"):
    """The message that the group has exited, gracefully or not, at the given step."""

    group: str
    step: int
    finished: bool = False
    """Whether the group declared training complete. Only one group does so."""
    asked: bool = False
    """Whether a signal or an operator asked the group to leave."""
    totals: Totals | None = None
    """The job's counters of productive and lost time at the exit, or None if they are unknown."""
    repeats: int = 0
    """How many restarts in a row have failed with the same exception, without getting further."""
    directory: str | None = None
    """The job's `checkpoint_dir`, in whose event log the launcher records a later failure."""
    failure: Failure | None = None
    """How the group has ended. After a graceful exit, its kind is `LEFT`."""
    incarnation: str = ""


class Position(msgspec.Struct, frozen=True, tag="at"):
    """The message of how far a member is. It is sent regularly, because the keeper may be lost."""

    group: str
    incarnation: str
    training: int
    """How many trainings the script has completed before this one."""
    step: int
    directory: str | None
    """The job's `checkpoint_dir`."""
    is_blocked: bool = False
    """Whether the group's first rank has been waiting for its peers for a while."""


class Alone(msgspec.Struct, frozen=True, tag="alone"):
    """A rank's own message that it trains in standalone mode, so that no keeper will report its steps."""

    group: str


class TrainerStarted(msgspec.Struct, frozen=True, tag="trainer"):
    """A rank's own message that it has a manager. The launcher may know only a wrapper of this process."""

    pid: int


class Remark(msgspec.Struct, frozen=True, tag="remark"):
    """A rank's own line about the job. The launcher prints it once, however many ranks send it."""

    text: str


class Raised(msgspec.Struct, frozen=True, tag="raised"):
    """A rank's own message that an exception has ended its script, so that it should exit with `code`."""

    pid: int
    code: int


class Saved(msgspec.Struct, frozen=True, tag="saved"):
    """A message to the launcher with the step of the newest checkpoint, or the error of a failed checkpoint.

    It is sent only if checkpoints are turned on.
    """

    group: str
    step: int | None
    error: str = ""
    failed_step: int | None = None
    """The step whose checkpoint has failed with `error`."""


class EtcdProbe(msgspec.Struct, frozen=True, tag="etcd"):
    """The result of a check that etcd responds. `error` holds the error, or "" if etcd is usable."""

    error: str = ""


KeeperMessage: TypeAlias = GroupWaits | QuorumFormed | Trains | Position | Exiting | Saved | Alone
StatusMessage: TypeAlias = KeeperMessage | EtcdProbe | Remark | TrainerStarted | Raised


class StatusWriter:
    """The sender of one replica group's status messages to `ftkit launch`.

    Each message carries the launcher's name for the group, so that the launcher knows who sent it.
    """

    def __init__(self, pipe: str, group: str) -> None:
        """Create a sender. `pipe` is empty if the group was not started by a launcher."""
        self._pipe = pipe
        self._group = group
        self.unit = "step"
        """The word that the launcher shows for a step: `step`, or `round` with LocalSGD or DiLoCo."""

    def waiting(self, why: str) -> None:
        """Report what the group is waiting for."""
        self.send(GroupWaits(self._group, why[:_LONGEST]))

    def remark(self, text: str) -> None:
        """Send a line for the user."""
        self.send(Remark(text[:_LONGEST]))

    def quorum_formed(self, quorum_id: int, members: tuple[str, ...], incarnation: str) -> None:
        """Report a new quorum and its members."""
        self.send(QuorumFormed(self._group, quorum_id, len(members), members[:_MOST_NAMES], incarnation))

    def training(self, step: int) -> None:
        """Report that the group has committed a step in a new quorum."""
        self.send(Trains(self._group, step, self.unit))

    def position(
        self, incarnation: str, training: int, step: int, directory: str | None, *, is_blocked: bool = False
    ) -> None:
        """Report the group's latest step."""
        directory = directory and escape_path(directory)
        self.send(Position(self._group, incarnation, training, step, directory, is_blocked))

    def exiting(
        self,
        step: int,
        *,
        finished: bool,
        asked: bool,
        totals: Totals | None,
        repeats: int = 0,
        directory: str | None = None,
        failure: Failure | None = None,
        incarnation: str = "",
    ) -> None:
        """Report that the group is exiting, and its last step."""
        directory = directory and escape_path(directory)
        self.send(
            Exiting(
                self._group, max(0, step), finished, asked, totals, repeats, directory, failure, incarnation
            )
        )

    def saved(self, step: int | None, error: str, failed_step: int | None = None) -> None:
        """Report the step of the newest checkpoint, or why a checkpoint has failed."""
        self.send(Saved(self._group, step, error[:_LONGEST], failed_step))

    def send(self, message: StatusMessage) -> None:
        """Write a message to the pipe. Drop it if the pipe has no reader or is full."""
        if not self._pipe:
            return
        with contextlib.suppress(OSError):
            pipe = os.open(self._pipe, os.O_WRONLY | os.O_NONBLOCK)
            try:
                os.write(pipe, msgspec.json.encode(message) + b"\n")
            finally:
                os.close(pipe)
