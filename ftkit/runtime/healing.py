"""Bring the members that are behind to the state of the quorum, at a step boundary.

Sources serve their live tensors while they wait here; a member that heals receives in place, and serves what
it has to the others that heal, from tensors that stay as they are until all have met. `ftkit.core.heal_plan`
decides who serves and who fetches, the transport moves the bytes, and this says when all may go on.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from ftkit.config import Settings
from ftkit.core.drift import digest_of
from ftkit.core.heal_plan import Plan
from ftkit.core.model import FRESH, Record, Version
from ftkit.core.rank import Rank
from ftkit.errors import ConfigError, GroupError, HealError, JobMismatch
from ftkit.runtime.connections import Connections, first_line
from ftkit.runtime.state import Save, StateRegistry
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
from transport.state.tree import flatten

logger = logging.getLogger(__name__)


class Healer:
    """One rank's part in the healing of a quorum."""

    def __init__(
        self,
        transport: Transport,
        state: StateRegistry,
        connections: Connections,
        settings: Settings,
    ) -> None:
        self._transport = transport
        self._state = state
        self._connections = connections
        self._group_rank = settings.group_rank
        self._timeout_s = settings.heal_timeout
        """For the whole of a heal: for those who heal, and for those who serve."""
        self._lock = threading.Lock()
        self._name = ""
        """What is being moved."""
        self._others_failed = False
        """Whether somebody could not receive the state, as when a script changes it beside local training."""
        self.settle: Callable[[Version], bool] = lambda version: False
        """Reach a version without receiving it, if all that it takes is here; say whether that was so."""
        self._over = 0
        """The newest quorum that is known to be over."""
        self._lends = threading.Lock()
        self._lends_in = 0
        """The quorum in which others wait for what `lend` copies; 0: none."""

    def check_transport(self) -> None:
        """Refuse to send the live state over the gradients' process group where that is NCCL's."""
        data = self._connections.data
        if isinstance(self._transport, DistributedTransport) and not data.takes_host_tensors:
            raise ConfigError(
                f"transport=pg: the live state cannot travel over {type(data).__name__}; use transport=http"
            )

    @property
    def forms_meanwhile(self) -> bool:
        """Whether the gradients' group forms during a heal: the state travels over it, or it takes NCCL long.

        gloo's would take processors from the heal, for which all wait; later it forms while they compute.
        That is for planned quorums: in the others it has begun to form before anybody knows of a heal.
        """
        return (
            isinstance(self._transport, DistributedTransport) or not self._connections.data.takes_host_tensors
        )

    def digest(self) -> int:
        """Return one number for what this rank holds of the state that all replicas share.

        Where the groups divide it in different ways, it is one for the group; all ranks of all groups ask.
        """
        shares = self._connections.shares
        return self._state.digest() if shares is None else self._connections.add_up(self._state.total(shares))

    def compare(self, rank: Rank) -> list[int]:
        """Tell the members which bits this group holds; return what all have told, for `Rank.compared`."""
        numbers = self._exchange_digests(rank)
        if len(set(numbers[::2]) - {0}) > 1 and self._connections.shares is None:
            highest = partial(self._connections.votes.highest, timeout_s=self._timeout_s)
            self._state.examine(highest, is_up_to_date=rank.is_up_to_date)
            numbers = self._exchange_digests(rank)  # the members may have exempted more parameters
        return numbers

    def differing(self) -> str:
        """List the tensors that differed in the last comparison; empty if they are not known."""
        return self._state.divergence.report()

    def _exchange_digests(self, rank: Rank) -> list[int]:
        digest = 0
        if self._connections.shares is not None:
            digest = self.digest() * rank.is_up_to_date
        elif rank.is_up_to_date:
            digest = digest_of(self._connections.gather(self.digest()))
        return self._connections.votes.highest(rank.holding(digest), timeout_s=self._timeout_s)

    def heal(self, plan: Plan, records: Mapping[str, Record], rank: Rank) -> Progress | None:
        """Serve, or receive; return what was received when all members of the quorum hold its state.

        Raises:
            HealError: the state could not be received; this member is broken until it heals again (I5).
            GroupError: another member failed to heal, or disappeared.
            JobMismatch: the state was received, and does not fit.
            ConfigError: the state cannot be sent, and nobody has trained yet.
        """
        try:
            healed, failure = self.exchange(plan, records, rank)
            if isinstance(failure, UnsupportedState) and plan.version.step == 0:
                raise ConfigError(
                    f"`state_dict` returns what cannot be sent to a newcomer: {failure}"
                ) from None
            failures = 0
            if failure is None or plan.heals:  # else the others would wait for what nobody serves
                # They must hear of a failure, and a source must not train on while its tensors are read.
                votes, told = self._connections.votes, [int(failure is not None)]
                (failures,) = votes.highest(told, timeout_s=self._timeout_s)
        finally:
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
        return healed

    def exchange(
        self, plan: Plan, records: Mapping[str, Record], rank: Rank
    ) -> tuple[Progress | None, Exception | None]:
        """Begin to serve, or receive; return what was received, and why that failed if it has."""
        name = f"{plan.quorum_id}.{plan.version}"
        received: tuple[object, Progress] | None = None
        failure: Exception | None = None
        is_rebuild = 0
        try:
            if plan.heals and self.settle(plan.version):
                rank.end_heal()
                return None, None
            state = self._state.save()  # before all that may fail on one rank of the group only (H5)
            if plan.version.step == 0:
                flatten(state)  # so that all find out what cannot be sent, and not only who sends
            self._begin(plan.quorum_id, name)
            self._use_group(plan.quorum_id)
            if plan.heals:
                received = self._receive(name, state, plan, records, rank)
                is_rebuild = int(self._state.is_rebuild(received[0]))
            else:
                changes = self._others_failed and self._state.beside_training and self.can_lend
                self._transport.publish(name, state, **({"snapshot": True} if changes else {}))
        except Exception as error:
            failure = error
        if plan.heals and not self._state.beside_training:
            failed, is_rebuild = self._connections.agree([int(failure is not None), is_rebuild])
            if failed and failure is None:
                return None, GroupError("another rank of the group has not received its state")
        if received is None:
            return None, failure
        try:
            self._state.load(received[0], is_rebuild=bool(is_rebuild))
        except Exception as error:
            return None, error
        rank.end_heal()
        return received[1], None

    @staticmethod
    def is_own_fault(error: Exception) -> bool:
        """Say whether trying again with other peers would not help: a state that does not fit, a callback."""
        cause = error.__cause__
        peers = (SourceError, TransportAborted, TransportTimeout, GroupError)
        return isinstance(error, HealError) and cause is not None and not isinstance(cause, peers)

    def _begin(self, quorum_id: int, name: str) -> None:
        """Let `abort` know what is about to be moved; raises TransportAborted if it was called before."""
        with self._lock:
            self._name = name
            if self._over >= quorum_id:
                raise TransportAborted(f"quorum {quorum_id} is over")

    def end(self) -> None:
        """Serve no longer."""
        with self._lock:
            self._name = ""
        if isinstance(self._transport, HTTPTransport):
            self._transport.withdraw(keep=False)  # all have healed, or will do so in another quorum
        else:
            self._transport.withdraw()
        if isinstance(self._transport, DistributedTransport):
            self._transport.configure(None)

    def abort(self, quorum_id: int) -> None:
        """End the fetch of a quorum that is over, in flight or about to begin; any thread."""
        with self._lock:
            self._over = max(self._over, quorum_id)
            name = self._name
        if name:
            self._transport.abort(name)

    # -- what a script keeps beside that state, in local training ----------------------------------------

    @contextmanager
    def lending(self, quorum_id: int) -> Iterator[None]:
        """Let `lend` serve a copy, for as long as the body takes."""
        self._lends_in = quorum_id
        try:
            yield
        finally:
            with self._lends:
                self._lends_in = 0
                self._transport.withdraw()

    def lend(self, quorum_id: int, save: Save) -> None:
        """Copy what `save` returns for those who `borrow` it, on the training thread; an error is theirs."""
        assert isinstance(self._transport, HTTPTransport), "else nobody lends"
        with self._lends:
            if self._lends_in != quorum_id:  # they do not wait any more
                return
            try:
                self._transport.publish(f"{quorum_id}.inner", {"state": save()}, snapshot=True)
            except Exception as error:
                logger.warning("a newcomer begins without what `state_dict` returns here: %r", error)
                with suppress(TransportError):  # this process may be about to end
                    self._transport.publish(f"{quorum_id}.inner", {}, snapshot=True)

    def borrow(self, quorum_id: int, source: Record, *, limit_s: float) -> dict[str, object]:
        """Return what a member `lend`s in this quorum, under "state"; nothing if that has failed there."""
        name = f"{quorum_id}.inner"
        self._begin(quorum_id, name)
        try:
            address = source.transports[self._group_rank]
            found = self._transport.fetch([address], name, None, deadline_s=limit_s)
        finally:
            self.end()
        assert isinstance(found, dict), "as published"
        return found

    @property
    def can_lend(self) -> bool:
        """Whether the transport can serve a copy."""
        return isinstance(self._transport, HTTPTransport)

    def _use_group(self, quorum_id: int) -> None:
        """Let the bytes travel over the quorum's process group, if the transport can do that.

        They are not verified there: votes compare what is healed. In local training none does, and a script
        may change what is sent.
        """
        if not isinstance(self._transport, DistributedTransport) or self._state.beside_training:
            return
        try:
            data = self._connections.formed()
            rank, size = data.rank, data.size
        except GroupError as error:  # another quorum will follow, and need not heal again
            logger.warning("the live state travels over HTTP alone: %s", first_line(error))
            return
        group = Group(
            data,
            f"quorum {quorum_id}",
            rank=rank,
            size=size,
            abort=lambda: data.abort("a heal over it was given up"),
            timeout_s=data.timeout_s,
        )
        self._transport.configure(group)

    def _receive(
        self, name: str, into: dict[str, object], plan: Plan, records: Mapping[str, Record], rank: Rank
    ) -> tuple[object, Progress]:
        """Fetch the state into the live one where that is possible; return what is to be loaded."""
        own = records[rank.replica_id].cut
        sources = _largest_alike(plan.sources, records, own)
        healing = [records[r].transports[self._group_rank] for r in plan.healing if records[r].cut == own]
        told: deque[Progress] = deque(maxlen=1)
        fresh, transport = rank.version == FRESH, self._transport
        rank.begin_heal()
        if records[sources[0]].cut == own:
            fetch = partial(
                transport.fetch,
                [records[r].transports[self._group_rank] for r in sources],
                name,
                deadline_s=self._timeout_s,
                progress=told.append,
                joiners=healing if len(healing) > 1 else (),
            )
            try:
                # What a heal that failed has brought is here, and in local training what is not trained.
                state = fetch(into, reuse=not fresh or self._state.beside_training)
            except StateMismatch as error:
                logger.info("receiving into new tensors, which `load_state_dict` may take: %s", error)
                state = fetch(None)
        elif isinstance(transport, HTTPTransport):
            shards = list(zip(*(records[r].transports for r in sources), strict=True))
            state = transport.fetch_shards(
                shards, name, into, deadline_s=self._timeout_s, progress=told.append
            )
        else:
            raise ConfigError("this transport cannot receive the state of a group that divides it otherwise")
        return state, told[0]


def _largest_alike(sources: Sequence[str], records: Mapping[str, Record], own: str) -> list[str]:
    """Return those sources that divide the state as this group does, else the most that do it alike."""
    by_cut: dict[str, list[str]] = {}
    for replica_id in sources:
        by_cut.setdefault(records[replica_id].cut, []).append(replica_id)
    return by_cut.get(own) or max(by_cut.values(), key=len)
