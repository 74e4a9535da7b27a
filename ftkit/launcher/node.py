"""Decide what `ftkit run` does on one node: when to start and stop its ranks, and how to exit.

This is a pure state machine, like the one in `group`. The ranks start when all nodes of the replica group are
present, and a failure on any node stops the ranks on all of them. Node 0 collects the nodes' reports and
announces the outcome, so all nodes exit with the same code. A scheduler then restarts all of them or none.

    waiting ── all nodes are present ──> running ── a failure, or stop ──> ending ── all ranks gone ──> over
"""

from __future__ import annotations

import math
from typing import TypeAlias

from ftkit.errors import FINAL_EXIT, LEFT_EXIT
from ftkit.launcher.group import RANKS_GRACE_S, Act, Phase, describe
from ftkit.launcher.links import Hello, Lost, Message, Report, Start
from ftkit.launcher.outcome import Outcome

Effect: TypeAlias = "Act | Start | Report | str"
"""An action on this node's ranks, a message for the connected nodes, or a message for the user."""
LAST_REPORT_S = 30.0
"""The seconds after a failure for which a node waits for the others, which may be suspended."""


class NodeMachine:
    """One run of a replica group, as one of its nodes sees it."""

    def __init__(self, me: Hello, *, port: int, give_up_at: float) -> None:
        """Wait until `give_up_at` for the other nodes. Only node 0's `port` is used for the ranks."""
        self.me = me
        self.port = port
        self.phase = Phase.WAITING
        self.outcome = Outcome()
        self._due = give_up_at
        """The time at which to stop waiting for the other nodes, or to kill the remaining ranks."""
        self._waits_until = math.inf
        """The time at which to stop waiting for the other nodes' last reports."""
        self._alive: set[int] = set()
        self._others: set[int] = set()
        """The nodes from which this node still expects a last report."""
        self._has_reported = False

    def missing(self) -> list[int]:
        """Return the nodes for which this node waits before it starts its ranks."""
        return [0] if self.me.node else sorted({*range(1, self.me.nodes)} - self._others)

    def tick(self, now: float) -> list[Effect]:
        """Return the actions that are due at time `now`."""
        if self.phase is Phase.WAITING and not self.missing():
            return [Start(self.port), *self._start()]
        if now >= self._waits_until:
            self._others.clear()
        if now < self._due:
            return self._finish()
        self._due = math.inf
        if self.phase is Phase.WAITING:
            cause = "not all nodes of the group have started within quorum_timeout"
            return self._learn(Outcome(code=1, cause=cause), now)
        ranks = ", ".join(map(str, sorted(self._alive)))
        return [f"grace period over, killing rank {ranks}", Act.KILL] if ranks else []

    def stop(self, now: float) -> list[Effect]:
        """Ask the group to leave. The ranks get no deadline, because the scheduler sets its own."""
        if self.phase is not Phase.WAITING:
            return self._learn(Outcome(asked=True), now)
        self.note(Outcome(asked=True))
        self.phase = Phase.OVER  # The other nodes keep waiting, for the replacement of this node.
        return []

    def note(self, outcome: Outcome) -> None:
        """Add information to the outcome that requires no action."""
        self.outcome = self.outcome.merge(outcome)

    def rank_exited(self, rank: int, code: int, now: float) -> list[Effect]:
        """Record that a rank of this node has exited. `code` is negative if a signal killed the rank."""
        self._alive.discard(rank)
        if code == 0:
            return []
        cause = f"rank {rank} failed ({describe(code)})"
        return self._learn(Outcome(code=code if code > 0 else 128 - code, cause=cause), now)

    def hear(self, node: int, message: Message, now: float) -> list[Effect]:
        """Handle a message from another node."""
        if self.phase is Phase.OVER:
            return []
        if isinstance(message, Hello):
            self._others.add(node)
            if (message.nodes, message.nproc) == (self.me.nodes, self.me.nproc):
                return []
            shapes = [f"--nnodes {one.nodes} --nproc-per-node {one.nproc}" for one in (message, self.me)]
            cause = f"node {node} has {shapes[0]}, but node 0 has {shapes[1]}"
            return self._learn(Outcome(code=FINAL_EXIT, cause=cause), now)
        if isinstance(message, Start):
            if self.me.node == 0 or self.phase is not Phase.WAITING:
                return []
            self.port, self._others = message.port, {0}
            return self._start()
        if isinstance(message, Lost):
            was_needed = node in self._others and self.phase is not Phase.WAITING
            self._others.discard(node)
            cause = f"the connection to node {node} was lost ({message.why})"
            return self._learn(Outcome(code=1, cause=cause), now) if was_needed else []
        if message.is_last:
            self._others.discard(node)
            if node == 0:  # Node 0's outcome includes this node's, and is the same for all nodes.
                self.outcome, self.phase = message.outcome, Phase.OVER
                return []
        return self._learn(message.outcome, now)

    def _start(self) -> list[Effect]:
        first = self.me.node * self.me.nproc
        self.phase, self._due, self._alive = Phase.RUNNING, math.inf, {*range(first, first + self.me.nproc)}
        return [Act.SPAWN]

    def _learn(self, outcome: Outcome, now: float) -> list[Effect]:
        """Add to the outcome. After a failure or a stop signal, stop the ranks and tell the other nodes."""
        before = self.outcome
        self.note(outcome)
        if self.phase is Phase.WAITING:
            self.phase = Phase.OVER
            return [Report(self.outcome, is_last=True)] if self.me.node == 0 else []
        # After exit code 75 the whole group is leaving, and another rank may be writing a checkpoint.
        if outcome.code not in (0, LEFT_EXIT):
            self._due = min(self._due, now + RANKS_GRACE_S)
            self._waits_until = min(self._waits_until, now + LAST_REPORT_S)
        if self.outcome == before:
            return []
        effects: list[Effect] = [Report(self.outcome)]
        if self._alive and self.phase is Phase.RUNNING:  # A second SIGTERM would end a rank in mid-step.
            self.phase = Phase.ENDING
            failed = outcome.cause and f"{outcome.cause}, stopping the other ranks"
            effects += [failed or "asking the ranks to leave at their next step boundary", Act.TERMINATE]
        return effects

    def _finish(self) -> list[Effect]:
        """Send the last report once the ranks have exited. Node 0 first waits for all other reports."""
        if self._alive or self.phase in (Phase.WAITING, Phase.OVER):
            return []
        if not self._others:
            self.phase = Phase.OVER
        if self._has_reported or (self.me.node == 0 and self._others):
            return []
        self._has_reported = True
        return [Report(self.outcome, is_last=True)]
