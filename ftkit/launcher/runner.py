"""Run the ranks that one node contributes to a replica group, without restarting them.

The state machine in the module `node` decides when to start and stop the ranks. This module passes it the
messages of the group's other nodes. The ranks write directly to this process's standard output and error,
which the scheduler collects.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from ftkit.config import Settings
from ftkit.errors import LEFT_EXIT
from ftkit.etcd.ports import free_port
from ftkit.launcher.group import Action, Phase
from ftkit.launcher.health import HealthCheck
from ftkit.launcher.links import Beat, FirstNode, Hello, Message, OtherNode, Rendezvous, Report, Start
from ftkit.launcher.loop import LaunchContext, ProcessLoop, Starters
from ftkit.launcher.node import Effect, NodeMachine
from ftkit.launcher.processes import POLL_S, with_early_keeper
from ftkit.launcher.proofs import record_late_failure
from ftkit.launcher.restarts import Exit
from ftkit.launcher.spec import torchrun_variables
from ftkit.launcher.status import REPORT_AFTER_S


@dataclass(frozen=True, kw_only=True)
class Node:
    """What one node runs, and where it finds the other nodes of its group."""

    argv: Sequence[str]
    env: Mapping[str, str]
    me: Hello
    rendezvous: Rendezvous | None
    """The address of node 0, or None if the group has one node."""
    numbers_ranks: bool
    """Whether the ranks receive torchrun's variables."""
    health: HealthCheck | None

    @property
    def host(self) -> str:
        """The address at which the ranks find rank 0."""
        return "127.0.0.1" if self.rendezvous is None else self.rendezvous.host

    def at(self, node: int, first_host: str) -> Node:
        """Return this node with another node rank and another address of node 0."""
        rendezvous = self.rendezvous and replace(self.rendezvous, host=first_host)
        return replace(self, me=msgspec.structs.replace(self.me, node=node), rendezvous=rendezvous)


class Runner(ProcessLoop[NodeMachine]):
    """The loop of `ftkit run`, which starts this node's ranks once and watches them until they exit."""

    _machine: NodeMachine
    """The state machine of the current start."""

    def __init__(self, context: LaunchContext, settings: Settings, node: Node) -> None:
        """Prepare the run, without starting any rank yet."""
        super().__init__(context, node.argv[0], [settings.replica_id])
        self._settings = settings
        self._node = node
        self._links: FirstNode | OtherNode | None = None
        self._exit: Exit | None = None
        """This node's own exit, if it is not the group's."""
        self._began = 0.0
        self._waits: set[str] = set()
        """The messages about missing nodes that the user has already seen."""

    def _run_groups(self) -> None:
        node = self._node
        if node.health is not None:
            self._exit = node.health.run(self._say, lambda: self._signals)
        self._machine = machine = self._new_machine()
        self._groups, self._began, self._waits = [machine], time.monotonic(), set()
        if self._exit is not None or self._signals:
            machine.stop(self._began)
            return
        if node.rendezvous is not None:
            self._links = OtherNode(node.rendezvous, node.me) if node.me.node else FirstNode(node.rendezvous)
        with closing(self._links) if self._links else nullcontext():
            super()._run_groups()
        if late := self._status.late_failure(machine.name, machine.outcome.verdict()[0]):
            record_late_failure(self._settings, late, self._say)

    def _new_machine(self) -> NodeMachine:
        settings, meets = self._settings, self._node.rendezvous
        port = (settings.master_port or free_port()) if meets is None else free_port([meets.port])
        give_up_at = time.monotonic() + settings.quorum_timeout
        return NodeMachine(settings.replica_id, self._node.me, port=port, give_up_at=give_up_at)

    def _wait(self) -> None:
        if self._links is None:
            super()._wait()
        else:
            for node, message in self._links.poll(POLL_S):
                self._receive(node, message)

    def _receive(self, node: int, message: Message) -> None:
        if not isinstance(message, Beat):
            self._apply(self._machine, self._machine.receive(node, message, time.monotonic()))

    def _apply(self, group: NodeMachine, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if not isinstance(effect, Start | Report):
                super()._apply(group, [effect])
            elif self._links is not None:
                self._links.send(effect)

    def _spawn(self, group: NodeMachine, now: float) -> None:
        if self._links is not None:
            self._links.is_open = False
        super()._spawn(group, now)

    def _environments(self) -> list[Mapping[str, str]]:
        """Return the environment variables of each rank on this node."""
        node, me, port = self._node, self._node.me, self._machine.port
        variables = partial(torchrun_variables, address=node.host, port=port, node=me.node, nodes=me.nodes)
        return [
            {**node.env, **(variables(i, me.nproc) if node.numbers_ranks else {})} for i in range(me.nproc)
        ]

    def _starters(self, group: NodeMachine) -> Starters:
        start = partial(subprocess.Popen, self._node.argv, stdin=subprocess.DEVNULL, start_new_session=True)
        environments = zip(group.ranks, self._environments(), strict=True)
        return {rank: partial(start, env=with_early_keeper(env)) for rank, env in environments}

    def _stop(self, number: signal.Signals, now: float) -> None:
        # Schedulers repeat SIGTERM and then send SIGKILL themselves, so only Ctrl-C kills the ranks.
        if number is signal.SIGINT and self._machine.outcome.asked:
            self._apply(self._machine, ["SIGINT again: killing the ranks", Action.KILL])
        else:
            self._apply(self._machine, [f"received {number.name}", *self._machine.stop(now)])

    def _rank_exited(self, group: NodeMachine, rank: int, code: int, now: float) -> None:
        self._apply(group, group.rank_exited(rank, code, now))

    def _tick(self, now: float) -> None:
        machine, name, status = self._machine, self._machine.name, self._status
        if machine.phase is not Phase.WAITING:  # Until then, the status is that of the previous start.
            machine.note(status.outcome(name))
        if machine.me.node == 0:  # The keeper runs on node 0, so the other nodes receive no status.
            self._say(*status.tick(now))
        if self._links and machine.phase is Phase.WAITING and now > self._began + REPORT_AFTER_S:
            missing, error = ", ".join(map(str, machine.missing())), self._links.last_error
            text = f"waiting for node {missing} of {name}{error and ': '}{error}"
            if machine.me.node and not error:
                text = f"waiting for the other nodes of {name}"
            if missing and text not in self._waits:
                self._waits.add(text)
                self._say(text)
        self._apply(machine, machine.tick(now))

    def _conclude(self) -> int:
        code, why, _ = self._exit or Exit(*self._machine.outcome.verdict())
        self._say(*self._status.saved(is_complete=code != LEFT_EXIT))
        self._say(f"{self._settings.replica_id}: {why}; exiting with code {code}")
        return code
