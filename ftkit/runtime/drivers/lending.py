"""Send the script's own state, such as its inner optimizer, to the replicas that heal in local training.

A heal carries only the global parameters, because the script's callbacks must run on the training thread
(invariant L6). A replica that has trained, the *lender*, then publishes a copy of the script's state at the
end of an inner step. A replica that has not received that copy never contributes to a round (I5).
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn, Protocol

import torch

from ftkit.config.scrub import scrub
from ftkit.core.heal_routes import lenders
from ftkit.core.model import Record, Version
from ftkit.core.rank import Phase
from ftkit.errors import GroupError, HealError, JobMismatch
from ftkit.runtime.drivers.peers import Peers
from ftkit.runtime.feature import Feature
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.state.tree import deep_copy, map_tensors
from transport import HTTPTransport, StateMismatch, TransportError
from transport.state.match import Examples

logger = logging.getLogger(__name__)

Ask = Callable[[Callable[[], None]], None]
"""Makes the training thread call a function at the end of an inner step."""

_BUSY = 1
_READY = 2
"""How a replica that has trained offers its state. A busy one has ignored the last request for it."""


class Lendable(Protocol):
    """The script's state. Only the training thread calls these methods."""

    sharded: list[torch.Tensor]
    """One DTensor of each sharding that the state is known to have. Any thread may read this list."""

    def lend(self) -> dict[str, object]:
        """Return the state, and the place in the loop at which it was taken."""

    def examples(self) -> Examples:
        """Return the tensors that show a transport how to create a peer's."""

    def receive(self, lent: dict[str, Any]) -> None:
        """Take a peer's result of `lend`."""


