"""Simulated process groups, whose collectives complete only while all members can take part.

A collective completes for all members or for none. However, each member learns the result at a different
time, and some members may get an error instead.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ftkit.core.model import Quorum
from tests.simulation.world import World

if TYPE_CHECKING:
    from tests.simulation.trainer import Process

POLL_S = 0.1


@dataclass
class Barrier:
    """One collective."""

    arrived: dict[str, list[int]] = field(default_factory=dict)
    done: bool = False


@dataclass
class Luck:
    """The probabilities that operations of a process group fail. Faults raise them temporarily."""

    vote_split: float = 0.0
    """The probability that the result of a vote does not reach a member."""
    collective: float = 0.0
    """The probability that a gradient collective fails on a member."""
    rendezvous: float = 0.0
    heal: float = 0.0
    update: float = 0.0
    """The probability that the optimizer raises an error in the middle of its update."""
    hits: int = 0
    """The number of these failures that have occurred."""


class Group:
    """The process groups of all members of one quorum, modelled as one object."""

    def __init__(self, world: World, quorum: Quorum, luck: Luck) -> None:
        """Create a group that no member has joined yet."""
        self.world, self.quorum, self.luck = world, quorum, luck
        self.members: dict[str, Process] = {}
        self.left: set[str] = set()
        self.closed: set[str] = set()
        """The members whose peers can detect that their connections are closed."""
        self.barriers: dict[Hashable, Barrier] = {}

    def arrive(self, kind: Hashable, trainer: Process, ballot: list[int]) -> None:
        """Join a collective. The outcome is reported through `trainer.on_result` or `on_failure`."""
        self.members[trainer.name] = trainer
        barrier = self.barriers.setdefault(kind, Barrier())
        barrier.arrived[trainer.name] = ballot
        if self.closed - {trainer.name} and kind[0] != "grads":
            why = f"{min(self.closed)} has closed its connection"
            trainer.soon(0.001, trainer.on_failure, self, kind, why)
        self._try(kind)

    def _try(self, kind: Hashable) -> None:
        barrier = self.barriers[kind]
        entries = [s.replica_id for s in self.quorum.members]
        if barrier.done or self.left or len(barrier.arrived) < len(entries):
            return
        present = [self.members[r] for r in entries]
        job = present[0].replica.job
        able = all(t.trainer.runs() for t in present)
        if not able or not all(job.can_talk(a, b) for a in present for b in present if a.name < b.name):
            self.world.after(POLL_S, self._try, kind)
            return
        barrier.done = True
        result = [max(column) for column in zip(*barrier.arrived.values(), strict=True)]
        what = kind[0] if isinstance(kind, tuple) else kind
        for trainer in present:
            delay = self.world.rng.expovariate(1 / (0.02 if what == "meet" else 0.002))
            if self.world.chance(self._odds(str(what))):
                self.luck.hits += 1
                trainer.soon(delay, trainer.on_failure, self, kind, "lost its connection")
            else:
                trainer.soon(delay, trainer.on_result, self, kind, result)

    def _odds(self, what: str) -> float:
        luck = self.luck
        table = {"vote": luck.vote_split, "grads": luck.collective, "meet": luck.rendezvous}
        return table.get(what, 0.0)

    def leave(self, trainer: Process, *, sockets_close: bool = True) -> None:
        """Abort a member's collectives. Some of the waiting peers get an error, and the rest keep waiting."""
        self.left.add(trainer.name)
        if not sockets_close:
            return
        self.closed.add(trainer.name)
        for kind, barrier in self.barriers.items():
            if barrier.done or trainer.name not in self.members:
                continue
            for name in sorted(barrier.arrived):
                other = self.members[name]
                # All peers in a vote see their connection close, but gloo reports an error only to
                # neighbours.
                if other is not trainer and self.world.chance(0.4 if kind[0] == "grads" else 1.0):
                    delay = self.world.between(0.001, 0.01)
                    other.soon(delay, other.on_failure, self, kind, f"{trainer.name} closed its connection")
