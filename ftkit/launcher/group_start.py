"""Follow one start of a node's ranks, until they have exited on all nodes. This module performs no I/O.

This is the part of `NodeMachine` that each start begins anew. A failure on any node stops the ranks on all
nodes. Node 0 collects a last report from every node and sends the combined outcome back, so that all nodes
decide alike.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Collection, Iterable, Sequence

from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.core.exits import Failure, Kind
from ftkit.errors import LEFT_EXIT
from ftkit.keeper.processes import describe_code
from ftkit.launcher.blame import symptom_of
from ftkit.launcher.messages import Effect, NodeAction, NodeReport
from ftkit.launcher.outcome import (
    NO_RESTART,
    STOP_CODES,
    KeeperView,
    ScriptStage,
    StartOutcome,
    Symptom,
    shell_code,
)
from ftkit.launcher.spec import LaunchSpec

RANKS_GRACE_S = 5.0
"""The seconds that the remaining ranks have to exit after a failure, before they are killed."""
CRASH_GRACE_S = 1.0
"""The same if other nodes wait for the restart."""
KILL_GRACE_S = 0.2
"""The same if, in addition, the other ranks' exits cannot explain the failure."""
LAST_REPORT_S = 30.0
"""How long a node waits for the others' last reports, after a kill. A suspended node would never send one."""
LEAST_EXIT_S = 10.0
"""The least time that a process gets to exit, however short `timeout` is."""
_BRIEF_S = 1.0
"""A shorter suspension, as by a profiler, explains no failure."""


