"""Restart the replica groups on this machine when they fail, and forward their output.

The state machine in the module `group` decides when to start and stop the ranks. One thread per rank forwards
that rank's output.
"""

from __future__ import annotations

import random
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Mapping
from functools import partial

from ftkit.core.failures import is_script_failure
from ftkit.errors import FINAL_EXIT, SICK_EXIT
from ftkit.etcd.ports import free_port
from ftkit.launcher.group import Effect, GroupMachine, Phase, shell_code
from ftkit.launcher.loop import LaunchContext, ProcessLoop, Starters
from ftkit.launcher.output import Console, forward_output
from ftkit.launcher.processes import start_rank, with_early_keeper
from ftkit.launcher.proofs import record_late_failure
from ftkit.launcher.spec import LaunchSpec, rank_environment
from ftkit.launcher.standby import Standbys
from ftkit.launcher.status import LateFailure
from ftkit.launcher.tracebacks import LastTraceback

LAST_OUTPUT_S = 0.05
"""How many seconds to wait for the last output of a rank before reporting its exit.

The launcher cannot simply wait until the output pipe closes. The rank's helper process (keeper) may hold the
pipe open for longer.
"""


class Supervisor(ProcessLoop[GroupMachine]):
    """The loop that starts the groups of a `LaunchSpec`, restarts them as specified and stops them.

    Its exit code is 0, or the exit code of the first group that has failed permanently.
    """

    def __init__(
        self, context: LaunchContext, spec: LaunchSpec, env: Mapping[str, str], console: Console
    ) -> None:
        now = time.monotonic()
        super().__init__(context, spec.argv[0], spec.replica_ids())
        self._groups = [GroupMachine(spec, i, uniform=random.random, now=now) for i in range(spec.num_groups)]
        self._spec = spec
        self._env = env
        self._console = console
        self._standbys = {group: Standbys(spec) for group in self._groups}
        self._failed: list[GroupMachine] = []
        self._failed_after: LateFailure | None = None
        self._trained_well = False
        """Whether the script of any group has trained and then exited successfully."""
        self._unsaved_by = ""
        """The group that should have saved the result, if its script has failed after the training."""
        self._tracebacks: dict[tuple[str, int], LastTraceback] = {}
        self._raised: dict[GroupMachine, tuple[str, ...]] = {}
        """The traceback of each group's latest failure."""
        self._ports: dict[int, int] = {}
        """The rendezvous port of each group."""
        self._outputs: dict[tuple[str, int], threading.Thread] = {}
        """The threads that forward the ranks' output, by the name of the group and the number of the rank."""
        if spec.log_dir is not None:
            spec.log_dir.mkdir(parents=True, exist_ok=True)

    def _stop(self, number: signal.Signals, now: float) -> None:
        if self._num_handled == 1:
            grace = f"groups have {self._spec.grace_s:g} s to leave at a step boundary"
            self._say(f"{number.name}: {grace}; repeat the signal to kill them")
        elif self._num_handled == 2:
            self._say(f"{number.name} again: killing all groups")
        for group in self._groups:
            self._apply(group, group.stop(now, at_once=self._num_handled > 1))

    def _apply(self, group: GroupMachine, effects: Iterable[Effect]) -> None:
        super()._apply(group, effects)
        if group.exit_code and group not in self._failed:
            self._failed.append(group)

    def _tick(self, now: float) -> None:
        for group in self._groups:
            self._keep_standbys(group)
            self._apply(group, group.tick(now))
        self._say(*self._status.tick(now))

    def _starters(self, group: GroupMachine) -> Starters:
        if self._spec.nproc is not None:
            self._ports[group.index] = free_port(self._ports.values())
        environments = self._environments(group)
        released = self._standbys[group].release(environments)
        return {
            rank: partial(self._start, group, rank, env, released.get(rank))
            for rank, env in enumerate(environments)
        }

    def _start(
        self, group: GroupMachine, rank: int, env: Mapping[str, str], standby: subprocess.Popen[str] | None
    ) -> subprocess.Popen[str]:
        """Start a rank unless a standby process has taken its place, and forward the rank's output."""
        spec = self._spec
        process = standby or start_rank(spec.argv, with_early_keeper(env))
        label = group.name if spec.num_ranks == 1 else f"{group.name}/{rank}"
        log = None if spec.log_dir is None else spec.log_dir / f"{label.replace('/', '.rank')}.log"
        traceback = self._tracebacks[group.name, rank] = LastTraceback()
        arguments = process.stdout, self._console, label, group.index, log, traceback.read
        self._outputs[group.name, rank] = threading.Thread(target=forward_output, args=arguments, daemon=True)
        self._outputs[group.name, rank].start()
        return process

    def _environments(self, group: GroupMachine) -> list[dict[str, str]]:
        port, kept = self._ports.get(group.index, 0), group.kept_ranks
        return [
            rank_environment(self._spec, self._env, index=group.index, rank=rank, port=port, kept_ranks=kept)
            for rank in range(len(kept))
        ]

    def _keep_standbys(self, group: GroupMachine) -> None:
        standbys = self._standbys[group]
        messages = standbys.check()
        if group.phase is Phase.OVER:
            standbys.stop()
        elif standbys.are_due and group.phase is Phase.RUNNING and self._status.groups[group.name].trains:
            messages += standbys.start(self._environments(group))
        self._say(*(f"{group.name}: {text}" for text in messages))

    def _rank_exited(self, group: GroupMachine, rank: int, code: int, now: float) -> None:
        if output := self._outputs.get((group.name, rank)):
            output.join(LAST_OUTPUT_S)
        self._read_status()
        reported, status = self._status.outcome(group.name), self._status.groups[group.name]
        group.joined |= reported.joined
        group.was_asked = reported.asked and (status.was_in_quorum or self._spec.is_scheduled)
        group.has_failed_to_save = reported.unsaved
        if code and not group.last_code:
            self._note_failure(group, rank, code)
        group.is_stuck |= reported.repeats > 0
        self._apply(group, group.rank_exited(rank, code, now))
        error = "".join(self._raised.get(group, ())[-1:])
        if late := self._status.late_failure(group.name, shell_code(code), error):
            self._failed_after = late
            if code > 0 and status.is_writer:
                self._unsaved_by, self._trained_well = group.name, False
        if group.exit_code == 0 and status.was_in_quorum and not reported.asked:
            self._trained_well |= self._unsaved_by in ("", group.name)
        if group.exit_code == 0 and not self._signals and not reported.joined:
            self._say(f"{group.name}: its script exited without joining job {self._context.settings.job}")

    def _note_failure(self, group: GroupMachine, rank: int, code: int) -> None:
        """Keep the traceback of the rank that has failed first, and compare it with that of the start before.

        The keeper compares the failures of a member. The comparison here covers a script that fails before it
        joins, and one that waits in vain for a group that was given up because of a bug.
        """
        lines = (
            self._tracebacks.get((group.name, rank), LastTraceback()).lines if 0 < code != SICK_EXIT else ()
        )
        is_same = bool(lines) and lines[:-1] == self._raised.get(group, ())[:-1]  # A message may vary.
        is_idle = not any(other.trains for other in self._status.groups.values())
        exception = lines[-1].removeprefix("ftkit.errors.") if lines else ""
        status = self._status.groups[group.name]
        is_early_bug = is_script_failure(f"raised {exception}") and not status.joined
        is_hopeless = is_early_bug or any(other.is_stuck for other in self._failed)
        group.is_stuck = is_same and is_idle and is_hopeless and not status.was_in_quorum
        if code != FINAL_EXIT:  # That code may only report an earlier failure.
            self._raised[group] = lines

    def _show_traceback(self) -> None:
        """Repeat the traceback of the first group that was given up, because later output has buried it."""
        for group in self._failed:
            if lines := self._raised.get(group):
                self._say(f"the last exception of {group.name} was:", *lines)
                return

    def _clean_up(self) -> None:
        for standbys in self._standbys.values():
            standbys.stop()
        super()._clean_up()
        for output in self._outputs.values():
            output.join(1.0)
        if self._failed_after and not (self._signals or self._trained_well):
            record_late_failure(self._context.settings, self._failed_after, self._say)

    def _conclude(self) -> int:
        is_stopped = bool(self._signals) or self._status.have_all_left()
        if self._signals:
            self._say(f"stopped by {self._signals[0].name} {self._status.at_end()}")
        elif is_stopped:
            self._say(f"all replica groups have left on request {self._status.at_end()}")
        self._say(*self._status.saved(is_complete=not (is_stopped or self._failed)))
        if not self._failed:
            if self._failed_after and not (self._signals or self._trained_well):
                name, code = self._failed_after.end.group, self._failed_after.code
                self._say(
                    f"training has finished, but the rest of the script has failed on {name} (exit {code}), "
                    "so its result may be missing"
                )
                return code
            if any(self._status.has_failed_to_save(group.name) for group in self._groups):
                code = 1 if is_stopped else FINAL_EXIT  # A scheduler must not restart a finished job.
                self._say(f"the last checkpoint could not be saved; exiting with code {code}")
                return code
            num, absent = len(self._groups), sum(not group.joined for group in self._groups)
            if absent and not is_stopped:
                job = self._context.settings.job
                self._say(f"{absent} of {num} replica groups exited without ever joining job {job}")
            elif not is_stopped:
                self._say(f"{f'all {num} replica groups' if num > 1 else 'the replica group'} ended well")
            return 0
        self._show_traceback()
        names = ", ".join(f"{group.name} (exit {group.exit_code})" for group in self._failed)
        self._say(f"{len(self._failed)} of {len(self._groups)} replica groups failed: {names}")
        return self._failed[0].exit_code or 0
