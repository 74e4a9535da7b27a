"""Decide when `ftkit run` starts and stops the ranks on its node, and with which code it exits.

This module is a state machine without I/O, like `ftkit.launcher.group`. The ranks start once all nodes of the
replica group have connected. A failure on any node stops the ranks on all nodes.

Node 0 collects a report from every node, and then sends the combined result back. All nodes therefore exit
with the same code, so a scheduler restarts either all of them or none. The phases are::

    waiting ── all nodes are present ──> running ── a failure, or stop ──> ending ── all ranks gone ──> over
"""

from __future__ import annotations

import math
import signal
from typing import TypeAlias

from ftkit.errors import FINAL_EXIT, LEFT_EXIT
from ftkit.keeper.processes import describe_code
from ftkit.launcher.blame import NOBODY, Evidence
from ftkit.launcher.group import RANKS_GRACE_S, Action, Phase, shell_code
from ftkit.launcher.links import Hello, Lost, Report, Start
from ftkit.launcher.outcome import Outcome

Effect: TypeAlias = "Action | Start | Report | str"
"""Something that the state machine asks its caller to do.

An `Action` starts or stops this node's ranks. A `Start` or `Report` must be sent to the connected nodes. A
string must be shown to the user.
"""
LAST_REPORT_S = 30.0
"""How many seconds a node waits after a failure for the other nodes to confirm their exit.

The wait is limited because a suspended node would never answer.
"""


