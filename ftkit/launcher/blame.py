"""Find the failure that has ended a start of a replica group, and its node. This module performs no I/O.

One rank's failure makes the other ranks fail, and a bug in the script fails on all nodes. A node is therefore
named only if its rank has failed first, and no rank of another node has failed in the same way.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ftkit.config.scrub import scrub
from ftkit.core.exits import Failure, Kind, kind_of_exception
from ftkit.errors import SICK_EXIT
from ftkit.keeper.processes import describe_code
from ftkit.launcher.outcome import NO_RESTART, StartOutcome, Symptom
from ftkit.launcher.tracebacks import WATCHDOG

_NEVER_A_VICTIM = (*NO_RESTART, -signal.SIGKILL)
"""The exit statuses that another rank's failure does not cause."""
_OF_A_WAITING_RANK = re.compile(r"operation (timeout|timed out)|remote process exited")
"""The errors of NCCL that a healthy rank gets if another rank or a link fails."""


class Blame(NamedTuple):
    """The failure that has caused the others. Its host is empty if that is unknown."""

    failure: Failure
    key: str
    """A value that is equal for starts that have failed alike."""
    cause: str
    """A description for the user."""
    node: int | None = None
    """The only node whose ranks have failed in this way, if there is one."""
    symptom: Symptom | None = None

    @property
    def is_abort(self) -> bool:
        """Whether the ranks have died of SIGABRT, as after a failure of the script's own NCCL group."""
        return self.symptom is not None and self.symptom.status == -signal.SIGABRT

    @property
    def accused(self) -> int | None:
        """The node against which this failure counts.

        Most scripts have code that only rank 0 runs, so an exception on that rank alone does not count.
        """
        is_only_first = self.symptom is not None and self.symptom.high == 0
        return None if is_only_first and self.failure.kind.blames_script else self.node


def symptom_of(host: str, rank: int, status: int, traceback: Sequence[str]) -> dict[str, Symptom]:
    """Describe a rank's failure by its exit status and the last traceback in its output."""
    is_watchdog = status == -signal.SIGABRT and WATCHDOG in traceback
    # With code 76, a traceback belongs to an earlier exception that the script has caught.
    if (status < 0 and not is_watchdog) or status == SICK_EXIT or not traceback:
        return {str(status): Symptom(Failure(Kind.CRASH, host, rank), status, rank, rank)}
    name, _, message = traceback[-1].partition(":")
    failure = Failure(kind_of_exception(name, message), host, rank, error=name.rpartition(".")[2])
    # The message may vary between the ranks, and the outer frames in a standby.
    frames = [line for line in traceback if line.startswith("  File ")]
    return {
        f"{failure.kind.value} {name} {frames[-1:]}": Symptom(
            failure, status, rank, rank, scrub(traceback[-1])
        )
    }


def find_blame(outcome: StartOutcome, nproc: int) -> Blame:
    """Weigh what the launchers have observed, what the keeper has reported, and how the ranks have exited.

    The order of the exits is the weakest evidence, because a rank that raises may be slow to exit.
    """
    if outcome.observed is not None:
        failure, cause = outcome.observed
        return Blame(failure, failure.kind.value, cause)
    reported = outcome.view.failure or Failure(Kind.OUTSIDE)

    def is_local(symptom: Symptom) -> bool:
        return symptom.low // nproc == symptom.high // nproc

    def is_first(symptom: Symptom) -> bool:
        return reported.rank is not None and symptom.low <= reported.rank <= symptom.high

    def may_be_cause(symptom: Symptom) -> bool:
        if reported.kind in (Kind.HANG, Kind.EVICTED):  # The keeper itself has killed ranks.
            return symptom.failure.kind is Kind.FROZEN
        is_vague = reported.kind in (Kind.CRASH, Kind.OUTSIDE)
        fits = is_vague or is_first(symptom) or symptom.status in _NEVER_A_VICTIM
        return fits and symptom.failure.kind is not Kind.OUTSIDE

    def weight(key: str) -> tuple[bool, ...]:
        one = outcome.symptoms[key]
        # A launcher kills all its ranks if one stays suspended, and the keeper may report any of them.
        has_led_to_kill = one.failure.kind is Kind.FROZEN and key == next(iter(outcome.symptoms))
        return one.status in _NEVER_A_VICTIM, has_led_to_kill, is_first(one), is_first(one) and is_local(one)

    key = max((key for key, one in outcome.symptoms.items() if may_be_cause(one)), key=weight, default=None)
    if key is None:
        host = "" if reported.kind is Kind.OUTSIDE else reported.host
        hung = "the replica" if reported.rank is None else f"rank {reported.rank} on {host}"
        cause = f"{hung} has stopped making progress" if reported.kind is Kind.HANG else outcome.cause
        return Blame(replace(reported, host=host), f"{reported.kind.value} {reported.error}", cause)
    symptom = outcome.symptoms[key]
    # The keeper knows an exception even if the launcher does not read the rank's output.
    failure = reported if is_first(symptom) and reported.error else symptom.failure
    how = f"failed ({describe_code(symptom.status)})" if symptom.status else "was suspended"
    cause = f"rank {symptom.failure.rank} {how}"
    if (
        is_local(symptom)
        and failure.kind is not Kind.OUTSIDE
        and not _OF_A_WAITING_RANK.search(symptom.error)
    ):
        return Blame(failure, key, cause, symptom.low // nproc, symptom)
    return Blame(replace(failure, host="", rank=None), key, cause, None, symptom)
