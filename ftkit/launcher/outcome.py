"""Describe how one start of a replica group has ended, and derive the exit code for a scheduler.

The nodes of a group exchange these records. This module performs no I/O.
"""

from __future__ import annotations

import signal
from enum import Enum

import msgspec
from msgspec.structs import replace

from ftkit.core.exits import Failure
from ftkit.errors import FINAL_EXIT, LEFT_EXIT, SICK_EXIT

NO_RESTART = {
    FINAL_EXIT: "an error that a restart cannot fix",
    SICK_EXIT: "a broken device, as after an exclusion for bad gradients; test that device",
}
"""The exit codes after which a group is not restarted on the same hosts, with their meanings."""
STOP_CODES = tuple(
    128 + signal.Signals[name] for name in ("SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
)
"""The exit codes of a rank that a request to stop has ended, for example during its imports."""


def shell_code(status: int) -> int:
    """Return an exit status as a shell reports it, which is 128 + n for signal n."""
    return 128 - status if status < 0 else status


class ScriptStage(Enum):
    """How far a running script is, which determines its time limit."""

    SETUP = "setup"
    """It has not committed a step yet, and does not wait for the job."""
    IN_JOB = "in job"
    """It trains or waits for the job, so its keeper and its manager enforce the time limits."""
    AFTER = "after"
    """It has left the job."""


class KeeperView(msgspec.Struct, frozen=True, kw_only=True):
    """What the keeper of the current start has told node 0."""

    stage: ScriptStage = ScriptStage.SETUP
    joined: bool = False
    """Whether the script has contacted the job."""
    incarnation: str = ""
    has_peers: bool = False
    """Whether the group's latest quorum has other members."""
    was_spare: bool = False
    """Whether the group has last waited because the quorum had `max_replicas` members."""
    was_refused: bool = False
    """Whether the job has not admitted the group, for example because its name is in use."""
    trained: bool = False
    """Whether the group has committed a step."""
    position: tuple[int, int] = (0, 0)
    """The number of the script's training, and its latest known step."""
    directory: str | None = None
    """The job's `checkpoint_dir`."""
    asked: bool = False
    """Whether the group has left because a signal or an operator has asked it to."""
    finished: bool = False
    """Whether the group has completed the training as its writer."""
    unsaved: bool = False
    """Whether the group's final checkpoint could not be saved."""
    repeats: int = 0
    """How many restarts in a row have failed with the same exception, without getting further."""
    failure: Failure | None = None
    """The failure that the keeper has seen first."""


class Symptom(msgspec.Struct, frozen=True):
    """One way in which ranks have failed. `low` and `high` are the lowest and the highest of those ranks."""

    failure: Failure
    status: int
    low: int
    high: int
    error: str = ""
    """The last line of the traceback."""


class StartOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a node knows so far about the current start. Node 0's last one holds for all nodes."""

    status: int = 0
    """The first exit status other than 0. It is negative if a signal has killed the rank."""
    cause: str = ""
    """A description of the exit that `status` belongs to, for the user."""
    failed: bool = False
    """Whether the group can no longer leave in order."""
    stopped: str = ""
    """The first host whose launcher a signal has asked to stop."""
    notice_s: float | None = None
    """How many seconds that host had left, if its launcher knew that."""
    symptoms: dict[str, Symptom] = {}
    """The ranks' failures in the order of their exits. Ranks that have failed alike share a key."""
    observed: tuple[Failure, str] | None = None
    """A failure that a launcher has seen for itself, with its description: a lost node, or a time limit."""
    view: KeeperView = KeeperView()
    ran_s: float = 0.0
    has_spare: bool = False

    def merge(self, later: StartOutcome) -> StartOutcome:
        """Add the failures of a later outcome. The earlier status stays, as it usually causes later ones.

        The codes in `NO_RESTART` always win. A rank that exits with such a code makes the other ranks fail,
        and their exits may be noticed first.
        """
        overrules = later.status in NO_RESTART and self.status not in NO_RESTART
        counts = later if overrules or not self.status else self
        symptoms = dict(self.symptoms)
        for key, new in later.symptoms.items():
            old = symptoms.get(key, new)
            symptoms[key] = replace(old, low=min(old.low, new.low), high=max(old.high, new.high))
        return replace(
            self,
            status=counts.status,
            cause=counts.cause,
            failed=self.failed or later.failed,
            stopped=self.stopped or later.stopped,
            notice_s=self.notice_s if self.stopped else later.notice_s,
            symptoms=symptoms,
            observed=self.observed or later.observed,
        )

    def verdict(self) -> tuple[int, str]:
        """Return the exit code that tells a scheduler whether to start the group again, and its reason."""
        code = shell_code(self.status)
        is_orderly = code in STOP_CODES or not (code or self.view.finished)
        if code == LEFT_EXIT or (is_orderly and (self.stopped or self.view.asked)):
            return LEFT_EXIT, "the replica has left on request and should be started again"
        if self.view.unsaved and code in (0, FINAL_EXIT):
            return (
                FINAL_EXIT,
                "the last checkpoint could not be saved; repair the storage and start the job again",
            )
        how = "finished" if self.view.joined else "exited without joining the job"
        return code, self.cause or f"the script has {how}"
