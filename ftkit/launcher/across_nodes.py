"""Restart a replica group that spans several nodes in place, as one of its nodes.

This is the policy of `ftkit run --nnodes` with `--max-restarts` or `--standby`. Each start of the group is
one run of `Runner`'s loop, with a new state machine and new connections. Only a node that is lost, stopped or
broken exits, and the others wait for the host that takes its place.
"""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Mapping
from functools import partial

from ftkit.config import Settings
from ftkit.errors import LEFT_EXIT
from ftkit.keeper.processes import is_suspended
from ftkit.launcher.blame import Evidence, evidence_of
from ftkit.launcher.group import Phase
from ftkit.launcher.links import Beat, Message
from ftkit.launcher.loop import LaunchContext, Starters
from ftkit.launcher.node import NodeMachine
from ftkit.launcher.outcome import Outcome
from ftkit.launcher.output import Console, forward_output
from ftkit.launcher.places import Places
from ftkit.launcher.processes import POLL_S, kill, start_rank, with_early_keeper
from ftkit.launcher.proofs import prove_death
from ftkit.launcher.restarts import Exit, Restart, Restarts
from ftkit.launcher.runner import Node, Runner
from ftkit.launcher.spec import LaunchSpec
from ftkit.launcher.standby import Standbys
from ftkit.launcher.supervisor import LAST_OUTPUT_S
from ftkit.launcher.tracebacks import LastTraceback
from transport.threads import start_daemon

CRASH_GRACE_S = 1.0
"""The seconds that the remaining ranks have to exit after a failure. The whole group waits for them."""
KILL_GRACE_S = 0.2
"""The same if a rank was killed or a node was lost. The keeper needs it to see which rank was first."""
_BEAT_S = 0.25
_LEFT = Exit(LEFT_EXIT, "this node has left on request and should be started again", is_replaced=True)


