"""Run the replica groups of one node under a scheduler, and restart each of them in place.

This is the policy of `ftkit run --replicas-per-node`, `--standby` and `--max-restarts`. The restarts are
those of `ftkit launch`. The stop signals and the exit code follow the scheduler's rules, as in `runner.py`.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping

from ftkit.keeper.processes import describe_code
from ftkit.launcher.group import Phase, shell_code
from ftkit.launcher.health import HealthCheck
from ftkit.launcher.loop import LaunchContext
from ftkit.launcher.outcome import Outcome, combine
from ftkit.launcher.output import Console
from ftkit.launcher.restarts import Exit
from ftkit.launcher.spec import LaunchSpec
from ftkit.launcher.supervisor import Supervisor


class NodeSupervisor(Supervisor):
    """The loop that keeps one node's replica groups running, and returns one exit code for all of them."""

    def __init__(
        self,
        context: LaunchContext,
        spec: LaunchSpec,
        env: Mapping[str, str],
        console: Console,
        health: HealthCheck | None,
    ) -> None:
        super().__init__(context, spec, env, console)
        self._health = health
        self._exit: Exit | None = None
        """The result of a failed health check, after which all groups leave."""

    def _tick(self, now: float) -> None:
        waits = [group.due for group in self._groups if group.phase is Phase.WAITING]
        if self._health is not None and any(due is not None and due <= now for due in waits):
            self._exit = self._health.run(self._say, lambda: self._signals)
            for group in self._groups if self._exit or self._signals else ():
                self._apply(group, group.stop(now))
        super()._tick(now)

    def _stop(self, number: signal.Signals, now: float) -> None:
        # Schedulers repeat SIGTERM and then send SIGKILL themselves, so only Ctrl-C kills the ranks.
        at_once = number is signal.SIGINT and self._num_handled > 1
        self._say("SIGINT again: killing the ranks" if at_once else f"received {number.name}")
        for group in self._groups:
            self._apply(group, group.stop(now, at_once=at_once))

    def _conclude(self) -> int:
        # Only one group of the job reports that training has finished, but that holds for all of them.
        finished = any(self._status.outcome(group.name).finished for group in self._groups)
        verdicts = {}
        for group in self._groups:
            code = group.last_code
            cause = f"its last start failed ({describe_code(code)})" if code else ""
            known = Outcome(code=shell_code(code), cause=cause, asked=bool(self._signals), finished=finished)
            verdicts[group.name] = known.merge(self._status.outcome(group.name)).verdict()
        if self._failed_after and not self._trained_well:
            end, _, code, _ = self._failed_after
            verdicts[end.group] = code, "training has finished, but the rest of the script has failed"
        code, why, _ = self._exit or Exit(*combine(verdicts))
        self._say(*self._status.saved(is_complete=not code))
        self._show_traceback()
        self._say(f"{why}; exiting with code {code}")
        return code
