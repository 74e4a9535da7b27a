"""The state machines of one group's nodes, connected by queues instead of sockets."""

from collections import deque

from ftkit.config import Settings
from ftkit.core.exits import Kind
from ftkit.launcher.blame import symptom_of
from ftkit.launcher.messages import NodeAction, Send
from ftkit.launcher.node import NodeMachine, NodePhase
from ftkit.launcher.outcome import KeeperView, ScriptStage
from ftkit.launcher.restarts import NodeHost
from ftkit.launcher.spec import LaunchSpec
from ftkit.telemetry.event_log import Event

SIGNALS = (NodeAction.SPAWN, NodeAction.TERMINATE, NodeAction.KILL)
RUN = {"is_scheduled": True, "restarts_healthy_at_once": True, "grace_s": LaunchSpec.exit_timeout_s}
ONCE = {**RUN, "in_place": False, "max_restarts": 0}
"""The policies of `ftkit run`, with and without restarts in place."""


def machine(node=0, settings=(), **policy):
    """Return a node whose restart delays have no jitter."""
    spec = LaunchSpec(argv=("true",), num_groups=1, node=node, **policy)
    host, settings = NodeHost(f"host-{node}", f"id-{node}"), Settings.resolve(**dict(settings))
    return NodeMachine(spec, settings, "a", host, 0.0, uniform=lambda: 0.5, new_port=lambda: 7 + node)


def trained_to(step, **more):
    return KeeperView(
        **{"stage": ScriptStage.IN_JOB, "joined": True, "trained": True, "position": (0, step), **more}
    )


class Group:
    """A group that has started at time 0. A message stays in its connection until `deliver` is called."""

    def __init__(self, size=1, nproc=1, **policy):
        self.nodes = [machine(n, nodes=size, nproc=nproc, **policy) for n in range(size)]
        self.first, self.nproc = self.nodes[0], nproc
        self.wires = {pair: deque() for n in range(1, size) for pair in ((0, n), (n, 0))}
        self.acts, self.said, self.events = [[] for _ in range(size)], [], []
        self.at(0.0)

    def tick(self, node):
        for effect in self.nodes[node].tick(self.now):
            if isinstance(effect, Send):
                for wire in (wire for (sender, _), wire in self.wires.items() if sender == node):
                    wire.append(effect.message)
            elif effect is NodeAction.CONNECT and node:
                self.wires[node, 0].append(self.nodes[node].hello)
            elif effect in SIGNALS:
                self.acts[node].append(effect)
            elif isinstance(effect, str | Event):
                (self.said if isinstance(effect, str) else self.events).append(effect)

    def deliver(self, sender, receiver):
        if wire := self.wires[sender, receiver]:
            self.nodes[receiver].receive(sender, wire.popleft(), self.now)
        self.tick(receiver)

    def at(self, now):
        """Go to a time, deliver all messages, and return the actions of node 0."""
        self.now, before = now, len(self.acts[0])
        for node in [*range(len(self.nodes))] * 2:
            self.tick(node)
            while any(self.wires.values()):
                for pair in self.wires:
                    self.deliver(*pair)
        return self.acts[0][before:]

    def exit(self, rank, status, now=None, traceback=()):
        self.now = self.now if now is None else now
        self.nodes[rank // self.nproc].attempt.rank_exited(rank, status, traceback, self.now)
        return self.at(self.now)

    def hear(self, view):
        self.first.attempt.hear_keeper(view, self.now)

    def stop(self, now, node=0, **how):
        self.nodes[node].stop(now, **how)
        return self.at(now)

    def run(self, exits, ran_s=1.0, step=None, repeats=0, **more):
        """Play one start, in which the script trains to `step` or does not join."""
        if self.first.phase is NodePhase.WAITING:
            self.at(self.now + 100)
        self.now += ran_s
        if step is not None:
            (first,) = symptom_of("", *exits[0]).values()
            repeats *= first.failure.kind is Kind.SCRIPT
            failure = first.failure if first.status else None
            self.hear(trained_to(step, failure=failure, repeats=repeats, **more))
        for rank, status, traceback in exits:
            self.exit(rank, status, traceback=traceback)
        return self

    def codes(self):
        return [node.exit and node.exit.code for node in self.nodes]