class RestartingRunner(Runner):
    """The loop that starts this node's ranks again and again, together with the group's other nodes."""

    def __init__(
        self,
        context: LaunchContext,
        settings: Settings,
        node: Node,
        spec: LaunchSpec,
        console: Console,
        places: Places | None,
    ) -> None:
        """Prepare the run. With `places`, the node takes its rank and node 0's address from etcd."""
        super().__init__(context, settings, node)
        self._console = console
        self._places = places
        self._restarts = Restarts(spec)
        self._standbys = Standbys(spec)
        self._machine = self._new_machine()
        self._beat = Beat()
        """What node 0 has last said about the current start."""
        self._beat_at = self._started_at = 0.0
        self._outputs: dict[int, tuple[threading.Thread, LastTraceback]] = {}
        self._suspended_at: dict[int, float] = {}
        """For each rank that is suspended, by its process id, the time at which that was noticed."""

    def _run_groups(self) -> None:
        decision: Exit | Restart = Restart(0.0, "")
        while isinstance(decision, Restart):
            self._say(*filter(None, [decision.why]))
            decision = self._take_place(time.monotonic() + decision.delay_s) or self._run_once()
        self._exit = decision
        if self._places is not None and not decision.is_replaced:
            self._places.end(decision)

    def _take_place(self, not_before: float) -> Exit | None:
        """Wait for the time `not_before` and for a node rank, or return why this node exits instead."""
        places, told, since = self._places, "", not_before
        if places is not None:
            places.is_needed = True
        while not self._signals:
            if time.monotonic() >= not_before:
                if places is None or places.ended is not None:
                    return None if places is None else places.ended
                if (place := places.current) is not None:
                    if place.node != self._node.me.node and not self._standbys.fit_any_node:
                        self._standbys.stop()
                    self._node = self._node.at(*place)
                    self._say(f"this host is node {place.node} of {self._settings.replica_id}")
                    return None
                if places.is_spare:
                    since = time.monotonic()
                    if self._standbys.are_due:
                        self._say(*self._standbys.start(self._environments(), fit_any_node=True))
                if time.monotonic() > since + self._settings.quorum_timeout:
                    return Exit(1, f"quorum_timeout has passed while {places.why}", is_replaced=True)
                if places.why != told:
                    self._say(told := places.why)
            time.sleep(POLL_S)
        return _LEFT

    def _run_once(self) -> Exit | Restart:
        """Meet the other nodes, run the ranks until they have exited, and decide what follows."""
        self._beat, self._started_at = Beat(), 0.0
        super()._run_groups()
        outcome, me = self._machine.outcome, self._node.me
        if self._exit is not None:
            return self._exit
        if not self._started_at:
            is_moved = self._has_moved() and not self._signals
            return Restart(0.0, "") if is_moved else Exit(*outcome.verdict(), is_replaced=True)
        decision = self._restarts.decide(outcome, me, time.monotonic() - self._started_at)
        if isinstance(decision, Exit):
            return decision
        if self._signals:
            return Exit(*outcome.verdict(), is_replaced=True)
        if self._beat.incarnation:  # This node's ranks are reaped, so that start cannot commit any more (I3).
            start_daemon("ftkit-proof", prove_death, self._settings, self._beat.incarnation)
        return decision._replace(why=f"{self._machine.name}: {decision.why}")

    def _has_moved(self) -> bool:
        """Return whether the places in etcd have changed since this node has begun to wait for the others."""
        places, node = self._places, self._node
        return places is not None and (
            places.ended is not None or places.current != (node.me.node, node.host)
        )

    def _new_machine(self) -> NodeMachine:
        machine = super()._new_machine()
        machine.note(Outcome(joined=self._restarts.has_joined))
        # The verdict on a node must not depend on how fast the other nodes reach a bug in the script.
        if self._restarts.is_on_trial:
            machine.lets_ranks_fail = True
        else:
            machine.grace_s = CRASH_GRACE_S
            machine.short_grace_s = KILL_GRACE_S
        return machine

    def _receive(self, node: int, message: Message) -> None:
        if not isinstance(message, Beat):
            super()._receive(node, message)
        elif node == 0 and self._started_at:
            self._beat = message
            self._machine.note(Outcome(joined=bool(message.incarnation), trained=message.trains))

    def _starters(self, group: NodeMachine) -> Starters:
        self._started_at = time.monotonic()
        if self._places is not None:
            self._places.is_needed = False
        environments = self._environments()
        released = self._standbys.release(environments)
        return {
            rank: partial(self._start, rank, environments[local_rank], released.get(local_rank))
            for local_rank, rank in enumerate(group.ranks)
        }

    def _start(
        self, rank: int, env: Mapping[str, str], standby: subprocess.Popen[str] | None
    ) -> subprocess.Popen[str]:
        """Start a rank unless a standby process has taken its place, and forward the rank's output."""
        process, traceback = standby or start_rank(self._node.argv, with_early_keeper(env)), LastTraceback()
        arguments = process.stdout, self._console, f"{self._machine.name}/{rank}", 0, None, traceback.read
        self._outputs[rank] = threading.Thread(target=forward_output, args=arguments, daemon=True), traceback
        self._outputs[rank][0].start()
        return process

    def _rank_exited(self, group: NodeMachine, rank: int, code: int, now: float) -> None:
        output, traceback = self._outputs.get(rank, (None, LastTraceback()))
        if output is not None and code > 0:
            output.join(LAST_OUTPUT_S)
        is_evidence = code and not (code < 0 and group.has_killed)
        evidence = evidence_of(rank, code, traceback.lines) if is_evidence else Evidence()
        group.note(Outcome(restarts=self._restarts.next_count(now - self._started_at), evidence=evidence))
        super()._rank_exited(group, rank, code, now)

    def _tick(self, now: float) -> None:
        machine, name = self._machine, self._machine.name
        if machine.me.node == 0 and self._started_at:
            self._beat = Beat(self._status.groups[name].incarnation, self._status.groups[name].trains)
            machine.note(Outcome(trained=self._beat.trains))
            if machine.outcome.code:  # Until then, the message may come from the previous start's keeper.
                machine.note(Outcome(evidence=Evidence(first=self._status.failed_rank(name))))
        if self._links is not None and now >= self._beat_at + _BEAT_S:
            self._beat_at = now
            self._links.send(self._beat)
        if machine.phase is Phase.WAITING and self._has_moved():
            machine.withdraw(Outcome())
        messages = self._standbys.check()
        if self._standbys.are_due and machine.phase is Phase.RUNNING and self._beat.trains:
            messages += self._standbys.start(self._environments())
        self._say(*(f"{name}: {text}" for text in messages))
        self._kill_suspended(now)
        super()._tick(now)

    def _kill_suspended(self, now: float) -> None:
        """Apply `progress_timeout` to suspended ranks, for which the keeper would wait without a limit."""
        if (limit_s := self._settings.progress_timeout) is None:
            return
        suspended = [pid for pid in self._ranks if is_suspended(pid)]
        self._suspended_at = {pid: self._suspended_at.get(pid, now) for pid in suspended}
        for pid in (pid for pid in suspended if now >= self._suspended_at[pid] + limit_s):
            _, rank, process = self._ranks[pid]
            self._say(f"killing rank {rank}, which has been suspended for {limit_s:g} s (progress_timeout)")
            kill(process)

    def _clean_up(self) -> None:
        self._standbys.stop()
        super()._clean_up()
        for output, _ in self._outputs.values():
            output.join(1.0)