class NodeMachine:
    """The state machine of one node, from the start of its replica group until the group exits."""

    def __init__(self, name: str, me: Hello, *, port: int, give_up_at: float) -> None:
        """Create the state machine, which begins by waiting for the other nodes.

        `name` is the name of the replica group, and `me` describes this node. The node fails if the others
        have not connected by the time `give_up_at`. `port` is the port for the ranks' rendezvous. Only node
        0's port is used, and node 0 sends it to the others.
        """
        self.name = name
        self.me = me
        self.ranks = range(me.node * me.nproc, (me.node + 1) * me.nproc)
        """The ranks of the group that run on this node."""
        self.port = port
        self.phase = Phase.WAITING
        self.outcome = Outcome()
        self.grace_s = RANKS_GRACE_S
        """The seconds from a failure until the remaining ranks are killed."""
        self.short_grace_s = RANKS_GRACE_S
        """The same if the failure is a SIGKILL, a hang or the loss of a node."""
        self.lets_ranks_fail = False
        """Whether those ranks get no SIGTERM, so that they can show whether they fail in the same way."""
        self.has_killed = False
        self._due = give_up_at
        """The next deadline.

        Before the ranks start, it is the time by which all nodes must have connected. After a failure, it is
        the time at which the remaining ranks are killed.
        """
        self._waits_until = math.inf
        """The time at which this node stops waiting for the other nodes to confirm their exit."""
        self._alive: set[int] = set()
        self._others: set[int] = set()
        """The connected nodes that have not yet reported that their ranks have exited.

        Node 0 tracks all other nodes here. The other nodes track only node 0.
        """
        self._has_reported = False

    def missing(self) -> list[int]:
        """Return the nodes that this node must still hear from before it starts its ranks."""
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
            return self._propagate(Outcome(code=1, cause=cause), now)
        ranks, self.has_killed = ", ".join(map(str, sorted(self._alive))), True
        return [f"grace period over, killing rank {ranks}", Action.KILL] if ranks else []

    def stop(self, now: float) -> list[Effect]:
        """Handle a stop signal: ask the ranks on all nodes to leave the job.

        The ranks are not killed if they take long, because the scheduler enforces its own deadline. If the
        ranks have not started yet, only this node exits.
        """
        if self.phase is not Phase.WAITING:
            return self._propagate(Outcome(asked=True), now)
        self.withdraw(Outcome(asked=True))
        return []

    def withdraw(self, outcome: Outcome) -> None:
        """End this node before its ranks have started. The other nodes keep waiting, for its replacement."""
        self.note(outcome)
        self.phase = Phase.OVER

    def note(self, outcome: Outcome) -> None:
        """Add information about the group's exit to `self.outcome`, without taking any action."""
        self.outcome = self.outcome.merge(outcome)

    def rank_exited(self, rank: int, code: int, now: float) -> list[Effect]:
        """Record that a rank of this node has exited. `code` is negative if a signal killed the rank."""
        self._alive.discard(rank)
        if code == 0:
            return []
        cause = f"rank {rank} failed ({describe_code(code)})"
        return self._propagate(Outcome(code=shell_code(code), cause=cause), now)

    def receive(self, node: int, message: Hello | Start | Report | Lost, now: float) -> list[Effect]:
        """Handle a message from another node."""
        if self.phase is Phase.OVER:
            return []
        if isinstance(message, Hello):
            self._others.add(node)
            if message.flags == self.me.flags:
                return []
            cause = f"node {node} has {message.flags}, but node 0 has {self.me.flags}"
            return self._propagate(Outcome(code=FINAL_EXIT, cause=cause), now)
        if isinstance(message, Start):
            if self.me.node == 0 or self.phase is not Phase.WAITING:
                return []
            self.port, self._others = message.port, {0}
            return self._start()
        if isinstance(message, Lost):
            was_needed = node in self._others and self.phase is not Phase.WAITING
            self._others.discard(node)
            cause = f"the connection to node {node} was lost ({message.why})"
            lost = Outcome(code=1, cause=cause, evidence=Evidence(first=NOBODY))
            return self._propagate(lost, now) if was_needed else []
        if message.is_last:
            self._others.discard(node)
            if node == 0:  # Node 0's outcome includes this node's, and is the same for all nodes.
                self.outcome, self.phase = message.outcome, Phase.OVER
                return []
        return self._propagate(message.outcome, now)

    def _start(self) -> list[Effect]:
        self.phase, self._due, self._alive = Phase.RUNNING, math.inf, set(self.ranks)
        return [Action.SPAWN]

    def _propagate(self, outcome: Outcome, now: float) -> list[Effect]:
        """Merge a failure or a stop request into `self.outcome`, and return the resulting actions.

        If the information is new, the connected nodes are told and this node's ranks are asked to stop.
        """
        before = self.outcome
        self.note(outcome)
        if self.phase is Phase.WAITING:
            self.phase = Phase.OVER
            return [Report(self.outcome, is_last=True)] if self.me.node == 0 else []
        # After exit code 75 the whole group is leaving, and another rank may be writing a checkpoint.
        if outcome.code not in (0, LEFT_EXIT):
            # After a kill or the loss of a node, the other ranks' exit codes cannot explain the failure.
            is_clear = outcome.code == shell_code(-signal.SIGKILL) or outcome.evidence.first == NOBODY
            self._due = min(self._due, now + (self.short_grace_s if is_clear else self.grace_s))
            self._waits_until = min(self._waits_until, now + LAST_REPORT_S)
        if self.outcome == before or not (outcome.code or outcome.asked):  # A node may just have finished.
            return []
        effects: list[Effect] = [Report(self.outcome)]
        if self._alive and self.phase is Phase.RUNNING:  # A second SIGTERM would end a rank in mid-step.
            self.phase = Phase.ENDING
            failed = outcome.cause and f"{outcome.cause}, stopping the other ranks"
            effects.append(failed or "asking the ranks to leave at their next step boundary")
            if not self.lets_ranks_fail or outcome.code in (0, LEFT_EXIT):
                effects.append(Action.TERMINATE)
        return effects

    def _finish(self) -> list[Effect]:
        """Return this node's final report if it is time to send it, or else an empty list.

        The report is due once all ranks of this node have exited. Node 0 also waits for the final reports of
        all other nodes, because its report holds the result for the whole group.
        """
        if self._alive or self.phase in (Phase.WAITING, Phase.OVER):
            return []
        if not self._others:
            self.phase = Phase.OVER
        if self._has_reported or (self.me.node == 0 and self._others):
            return []
        self._has_reported = True
        return [Report(self.outcome, is_last=True)]
