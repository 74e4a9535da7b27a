"""Run the replica groups of one node under a scheduler, and restart each of them in place.

This is the policy of `ftkit run --replicas-per-node`, `--standby` and `--max-restarts`. The restarts are
those of `ftkit launch`. The stop signals and the exit code follow the scheduler's rules, as in `runner.py`.
"""

from __future__ import annotations

import signal

from ftkit.launcher.group import describe, shell_code
from ftkit.launcher.outcome import Outcome, combine
from ftkit.launcher.supervisor import Supervisor


class NodeSupervisor(Supervisor):
    """The loop that keeps one node's replica groups running, and returns one exit code for all of them."""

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
            cause = f"its last start failed ({describe(code)})" if code else ""
            known = Outcome(code=shell_code(code), cause=cause, asked=bool(self._signals), finished=finished)
            verdicts[group.name] = known.merge(self._status.outcome(group.name)).verdict()
        if self._failed_after and not self._trained_well:
            name, code = self._failed_after
            verdicts[name] = code, "training has finished, but the rest of the script has failed"
        code, why = combine(verdicts)
        self._say(*self._status.saved(is_complete=not code))
        self._show_traceback()
        self._say(f"{why}; exiting with code {code}")
        return code
