"""Merge the messages of a replica group's ranks into single events for the protocol state machine.

The group requests a quorum when all of its ranks do, and leaves when all of them leave. A failure or death of
one rank applies to the whole group. This module uses no sockets and no clock.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection

import msgspec

from ftkit.config.release import describe_mix
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.experiment import state_tuning
from ftkit.core.model import Record
from ftkit.keeper import messages as msg


class ReplicaGroup:
    """The ranks of one replica group: which ranks have connected, and the latest messages from each."""

    def __init__(self, size: int, replica_id: str, incarnation: str) -> None:
        self.size = size
        self._replica_id = replica_id
        self._incarnation = incarnation
        self.hellos: dict[int, msg.Hello] = {}
        self.goodbyes: dict[int, ev.Goodbye] = {}
        self.deserted = False
        """Whether one rank has left unexpectedly, so that the remaining ranks can no longer commit a step."""
        self._wants: dict[int, ev.Want] = {}
        self._entered: dict[int, ev.Entered] = {}
        self._urgent: list[ev.Event] = []
        """The `Failed` and `Leaving` messages that the next call of `take_events` will return.

        One rank's message is enough for these events, so they do not wait for the other ranks.
        """
        self._merged: list[ev.Event] = []
        """The events that all ranks agreed on at the last call of `take_events`.

        The next call compares against this list, so that it does not return the same event again.
        """

    def joined(self, hello: msg.Hello) -> str | None:
        """Add a rank that has connected. Return an error message if the rank is invalid or a duplicate."""
        if not 0 <= hello.rank < self.size:
            return f"rank {hello.rank} is outside the valid range, because group_world_size is {self.size}"
        if hello.rank in self.hellos:
            return f"rank {hello.rank} is already connected to the keeper (pid {self.hellos[hello.rank].pid})"
        other = next(iter(self.hellos.values()), hello)
        if other.release != hello.release:
            return describe_mix(f"rank {hello.rank}", hello.release, f"rank {other.rank}", other.release)
        self.hellos[hello.rank] = hello
        return None

    def moved(self, rank: int, moved: msg.Moved) -> None:
        """Replace the addresses of a rank."""
        self.hellos[rank] = msgspec.structs.replace(self.hellos[rank], **msgspec.structs.asdict(moved))

    @property
    def complete(self) -> bool:
        """Whether all ranks have sent `Hello`."""
        return len(self.hellos) == self.size

    def missing(self) -> list[int]:
        """Return the ranks that have not sent `Hello`."""
        return [r for r in range(self.size) if r not in self.hellos]

    def sharding(self) -> str:
        """Return a hash of how the model is sharded over this group's ranks.

        The result is "" if all replica groups must shard the model in the same way.
        """
        parts = [self.hellos[rank].sharding for rank in range(self.size)]
        return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:32] if all(parts) else ""

    def ready(self) -> ev.Ready:
        """Return the event that introduces this group to the state machine.

        The event holds the group's name, addresses and model fingerprint. Call this method only after all
        ranks have connected.
        """
        first = self.hellos[0]
        record = Record(
            replica_id=self._replica_id,
            incarnation=self._incarnation,
            host=first.host,
            pid=first.pid,
            rendezvous=first.rendezvous,
            transports=tuple(self.hellos[r].transport for r in range(self.size)),
            fingerprint=first.fingerprint,
            sharding=self.sharding(),
            user_data=first.user_data,
            training=first.run.training,
            command=state_tuning(first.experiment),
            protocol=first.protocol,
        )
        offered = [h.running for h in self.hellos.values() if h.running is not None]
        running = max(offered, key=lambda quorum: quorum.id, default=None)
        return ev.Ready(record=record, running=running, run=first.run, experiment=first.experiment)

    def hear(self, rank: int, message: ev.Want | ev.Entered | ev.Failed | ev.Leaving) -> None:
        """Record a rank's message. `take_events` returns the resulting events for the group."""
        if isinstance(message, ev.Want):
            self._wants[rank] = message
        elif isinstance(message, ev.Entered):
            self._entered[rank] = message
        else:
            self._urgent.append(message)

    def take_events(self, amend: Callable[[ev.Want], ev.Want | None] = lambda want: want) -> list[ev.Event]:
        """Return the group's new events since the last call, or [] until all ranks have connected.

        `amend` may change the group's request for a quorum, or return None to hold it back.
        """
        if not self.complete:
            return []
        urgent = self._urgent
        self._urgent = []
        want = self._merged_want()
        before = self._merged
        merged = (self._merged_entered(), want and amend(want))
        self._merged = [event for event in merged if event is not None]
        return [*urgent, *(event for event in self._merged if event not in before)]

    def _merged_entered(self) -> ev.Entered | None:
        """Return an event that names the quorum that all ranks have entered.

        The result is None if the ranks are not all in the same quorum. Once every rank has committed a step
        in that quorum, the event also holds the last step that all ranks have committed.
        """
        said = list(self._entered.values())
        if len(said) < self.size or len({e.quorum_id for e in said}) > 1:
            return None
        versions = [e.version for e in said if e.version is not None]
        if len(versions) == self.size:
            return ev.Entered(said[0].quorum_id, min(versions))
        healed_to = {e.healed_to for e in said}
        return ev.Entered(said[0].quorum_id, healed_to=healed_to.pop() if len(healed_to) == 1 else None)

    def _merged_want(self) -> ev.Want | None:
        """Return the group's request for the next quorum, or None until all ranks have requested one."""
        wants = [self._wants[r] for r in sorted(self._wants)]
        if len(wants) < self.size:
            return None
        since = [w.trains_since for w in wants]
        return ev.Want(
            version=min(w.version for w in wants),
            failed=next((w.failed for w in wants if w.failed), ""),
            waited=any(w.waited for w in wants),
            left=max(w.left for w in wants),
            shrink_only=any(w.shrink_only for w in wants),
            salvages=all(w.salvages for w in wants),
            few_will_do=all(w.few_will_do for w in wants),
            planned_replicas=max(w.planned_replicas for w in wants),
            needs_all=any(w.needs_all for w in wants),
            defers=all(w.defers for w in wants),
            resumed=any(w.resumed for w in wants),
            unreached=tuple(sorted({name for w in wants for name in w.unreached})),
            trains_since=None if None in since else max(step or 0 for step in since),
            offered=min((w.offered for w in wants if w.offered is not None), default=None),
        )

    @property
    def asks(self) -> bool:
        """Whether any rank is waiting for a quorum."""
        return bool(self._wants)

    @property
    def all_ask(self) -> bool:
        """Whether all ranks are waiting for a quorum."""
        return len(self._wants) == self.size

    def offered(self) -> None:
        """Record that the ranks have been told about a new quorum.

        If every rank had asked for a quorum, those requests are now answered and are deleted. Otherwise they
        are kept.
        """
        if self.all_ask:
            self._wants.clear()

    def hosts(self, ranks: Collection[int] = ()) -> list[str]:
        """Return the different hosts of some ranks, or of all. A rank that has not connected counts as ""."""
        return sorted({self.hellos[r].host if r in self.hellos else "" for r in ranks or range(self.size)})

    def locate(self, kind: Kind, suspects: Collection[int] = ()) -> Failure:
        """Describe the failure of one of `suspects`, or of any rank. Name a rank or host only if certain."""
        ranks = list(suspects or range(self.size))
        hosts = self.hosts(suspects)
        return Failure(kind, hosts[0] if len(hosts) == 1 else "", ranks[0] if len(ranks) == 1 else None)

    def leave(self, rank: int, goodbye: ev.Goodbye) -> None:
        """Record a rank's exit, and add the host to its failure."""
        said = goodbye.failure
        located = self.locate(said.kind, () if said.rank is None else [rank])
        failure = msgspec.structs.replace(located, error=said.error)
        self.goodbyes[rank] = msgspec.structs.replace(goodbye, failure=failure)

    def origin(self, *deaths: ev.Died) -> ev.Died | ev.Goodbye:
        """Return the exit that explains the group's end: the first failure that no other one has caused."""
        exits: list[ev.Died | ev.Goodbye] = [*self.goodbyes.values(), *deaths]
        return min(exits, key=lambda one: (one.failure.kind is Kind.LEFT, one.failure.kind is Kind.OUTSIDE))

    def goodbye(self) -> ev.Goodbye | None:
        """Return one `Goodbye` message for the whole group, or None if the group has not left yet.

        Normally the group has left when all its ranks have. If a rank left unexpectedly (`deserted`), the
        other ranks are not waited for.
        """
        if not self.goodbyes or (len(self.goodbyes) < self.size and not self.deserted):
            return None
        said = [self.goodbyes[r] for r in sorted(self.goodbyes)]
        return ev.Goodbye(
            how=self.origin().how,
            failure=self.origin().failure,
            version=min(g.version for g in said),
            trains_since=max(g.trains_since for g in said),
            reached_end=any(g.reached_end for g in said),
            planned=all(g.planned for g in said) and not self.deserted,
            finished=any(g.finished for g in said) if self.deserted else all(g.finished for g in said),
        )
