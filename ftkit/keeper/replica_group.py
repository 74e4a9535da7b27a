"""Make one event for the core of what the ranks of a replica group say, each for itself.

The group wants a quorum when all its ranks do, and leaves when all do; one rank is enough for it to fail or
to die. Pure: no sockets, no clock.
"""

from __future__ import annotations

import hashlib

from ftkit.core import events as ev
from ftkit.core.model import Record
from ftkit.keeper import messages as msg


class ReplicaGroup:
    """The ranks of one replica group, by rank: who has connected, and what each has said last."""

    def __init__(self, size: int, replica_id: str, incarnation: str) -> None:
        self.size = size
        self._replica_id = replica_id
        self._incarnation = incarnation
        self.hellos: dict[int, msg.Hello] = {}
        self.goodbyes: dict[int, ev.Goodbye] = {}
        self.deserted = False
        """One rank has left unplanned and the others have not: they cannot commit a step without it."""
        self._wants: dict[int, ev.Want] = {}
        self._entered: dict[int, ev.Entered] = {}
        self._urgent: list[ev.Event] = []
        """`Failed` and `Leaving` of single ranks, which `news` has yet to return."""
        self._merged: list[ev.Event] = []
        """What `news` has merged last, so that it returns it once."""

    def joined(self, hello: msg.Hello) -> str | None:
        """Add a rank that has connected; return why not, if it cannot be one of ours."""
        if not 0 <= hello.rank < self.size:
            return f"rank {hello.rank} is outside the group's {self.size} ranks (group_world_size)"
        if hello.rank in self.hellos:
            return f"rank {hello.rank} is connected already, from pid {self.hellos[hello.rank].pid}"
        self.hellos[hello.rank] = hello
        return None

    @property
    def complete(self) -> bool:
        """Say whether all ranks have said hello."""
        return len(self.hellos) == self.size

    def missing(self) -> list[int]:
        """Return the ranks that have not said hello."""
        return [r for r in range(self.size) if r not in self.hellos]

    def cut(self) -> str:
        """Return a digest of how the ranks divide the model; empty where all groups must do it alike."""
        parts = [self.hellos[rank].cut for rank in range(self.size)]
        return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:32] if all(parts) else ""

    def ready(self) -> ev.Ready:
        """Return the core's first event, when all ranks have connected."""
        first = self.hellos[0]
        record = Record(
            replica_id=self._replica_id,
            incarnation=self._incarnation,
            host=first.host,
            pid=first.pid,
            rendezvous=first.rendezvous,
            transports=tuple(self.hellos[r].transport for r in range(self.size)),
            fingerprint=first.fingerprint,
            cut=self.cut(),
            user_data=first.user_data,
            training=first.run.training,
        )
        offered = [h.running for h in self.hellos.values() if h.running is not None]
        running = max(offered, key=lambda quorum: quorum.id, default=None)
        return ev.Ready(record=record, running=running, run=first.run)

    def hear(self, rank: int, message: ev.Want | ev.Entered | ev.Failed | ev.Leaving) -> None:
        """Note what a rank says; `news` returns what follows for the group."""
        if isinstance(message, ev.Want):
            self._wants[rank] = message
        elif isinstance(message, ev.Entered):
            self._entered[rank] = message
        else:
            self._urgent.append(message)

    def news(self) -> list[ev.Event]:
        """Return the events that follow from what was heard since the last call; none before all connect."""
        if not self.complete:
            return []
        urgent, self._urgent = self._urgent, []
        before, merged = self._merged, (self._merged_entered(), self._merged_want())
        self._merged = [event for event in merged if event is not None]
        return [*urgent, *(event for event in self._merged if event not in before)]

    def _merged_entered(self) -> ev.Entered | None:
        """Return the quorum that all ranks are in, with a version once all have committed a step there."""
        said = list(self._entered.values())
        if len(said) < self.size or len({e.quorum_id for e in said}) > 1:
            return None
        versions = [e.version for e in said if e.version is not None]
        return ev.Entered(said[0].quorum_id, min(versions) if len(versions) == self.size else None)

    def _merged_want(self) -> ev.Want | None:
        """Return what the group asks for, when all ranks have asked for the next quorum."""
        wants = [self._wants[r] for r in sorted(self._wants)]
        if len(wants) < self.size:
            return None
        since = [w.trains_since for w in wants]
        return ev.Want(
            version=min(w.version for w in wants),
            failed=next((w.failed for w in wants if w.failed), ""),
            left=max(w.left for w in wants),
            shrink_only=any(w.shrink_only for w in wants),
            few_will_do=all(w.few_will_do for w in wants),
            unreached=tuple(sorted({name for w in wants for name in w.unreached})),
            trains_since=None if None in since else max(step or 0 for step in since),
            offered=min((w.offered for w in wants if w.offered is not None), default=None),
        )

    @property
    def asks(self) -> bool:
        """Say whether a rank waits for a quorum."""
        return bool(self._wants)

    def offered(self) -> None:
        """Note that a quorum was offered to all ranks: if all have asked for one, this is it."""
        if len(self._wants) == self.size:
            self._wants.clear()

    def goodbye(self) -> ev.Goodbye | None:
        """Return the group's goodbye, when all its ranks have said theirs, or the group is `deserted`."""
        if not self.goodbyes or (len(self.goodbyes) < self.size and not self.deserted):
            return None
        said = [self.goodbyes[r] for r in sorted(self.goodbyes)]
        return ev.Goodbye(
            how=next((g.how for g in said if g.how != "left"), "left"),
            version=min(g.version for g in said),
            trains_since=max(g.trains_since for g in said),
            planned=all(g.planned for g in said) and not self.deserted,
            finished=any(g.finished for g in said) if self.deserted else all(g.finished for g in said),
        )
