"""Decide a replica group's exit code from the exit codes of its ranks.

The code tells a scheduler whether to start the group again. This module performs no I/O.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping

import msgspec

from ftkit.core.failures import MOST_REPEATS
from ftkit.errors import FINAL_EXIT, LEFT_EXIT, SICK_EXIT
from ftkit.launcher.blame import Evidence

NO_RESTART = {
    FINAL_EXIT: "an error that a restart cannot fix",
    SICK_EXIT: "a replica that the job has excluded for its bad gradients; test its device",
}
"""The exit codes after which a group is not restarted in place, with their meanings."""


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What is known so far about why a replica group is exiting. This determines its exit code.

    The nodes of the group exchange these records and combine them with `merge`.
    """

    code: int = 0
    """The exit code of the first rank that failed, or 0 if no rank has failed.

    If a signal killed the rank, the code is 128 plus the signal number, as in a shell.
    """
    cause: str = ""
    """A description of the failure that `code` belongs to, for the user."""
    joined: bool = False
    """Whether the group's script has contacted the job."""
    trained: bool = False
    """Whether the group has committed a step since its last start."""
    asked: bool = False
    """Whether a signal or an operator has asked the group to leave."""
    finished: bool = False
    """Whether the group has declared training complete."""
    unsaved: bool = False
    """Whether the group's final checkpoint could not be saved."""
    repeats: int = 0
    """How many restarts in a row have failed with the same exception, without getting further."""
    restarts: int = 0
    """The number that a restart in place would have among the restarts in a row."""
    evidence: Evidence = msgspec.field(default_factory=Evidence)

    def merge(self, later: Outcome) -> Outcome:
        """Return the combination of this outcome and a later one.

        The result keeps the exit code of the earlier failure, because that failure usually causes the later
        ones.

        The codes in `NO_RESTART` always win. A rank that exits with such a code makes the other ranks fail,
        and their exits may be noticed first.
        """
        overrules = later.code in NO_RESTART and self.code not in NO_RESTART
        counts = later if overrules or not self.code else self
        return Outcome(
            code=counts.code,
            cause=counts.cause,
            joined=self.joined or later.joined,
            trained=self.trained or later.trained,
            asked=self.asked or later.asked,
            finished=self.finished or later.finished,
            unsaved=self.unsaved or later.unsaved,
            repeats=max(self.repeats, later.repeats),
            restarts=max(self.restarts, later.restarts),
            evidence=self.evidence.merge(later.evidence),
        )

    def verdict(self) -> tuple[int, str]:
        """Return the exit code of the group, and its explanation."""
        # A rank that has no manager yet (it is still importing) dies from SIGTERM and loses nothing.
        stopped = self.asked and self.code == 128 + signal.SIGTERM
        if stopped or self.code == LEFT_EXIT or (self.asked and not self.code and not self.finished):
            return LEFT_EXIT, "the group has left on request and should be started again"
        if self.unsaved and self.code in (0, FINAL_EXIT):
            return (
                FINAL_EXIT,
                "the last checkpoint could not be saved; repair the storage and start the job again",
            )
        if self.code == FINAL_EXIT:
            return self.code, f"{self.cause}, and a restart cannot fix that error"
        if self.code == SICK_EXIT:
            return self.code, f"{self.cause}, which marks {NO_RESTART[SICK_EXIT]}"
        if self.code and self.repeats >= MOST_REPEATS and not self.asked:
            return FINAL_EXIT, f"{self.cause}, and {describe_repeats(self.repeats)}"
        how = "finished" if self.joined else "exited without joining the job"
        return self.code, self.cause or f"the script has {how}"


def describe_repeats(repeats: int) -> str:
    """Explain why a script that has failed again in `repeats` restarts is not restarted any more."""
    return f"the script has failed {repeats + 1} times in a row with the same exception, and got no further"


def combine(verdicts: Mapping[str, tuple[int, str]]) -> tuple[int, str]:
    """Return one exit code and its explanation, given the verdict of each replica group of a node by name.

    The scheduler can only restart the whole node, so the node asks for a restart if any group needs one. A
    group with a broken GPU then cannot keep the node's other groups from returning. The code is 0 only if
    all groups have succeeded.
    """
    priority = {LEFT_EXIT: 0, FINAL_EXIT: 2, SICK_EXIT: 3, 0: 4}
    verdict = min(verdicts.values(), key=lambda verdict: priority.get(verdict[0], 1))
    names = ", ".join(name for name in verdicts if verdicts[name] == verdict)
    return verdict[0], f"{names}: {verdict[1]}"
