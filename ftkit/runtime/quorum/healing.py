"""Transfer the quorum's newest state to the members that are behind, at a step boundary.

This transfer is called a heal. The members with the newest state are the sources. They pause training and
serve their live tensors. A member that is behind receives the state in place. It also serves the received
data to other members that are behind. The tensors do not change until all members have finished.

`ftkit.core.heal_plan` decides who serves and who fetches, and `ftkit.core.heal_routes` pairs them. The
transport moves the bytes. This module decides when all members may continue. The optimizer's large tensors
may follow during the next step (`joining/stream.py`).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import torch

from ftkit.config import Settings
from ftkit.core.heal_plan import Plan
from ftkit.core.heal_routes import Route, forwarders, routes_of
from ftkit.core.model import Record
from ftkit.core.rank import Rank
from ftkit.errors import ConfigError, GroupError, HealError, JobMismatch, StepFailed
from ftkit.groups.nccl import ProcessGroupNCCL
from ftkit.runtime.feature import Feature, SharedVote
from ftkit.runtime.quorum.connections import Connections, first_line
from ftkit.runtime.quorum.transfer_report import TransferReport
from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.garbage import rare_collections
from ftkit.runtime.state.live import LiveState
from ftkit.runtime.state.own import copy_between_ranks
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.tree import memory_of, tensors_in
from transport import (
    DistributedTransport,
    HTTPTransport,
    Progress,
    SourceError,
    StateMismatch,
    Transport,
    TransportAborted,
    TransportError,
    TransportTimeout,
    UnsupportedState,
)
from transport.pg import Group
from transport.state.match import Examples
from transport.state.tree import flatten

logger = logging.getLogger(__name__)

_IN_GROUP = "group"
"""The name under which a rank publishes its state for the other ranks of its group."""


class Healer:
    """Copies the training state from up-to-date replicas to replicas that are behind.

    For example, a restarted replica needs the current weights and optimizer state. This copy is called a
    heal. Each rank has one `Healer`, which can both send and receive.
    """

    def __init__(
        self,
        transport: Transport,
        state: StateRegistry,
        connections: Connections,
        settings: Settings,
        show_progress: Callable[[int, int], None] = lambda done, total: None,
    ) -> None:
        """`show_progress` receives the finished and the total bytes of a long transfer."""
        self._show_progress = show_progress
        self.transport = transport
        self._state = state
        self._connections = connections
        self._group_rank = settings.group_rank
        self._num_ranks = settings.group_world_size
        self._timeout_s = settings.heal_timeout
        """The time limit for a whole state transfer. It applies to both receivers and senders."""
        self._group_timeout_s = settings.heal_timeout + settings.quorum_timeout
        """How long a rank waits for the transfer of another rank of its group."""
        self.live = (
            LiveState(transport) if isinstance(transport, HTTPTransport) and not settings.alone else None
        )
        """The tensors that a joiner may copy early, or None in local training or with another transport."""
        self._received: object = None
        """The state that the running heal has verified with checksums, and has loaded."""
        self._lock = threading.Lock()
        self._name = ""
        """The name that identifies the running state transfer to the transport, or "" if there is none."""
        self._others_failed = False
        """Whether a peer failed to receive the state.

        One possible cause is that LocalSGD or DiLoCo changed the tensors during the transfer.
        """
        self.has_loaded = False
        """Whether this rank has loaded a peer's state in the latest heal, even if that has then failed."""
        self._over = 0
        """The id of the newest quorum that was aborted.

        A transfer for that quorum, or for an older one, is refused.
        """

    def spread(self, source: int) -> None:
        """Copy the state of rank `source` to this group's other ranks. All ranks must call this method.

        An error ends the whole group, so a partly overwritten state is never used (I5).
        """
        group = self._connections.group_votes
        assert group is not None, "the replica has several ranks"
        copy_between_ranks(self._state, group.all_gather, lambda own: self.pass_on(source, own, into=own))

    def pass_on(
        self, source: int, state: object, *, into: object, progress: Callable[[Progress], None] | None = None
    ) -> object:
        """Return the `state` of this group's rank `source`, which the other ranks receive into `into`."""
        group = self._connections.group_votes
        assert group is not None, "the replica has several ranks"
        try:
            if self._group_rank == source:
                self.transport.publish(_IN_GROUP, state)
            address = group.all_gather(self.transport.address.encode())[source].decode()
            if self._group_rank != source:
                state = self._fetch([address], _IN_GROUP, into, progress)
            group.highest([0], timeout_s=self._timeout_s)
        except (GroupError, TransportError) as error:
            raise StepFailed(f"the ranks of this replica could not copy one rank's state: {error}") from error
        finally:
            self.end()
        return state

    @rare_collections()
    def heal(
        self, plan: Plan, records: Mapping[str, Record], rank: Rank, features: Iterable[Feature]
    ) -> Progress | None:
        """Send or receive the training state, and wait until all replicas have it.

        Return the download's statistics, or None if this rank has downloaded nothing.

        Raises:
            HealError: the transfer failed. A receiver must not train until a heal succeeds (invariant I5).
            GroupError: another member failed to heal, or disappeared.
            JobMismatch: the received state does not fit this replica's objects.
            ConfigError: the state cannot be sent, and no member has trained yet.
        """
        try:
            healed, failure = self.exchange(plan, records, rank, features)
            if isinstance(failure, UnsupportedState) and plan.version.step == 0:
                raise ConfigError(
                    f"`state_dict` returns a value that cannot be sent to a joining replica: {failure}"
                ) from None
            failures = 0
            # A member that has failed must not let the others wait for its state, or in `_await_downloads`.
            if failure is None or (plan.heals and not forwarders(routes_of(plan, records))):
                # The others must learn of a failure, and a source must not train while its tensors are being
                # read.
                shared = SharedVote(feature.heal_ballot() for feature in features)
                told = [int(failure is not None), *shared.numbers]
                with self._connections.script_waits():  # a failed transfer may abort NCCL at once (H8)
                    failures, *reduced = self._connections.votes.highest(told, timeout_s=self._timeout_s)
                shared.read(reduced)
        finally:
            self._received = None
            with self._connections.script_waits():
                self.end()
        if isinstance(failure, JobMismatch):
            raise failure
        if failure is not None:
            what = "heal to" if plan.heals else "serve"
            text = first_line(failure) if isinstance(failure, TransportError) else repr(failure)
            raise HealError(f"could not {what} version {plan.version}: {text}") from failure
        if failures:
            self._others_failed = True
            raise GroupError("a member of the quorum could not heal")
        if self._overlaps_forming:
            self._connections.await_forming()
        return healed

    def has_verified(self, tensors: Iterable[torch.Tensor]) -> bool:
        """Return whether checksums have covered the very memory of these tensors in the running heal."""
        verified = (memory_of(one) for one in plain_tensors(tensors_in(self._received)))
        return {memory_of(one) for one in plain_tensors(tensors)}.issubset(verified)

    def exchange(
        self, plan: Plan, records: Mapping[str, Record], rank: Rank, features: Iterable[Feature] = ()
    ) -> tuple[Progress | None, Exception | None]:
        """Do this rank's part of a state transfer.

        An up-to-date rank makes its state available for download. A rank that is behind downloads and loads
        the state. Return a pair: the download's statistics or None, and the error or None.
        """
        self.has_loaded = False
        routes = routes_of(plan, records)
        forwarding = forwarders(routes)
        depth = routes[rank.replica_id].depth if plan.heals else -1
        name = _transfer_name(plan, depth)
        served_as = _transfer_name(plan, depth + 1)
        heals = plan.heals
        report = TransferReport(f"healing to version {plan.version}", self._show_progress)
        state: object = None
        received: object = None
        failure: Exception | None = None
        is_rebuild = 0
        try:
            if heals and any(feature.catch_up(plan.version) for feature in features):
                rank.end_heal()
                if not forwarding:
                    return None, None
                heals = False  # other members may expect the state from this one
            try:
                state = self._state.save()  # before anything that may fail on only one rank (H5)
            finally:
                self._use_group(plan.quorum_id)  # the other members may need this rank to form the group
                if self._overlaps_forming:
                    self._connections.begin_forming()
            if plan.version.step == 0:
                flatten(state)  # every member, not only the source, must find what cannot be sent
            self.begin(plan.quorum_id, name)
            if not heals:
                self._serve(served_as, self._state.for_joiner(state))
            elif self.downloads:
                with report, self._connections.script_waits():
                    received = self._receive(name, state, routes[rank.replica_id], records, rank, report)
                if rank.replica_id in forwarding:
                    self._serve(served_as, received, forwards=True)
                is_rebuild = int(self._state.is_rebuild(received, state))
        except Exception as error:
            failure = error
        if heals and (self._state.is_equal_on_ranks or not self._state.beside_training):
            numbers = [int(failure is not None), is_rebuild]
            failed, is_rebuild = self._connections.agree(numbers, timeout_s=self._group_timeout_s)
            if failed and failure is None:
                return None, GroupError("another rank of the replica has not received its state")
        if failure is None and forwarding:
            self._await_downloads()
        if failure is not None or not heals:
            return None, failure
        if self._state.is_received_once:
            rank.begin_heal()
            with report, self._connections.script_waits():
                received = self.pass_on(
                    0, received, into=state, progress=None if self.downloads else report.update
                )
        if self._overlaps_forming:
            self._connections.await_forming()  # The script's callbacks may run collectives (H8).
        try:
            self._state.load(received, is_rebuild=bool(is_rebuild), own=state)
        except Exception as error:
            return None, error
        self._received = received if isinstance(self.transport, HTTPTransport) else None
        rank.end_heal(lacks_moments=self._state.objects.moments is not None)
        self.has_loaded = True
        return report.last, None

    @property
    def _overlaps_forming(self) -> bool:
        """Whether a postponed NCCL group is created during the transfer, while the script waits (H8)."""
        return self._num_ranks > 1 and not self._state.beside_training

    def _serve(self, name: str, state: object, *, forwards: bool = False) -> None:
        """Publish this rank's state or, with `forwards`, the whole state that it has just received (I5)."""
        transport = self.transport
        options = (
            {"snapshot": True}
            if self._others_failed and self._state.beside_training and isinstance(transport, HTTPTransport)
            else {}
        )
        if forwards and isinstance(transport, HTTPTransport):
            transport.forward(name, state, **options)
        else:
            transport.publish(name, state, **options)

    def _await_downloads(self) -> None:
        """Serve until all members have the state. Loading it earlier might change the forwarded tensors."""
        with self._connections.script_waits():
            try:
                self._connections.votes.highest([0], timeout_s=self._timeout_s)
            except GroupError:  # all ranks of the group still load (H5), and the next vote fails too
                self._others_failed = True
            self.end()

    @property
    def receives_once(self) -> bool:
        """Whether the group's first rank downloads for all ranks, and then calls `pass_on`."""
        return self._state.is_received_once

    @property
    def downloads(self) -> bool:
        """Whether this rank downloads from other groups. Of ranks with equal states, only the first does."""
        return self._group_rank == 0 or not self._state.is_received_once

    @staticmethod
    def is_own_fault(error: Exception) -> bool:
        """Return whether the transfer failed for a local reason, such as an error in a callback.

        A retry with other peers would then fail too.
        """
        cause = error.__cause__
        peers = (SourceError, TransportAborted, TransportTimeout, GroupError)
        return isinstance(error, HealError) and cause is not None and not isinstance(cause, peers)

    def begin(self, quorum_id: int, name: str) -> None:
        """Record the transfer's name, so that `abort` can cancel the transfer.

        Raise `TransportAborted` if the quorum `quorum_id` was already aborted.
        """
        with self._lock:
            self._name = name
            if self._over >= quorum_id:
                raise TransportAborted(f"quorum {quorum_id} is over")

    def end(self) -> None:
        """Stop offering the training state to other replicas for download."""
        with self._lock:
            self._name = ""
        if isinstance(self.transport, HTTPTransport):
            self.transport.withdraw(keep=False)  # all have healed, or will in another quorum
        else:
            self.transport.withdraw()
        if isinstance(self.transport, DistributedTransport):
            self.transport.configure(None)

    def abort(self, quorum_id: int) -> None:
        """Cancel the state download that belongs to the quorum `quorum_id`, because that quorum has ended.

        A download that has not started yet is refused later. Any thread may call this method.
        """
        with self._lock:
            self._over = max(self._over, quorum_id)
            name = self._name
        if name:
            self.transport.abort(name)

    def _use_group(self, quorum_id: int) -> None:
        """Make the transport send the state over the quorum's process group, if it can.

        Such a transfer has no checksums. Instead, the replicas compare hashes of their states afterwards.
        LocalSGD and DiLoCo never transfer state this way. They do not compare such hashes, and the script may
        change the tensors during the transfer.
        """
        if not isinstance(self.transport, DistributedTransport) or self._state.beside_training:
            return
        try:
            data = self._connections.formed()
            rank, size = data.rank, data.size
        except GroupError as error:  # another quorum will follow, and need not repeat the heal
            logger.warning(
                "the process group is unavailable, so the training state is sent over HTTP: %s",
                first_line(error),
            )
            return
        group = Group(
            data,
            f"quorum {quorum_id}",
            rank=rank,
            size=size,
            abort=lambda: data.abort("a heal over this group was aborted"),
            timeout_s=data.timeout_s,
            device=data.device if isinstance(data, ProcessGroupNCCL) else None,
        )
        self.transport.configure(group)

    def _receive(
        self,
        name: str,
        into: object,
        route: Route,
        records: Mapping[str, Record],
        rank: Rank,
        report: TransferReport,
    ) -> object:
        """Download the training state, directly into this rank's tensors if possible, and return it."""
        own = records[rank.replica_id].sharding
        sources = route.sources
        healing = [records[r].transports[self._group_rank] for r in route.siblings]
        transport = self.transport
        rank.begin_heal()
        if records[sources[0]].sharding == own:
            addresses = [records[r].transports[self._group_rank] for r in sources]
            return self._fetch(addresses, name, into, report.update, healing if len(healing) > 1 else ())
        if isinstance(transport, HTTPTransport):
            shards = list(zip(*(records[r].transports for r in sources), strict=True))
            return transport.fetch_shards(
                shards, name, into, deadline_s=self._timeout_s, progress=report.update, reuse=True
            )
        raise ConfigError(
            "this transport cannot receive the state of a replica with another sharding layout; use the "
            "default HTTP transport, or shard all replicas in the same way"
        )

    def _fetch(
        self,
        addresses: Sequence[str],
        name: str,
        into: object,
        progress: Callable[[Progress], None] | None,
        joiners: Sequence[str] = (),
    ) -> object:
        fetch = partial(
            self.transport.fetch,
            addresses,
            name,
            deadline_s=self._timeout_s,
            progress=progress,
            joiners=joiners,
        )
        try:
            return fetch(into, reuse=True)
        except StateMismatch as error:
            logger.info(
                "the peer's state does not match this replica's tensors, so it is received into new "
                "tensors and passed to `load_state_dict`: %s",
                error,
            )
            is_ours = isinstance(self.transport, HTTPTransport)
            return fetch(Examples(self._state.trained(), into) if is_ours else None)


def _transfer_name(plan: Plan, depth: int) -> str:
    """Return the name under which the members at one depth of the routes download the state."""
    return f"{plan.quorum_id}.{plan.version}" + (f".{depth}" if depth > 0 else "")