class GroupStart:
    """One start of a replica group, as one of its nodes sees it."""

    def __init__(
        self,
        spec: LaunchSpec,
        settings: Settings,
        emit: Callable[[Effect], None],
        now: float,
        *,
        host: str = "",
        ranks: Iterable[int] = (),
        others: Iterable[int] = (),
        is_last_strike: bool = False,
    ) -> None:
        """Begin with running `ranks`. `is_last_strike` means that the next failure may retire a host."""
        self._spec = spec
        self._settings = settings
        self._emit = emit
        self._host = host
        self._is_last_strike = is_last_strike
        self.outcome = StartOutcome()
        self.alive = set(ranks)
        self.others = set(others)
        """The connected nodes whose last report is missing."""
        self.exit_s = max(settings.timeout, LEAST_EXIT_S)
        """How long a rank may take to exit after an exception, and after SIGKILL."""
        self.began_at = now
        self.ending_at = self._kill_at = self._killed_at = math.inf
        self._limits: dict[str | int, tuple[float, StartOutcome]] = {}
        """The running time limits by their name or their rank: when each ends, and the resulting failure."""
        self._suspended_at: dict[int, float] = {}
        self._has_signalled = False
        if 0 in self.alive:
            self._limit_stage(now)

    def note(self, outcome: StartOutcome) -> None:
        """Add a failure or a request to stop. The next `tick` acts on it."""
        self.outcome = self.outcome.merge(outcome)

    def hear_keeper(self, view: KeeperView, now: float) -> None:
        """Take what the keeper has said so far. Only node 0 has the keeper."""
        before = self.outcome.view
        self.outcome = replace(self.outcome, view=view)
        if view.stage is not before.stage:
            self._limit_stage(now)

    def _limit_stage(self, now: float) -> None:
        view = self.outcome.view
        if view.stage is ScriptStage.IN_JOB:
            self._limits.pop("stage", None)
        elif view.stage is ScriptStage.SETUP:
            self._limit("stage", now, "--setup-timeout", "the script has not begun to train")
        elif view.failure is None:
            self._limit("stage", now, "--exit-timeout", "the script has left the job, but has not exited")
        else:  # The script may have caught an exception, or may hang in a collective of its cleanup.
            patient = "progress_timeout" if self._settings.progress_timeout else "--exit-timeout"
            setting = "timeout" if view.failure.kind in (Kind.CRASH, Kind.HANG, Kind.LOST) else patient
            self._limit("stage", now, setting, "the replica has failed, but has not exited")

    def _limit(self, name: str, now: float, setting: str, what: str) -> None:
        limits = {
            "--setup-timeout": self._spec.setup_timeout_s,
            "--exit-timeout": self._spec.exit_timeout_s,
            "progress_timeout": self._settings.progress_timeout,
            "timeout": self.exit_s,
        }
        limit_s = limits[setting] or math.inf
        cause = f"{what} within {limit_s:g} s ({setting})"
        host = self._host if self._spec.nodes == 1 else ""
        hang = None if self.outcome.view.failure else (Failure(Kind.HANG, host), cause)
        self._limits[name] = now + limit_s, StartOutcome(status=1, cause=cause, failed=True, observed=hang)

    def hear_node(self, node: int, report: NodeReport) -> None:
        """Take another node's report."""
        self.note(report.outcome)
        if node == 0:
            self.outcome = replace(self.outcome, view=report.outcome.view)
        if report.is_last:
            self.others.discard(node)
            self.outcome = report.outcome if node == 0 else self.outcome

    def lose_node(self, node: int, failure: Failure, cause: str) -> None:
        """Fail because the connection to a node has closed before its last report."""
        self.others.discard(node)
        self.note(StartOutcome(status=1, cause=cause, failed=True, observed=(failure, cause)))

    def rank_raised(self, rank: int, status: int, now: float) -> None:
        """Limit the exit of a rank whose script has ended with an exception. A thread may keep it alive."""
        cause = f"rank {rank} has raised an exception, but has not exited within {self.exit_s:g} s (timeout)"
        self._limits[rank] = now + self.exit_s, StartOutcome(status=status, cause=cause, failed=True)

    def unwrap(self, rank: int, status: int, raised: int, view: KeeperView) -> int:
        """Return the status of a rank whose wrapper has exited with `status`, which may hide a failure.

        `raised` is the code of the trainer's exception. Only rank 0 waits for the keeper's last report.
        """
        is_unreported = rank == 0 and bool(view.incarnation) and view.stage is not ScriptStage.AFTER
        has_died = view.failure is not None and not view.failure.error  # A script may catch an exception.
        if status or not (raised or has_died or is_unreported):
            return status
        self._emit(f"the wrapper of rank {rank} has exited with 0, although its trainer has failed")
        return raised or 1

    def rank_exited(self, rank: int, status: int, traceback: Sequence[str], now: float) -> None:
        """Take the exit of a rank. `status` is negative if a signal has killed it."""
        self.alive.discard(rank)
        if not self.alive:
            self._limit("others", now, "--exit-timeout", "the other nodes have not finished")
        is_stopped = shell_code(status) in STOP_CODES and bool(self._has_signalled or self.outcome.stopped)
        is_ours = is_stopped or (status < 0 and now >= self._killed_at)
        if (raised := self._limits.pop(rank, None)) and is_ours:  # It was already exiting.
            self.rank_exited(rank, raised[1].status, traceback, now)
        elif status:
            # While the whole group leaves, another rank may be writing a checkpoint.
            is_leaving = status == LEFT_EXIT or (is_stopped and self.outcome.view.trained)
            symptoms = {} if is_ours or is_leaving else symptom_of(self._host, rank, status, traceback)
            cause = f"rank {rank} failed ({describe_code(status)})"
            self.note(StartOutcome(status=status, cause=cause, failed=not is_leaving, symptoms=symptoms))

    def see_suspended(self, ranks: Collection[int], now: float) -> None:
        """Apply `progress_timeout` to suspended ranks, and name them if the group fails meanwhile."""
        self._suspended_at = {rank: self._suspended_at.get(rank, now) for rank in ranks}
        limit_s = self._settings.progress_timeout or math.inf
        for rank, since in self._suspended_at.items():
            if now >= since + (_BRIEF_S if self.outcome.failed else limit_s):
                cause = f"rank {rank} has been suspended for {now - since:.0f} s (progress_timeout)"
                symptoms = {"frozen": Symptom(Failure(Kind.FROZEN, self._host, rank), 0, rank, rank)}
                self.note(StartOutcome(status=-signal.SIGKILL, cause=cause, failed=True, symptoms=symptoms))
                self.kill(now)

    def kill(self, now: float) -> None:
        """Kill the remaining ranks, unless that was done before."""
        if now < self._killed_at:
            self._killed_at = now
            self._emit(NodeAction.KILL)

    def tick(self, now: float) -> bool:
        """Do what is due, and return whether this start is over. A rank may have survived SIGKILL."""
        for due, failure in self._limits.values():
            if now >= due and not self.outcome.failed:
                self.note(failure)
        if self.outcome.status or self.outcome.stopped:
            self._end_ranks(now)
        if now >= self._killed_at + LAST_REPORT_S:
            self.others.clear()
        return now >= self._killed_at + self.exit_s if self.alive else not self.others

    def _end_ranks(self, now: float) -> None:
        outcome = self.outcome
        # The verdict on a host must not depend on how fast the other nodes reach a bug in the script.
        decides_on_host = self._is_last_strike or outcome.status in NO_RESTART
        lets_ranks_fail = self._spec.restarts_across_nodes and outcome.failed and decides_on_host
        if now < self.ending_at:  # A second SIGTERM would end a rank in mid-step.
            self.ending_at = now
            if self.alive:
                failed = outcome.cause and f"{outcome.cause}, stopping the other ranks"
                self._emit(failed or "asking the ranks to leave at their next step boundary")
            if not lets_ranks_fail:
                self._has_signalled = True
                self._emit(NodeAction.TERMINATE)
        self._kill_at = min(self._kill_at, now + min(self._spec.grace_s, self._grace_s(lets_ranks_fail)))
        if self._kill_at <= now < self._killed_at:
            if self.alive:
                flag = "exit" if self._spec.grace_s == self._spec.exit_timeout_s else "shutdown"
                setting = f" (--{flag}-timeout)" if self._spec.is_scheduled else " (--grace)"
                ranks = ", ".join(map(str, sorted(self.alive)))
                self._emit(f"grace period over{'' if outcome.failed else setting}, killing rank {ranks}")
            self.kill(now)

    def _grace_s(self, lets_ranks_fail: bool) -> float:
        # After a request to stop, no restart waits for these ranks, and one of them may still be saving.
        may_save = self.outcome.stopped and self._spec.in_place and self._spec.nodes == 1
        if may_save or not self.outcome.failed:
            return math.inf
        if lets_ranks_fail or not self._spec.restarts_across_nodes:
            return RANKS_GRACE_S
        is_clear = self.outcome.status == -signal.SIGKILL or self.outcome.observed is not None
        return KILL_GRACE_S if is_clear else CRASH_GRACE_S