class Lending(Feature):
    """The round thread's part in that transfer. All ranks of all replicas call `run` in each new quorum."""

    def __init__(
        self, peers: Peers, ask: Ask, apply_round: Callable[[], bool], on_healed: Callable[[], None]
    ) -> None:
        """`on_healed` runs when this rank has received the global parameters, and so lacks the state.

        `apply_round` is the argument of `Peers.settle`.
        """
        self._peers = peers
        self._step = step = peers.step
        self._ask = ask
        self._healer = step.quorums.healer
        self._apply_round = apply_round
        self._on_healed = on_healed
        self._timeout_s = step.quorums.settings.timeout
        self._is_busy = False
        self._lends = threading.Lock()
        self._lends_in = 0
        """The id of the quorum in which replicas are waiting for the script's state, or 0."""
        step.quorums.features.add(self)

    def catch_up(self, version: Version) -> bool:
        """Apply the result of a round that the peers have committed."""
        return self._peers.settle(version, self._apply_round)

    @contextmanager
    def during(self, phase: Phase, *, in_step: bool) -> Iterator[None]:
        """Notice that a heal has replaced the global parameters."""
        try:
            yield
        finally:
            if phase is Phase.HEALING and self._healer.has_loaded:
                self._on_healed()

    def run(self, script: Lendable, *, lacks: bool, has_stepped: bool, is_new: bool) -> None:
        """Receive the script's state if this replica `lacks` it, or else send it to the replicas that do.

        Nothing is sent before the job's first inner step. `is_new` means that the training thread is still
        waiting for its first quorum.

        Raises:
            GroupError: the transfer must be repeated in another quorum.
            HealError: the state cannot be sent or received, and a retry would fail too.
            JobMismatch: the peers have registered no state.
        """
        peers = self._peers
        quorum = self._step.quorums.quorum
        assert quorum is not None, "a quorum has been joined"
        names = peers.members()
        has_rounds = peers.version.step > 0
        lends = peers.inner is not None and not lacks and (has_stepped or has_rounds)
        own = lends * (_BUSY if peers.in_group([self._is_busy])[0] else _READY), lacks
        flags = peers.agree([flag * (name == peers.name) for name in names for flag in own])
        offers = flags[::2]
        best = [name for name, offer in zip(names, offers, strict=True) if offer == max(offers) > 0]
        chosen = lenders(best, [name for name, flag in zip(names, flags[1::2], strict=True) if flag])
        if lacks and has_rounds and not chosen:
            if not all(flags[1::2]):
                self._give_up(JobMismatch("this replica has registered a `state`, but its peers have not"))
            self._retry("no member of the quorum has the script's state")
        if not chosen:
            return
        self._lends_in = quorum.id
        try:
            if peers.name in chosen.values():
                self._lend(quorum.id, script)
            elif lacks:
                self._borrow(quorum.id, chosen[peers.name], script, is_new=is_new)
            peers.agree([0], wait_long=True)  # The copy stays published until all have received it.
        finally:
            with self._lends:
                self._lends_in = 0
                self._healer.transport.withdraw()

    def _lend(self, quorum_id: int, script: Lendable) -> None:
        """Ask for the copy. If the inner step does not end, let the next quorum choose another lender."""

        def lend() -> None:
            self._is_busy = False
            self._peers.wake()
            self._publish(quorum_id, script)

        self._is_busy = True
        self._ask(lend)
        with self._peers.awaiting():
            self._peers.wait(lambda: not self._is_busy or self._peers.is_over(), self._timeout_s)
        if self._is_busy:
            why = f"has not finished an inner step within {self._timeout_s:g} s to send the script's state"
            self._step.abort(0, f"{self._peers.name} {why}")

    def _publish(self, quorum_id: int, script: Lendable) -> None:
        """Publish a copy on the training thread. An error is published instead, and ends only the joiners."""
        name = _name(quorum_id)
        transport = self._healer.transport
        try:
            # It may run collectives, so all ranks call it even if the quorum has ended (H5).
            state = script.lend()
            with self._lends:
                if self._lends_in != quorum_id:  # The borrowers are no longer waiting.
                    return
                if isinstance(transport, HTTPTransport):
                    transport.publish(name, state, snapshot=True)
                else:
                    transport.publish(name, deep_copy(map_tensors(state, torch.Tensor.detach)))
        except Exception as error:
            logger.warning("could not send the script's `state_dict`, so a replica cannot join: %r", error)
            with self._lends, suppress(TransportError):  # This process may be about to exit.
                if self._lends_in == quorum_id:
                    transport.publish(name, {"error": scrub(repr(error))})

    def _download(self, quorum_id: int, source: Record, into: object) -> dict[str, Any]:
        """Download what `source` has published, unless the group's first rank does so for all ranks."""
        healer = self._healer
        name = _name(quorum_id)
        settings = self._step.quorums.settings
        found: Any = {"state": None}
        try:
            healer.begin(quorum_id, name)
            if healer.downloads:
                address = source.transports[settings.group_rank]
                found = healer.transport.fetch([address], name, into, deadline_s=settings.heal_timeout)
        finally:
            healer.end()
        return dict(found)

    def _borrow(self, quorum_id: int, lender: str, script: Lendable, *, is_new: bool) -> None:
        peers = self._peers
        # A script that is training may be busy, and its tensors must not be overwritten.
        examples = self._ask_for_examples(script) if is_new else Examples(script.sharded)
        into = examples if isinstance(self._healer.transport, HTTPTransport) else examples.state
        source = self._step.quorums.offers[quorum_id].records[lender]
        lent: Any = {}
        why = "another rank of this replica has not received it"
        is_final = False
        try:
            with peers.awaiting():
                lent = self._download(quorum_id, source, into)
            if "error" in lent:
                why = f"its `state_dict` has failed with {lent['error']}"
                is_final = True
        except TransportError as error:
            why, is_final = first_line(error), isinstance(error, StateMismatch)
        has_failed, must_exit = peers.in_group(["state" not in lent, is_final], comes_late=True)
        why = f"{peers.name} could not receive the script's state from {lender}: {why}"
        if must_exit:
            self._give_up(HealError(why))
        if has_failed:
            self._retry(why)
        if self._healer.receives_once:
            lent = self._healer.pass_on(0, lent, into=into)
        self._ask(lambda: script.receive(lent))

    def _ask_for_examples(self, script: Lendable) -> Examples:
        found: list[Examples] = []

        def collect() -> None:
            found.append(script.examples())
            self._peers.wake()

        self._ask(collect)
        with self._peers.awaiting():
            self._peers.wait(lambda: found or self._peers.is_over(), self._timeout_s)
        if self._peers.in_group([not found], comes_late=True)[0]:
            self._retry(f"the script of {self._peers.name} was not ready to receive a state")
        return found[0]

    def _retry(self, why: str) -> NoReturn:
        """End the quorum, and count this replica's state as incomplete, so that it heals again."""
        logger.warning("%s; this replica waits for the next quorum", why)
        self._step.rank.begin_heal()
        self._step.abort(0, why)
        raise GroupError(why)

    def _give_up(self, error: HealError | JobMismatch) -> NoReturn:
        self._step.rank.begin_heal()
        self._step.abort(0, str(error))
        raise error


def _name(quorum_id: int) -> str:
    return f"{quorum_id}.inner"
