"""Combine the ends of a command's replica groups into its last lines and its exit code, without I/O."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence

from ftkit.errors import FINAL_EXIT, LEFT_EXIT, SICK_EXIT
from ftkit.launcher.messages import NodeExit
from ftkit.launcher.outcome import STOP_CODES, StartOutcome, shell_code
from ftkit.launcher.restarts import DECLINED
from ftkit.launcher.status import StatusTracker

_LATE = "training has finished, but the rest of the script has failed"


def has_failed_late(outcome: StartOutcome) -> bool:
    """Return whether the writer's script has failed after it has finished the training.

    While the launcher stops, only a failure counts that its own signals have not caused.
    """
    is_own = bool(outcome.symptoms) or not outcome.stopped
    return outcome.view.finished and outcome.status not in (0, LEFT_EXIT) and is_own


def was_cut_off(outcome: StartOutcome) -> bool:
    """Return whether a request to stop has ended a script that has trained, other than between two steps.

    The script may have been writing its result.
    """
    view = outcome.view
    is_at_risk = view.finished or (view.trained and not view.asked)
    return is_at_risk and bool(outcome.stopped) and shell_code(outcome.status) in STOP_CODES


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


class LaunchSummary:
    """What has become of the replica groups of one command."""

    def __init__(self, job: str, status: StatusTracker, signals: Sequence[signal.Signals]) -> None:
        self._job = job
        self._status = status
        self._signals = signals
        self.exits: dict[str, NodeExit] = {}
        """The groups that have ended, in the order of their ends."""
        self._raised: dict[str, Sequence[str]] = {}
        """The traceback of each group's latest failure."""
        self._has_finished = False
        self._cut_off: dict[str, int] = {}
        """The exit code of each group that a stop signal has ended while it may have been saving."""
        self.late_failure: tuple[str, StartOutcome] | None = None
        """The writer's start that has failed after the training, unless a restart has made up for it."""

    def first_failure(self, name: str, status: int, traceback: Sequence[str]) -> None:
        """Keep the traceback of the rank that has failed first in a start."""
        if status != FINAL_EXIT:  # That code may only report an earlier failure.
            self._raised[name] = traceback if 0 < status != SICK_EXIT else ()

    def start_ended(self, name: str, outcome: StartOutcome) -> None:
        """Take the end of a start of a group that has one node."""
        has_ended = not outcome.status and self._status.groups[name].was_in_quorum and not outcome.view.asked
        if was_cut_off(outcome):
            self._cut_off[name] = shell_code(outcome.status)
        if has_failed_late(outcome):
            self.late_failure = name, outcome
        elif has_ended and self.late_failure and self.late_failure[0] == name:
            self.late_failure = None
        self._has_finished |= has_ended or outcome.view.finished
        if self._has_finished:  # Nobody has to resume the training.
            self.exits |= {
                name: NodeExit(0, end.why) for name, end in self.exits.items() if end.why == DECLINED
            }

    def missed(self) -> str | None:
        """Return a group that was given up, if the remaining ones cannot train without it."""
        if self._signals or any(end.ends_host for end in self.exits.values()):
            return None
        failed = [name for name, end in self.exits.items() if end.code not in (0, LEFT_EXIT)]
        return failed[0] if failed and self._status.are_too_few(self._remaining()) else None

    def unsaved(self) -> list[str]:
        """Return the remaining groups that would lose steps if they left now."""
        return [name for name in self._remaining() if not self._status.is_saved(name)]

    def _remaining(self) -> list[str]:
        return [name for name in self._status.groups if name not in self.exits]

    def _last_exception(self) -> list[str]:
        """Repeat the traceback of the first group that was given up, because later output has buried it."""
        for name, end in self.exits.items():
            if end.code not in (0, LEFT_EXIT) and (lines := self._raised.get(name)):
                return [f"the last exception of {name} was:", *lines]
        return []

    def _hidden_failures(self) -> list[str]:
        """Name the groups that have exited with 0 after a failure, which may have been an early stop."""
        views = {name: self._status.view(name) for name, end in self.exits.items() if not end.code}
        return [
            f"{name}: its script has exited with 0, but its training has ended with a failure "
            f"({view.failure.error or view.failure.kind.value}) at step {view.position[1]}"
            for name, view in views.items()
            if view.failure is not None and not self._signals
        ]

    def of_run(self) -> tuple[int, list[str]]:
        """Return the exit code and the last lines of `ftkit run`."""
        views = {name: self._status.view(name) for name in self._status.groups}
        # Only one group of the job reports that training has finished, but that holds for all of them.
        has_finished = len(views) > 1 and any(view.finished for view in views.values())
        verdicts = {name: (self.exits[name].code, self.exits[name].why) for name in views}
        for name, (code, _) in verdicts.items():
            if code == LEFT_EXIT and has_finished and not views[name].finished:
                verdicts[name] = 0, "the script has finished"
            elif code not in (0, LEFT_EXIT) and len(views) > 1:  # An earlier line has the reason.
                verdicts[name] = code, f"its last start failed (exit {code})"
        if late := self.late_failure:
            verdicts[late[0]] = shell_code(late[1].status), _LATE
        of_host = {name: (end.code, end.why) for name, end in self.exits.items() if end.ends_host}
        code, why = combine(of_host or verdicts)
        saved = self._status.saved(is_complete=not code)
        return code, [
            *saved,
            *self._hidden_failures(),
            *self._last_exception(),
            f"{why}; exiting with code {code}",
        ]

    def of_launch(self) -> tuple[int, list[str]]:
        """Return the exit code and the last lines of `ftkit launch`."""
        stop = []
        if self._signals:
            stop = [f"stopped by {self._signals[0].name} {self._status.at_end()}"]
        elif self._status.have_all_left():
            stop = [f"all replicas have left on request {self._status.at_end()}"]
        failed = {name: end.code for name, end in self.exits.items() if end.code}
        code, last = self._verdict_of_launch(failed, is_stopped=bool(stop))
        return code, [*stop, *self._status.saved(is_complete=not (stop or failed)), *last]

    def _verdict_of_launch(self, failed: Mapping[str, int], *, is_stopped: bool) -> tuple[int, list[str]]:
        num = len(self.exits)
        if (late := self.late_failure) and set(failed) <= {late[0]}:
            code = shell_code(late[1].status)
            text = f"{_LATE} on {late[0]} (exit {code}), so its result may be missing"
            return code, [*self._last_exception(), text]
        if failed:
            names = ", ".join(f"{name} (exit {code})" for name, code in failed.items())
            text = f"{len(failed)} of {num} replicas failed: {names}"
            return next(iter(failed.values())), [*self._last_exception(), text]
        if any(map(self._status.has_failed_to_save, self.exits)):
            code = 1 if is_stopped else FINAL_EXIT  # A scheduler must not restart a finished job.
            return code, [f"the last checkpoint could not be saved; exiting with code {code}"]
        if self._cut_off:
            code = max(self._cut_off.values())
            names = ", ".join(self._cut_off)
            return code, [f"the signal has ended {names} (exit {code}), so the result may be incomplete"]
        if is_stopped:
            return 0, []
        if absent := [name for name, group in self._status.groups.items() if not group.view.joined]:
            lines = [f"{name}: its script exited without joining job {self._job}" for name in absent]
            ever = "" if any(self.exits[name].why == DECLINED for name in absent) else "ever "
            return 0, [
                *lines,
                f"{len(absent)} of {num} replicas exited without {ever}joining job {self._job}",
            ]
        groups = f"all {num} replicas" if num > 1 else "the replica"
        return 0, self._hidden_failures() or [f"{groups} ended well"]
