"""What a round of DiLoCo consists of: all of it happens on the round thread, beside training.

The training thread gives a weight with the snapshot, merges afterwards, and reads the global parameters; a
lock keeps it from reading them while they change.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import xxhash

from ftkit.core.model import Version
from ftkit.data.dealer import Dealer, Dealt
from ftkit.data.held import Report
from ftkit.errors import FtkitError
from ftkit.groups.quantized import Codec
from ftkit.local.fragments import Schedule
from ftkit.local.outer import GlobalParameters
from ftkit.runtime.peers import Peers


@dataclass(frozen=True, slots=True)
class Place:
    """Where the last round has led: what the training thread goes by, alike on all ranks of a group."""

    number: int
    """Rounds that have been committed."""
    version: Version
    """The name of the global parameters: the quorum in which they were agreed on, and `number`."""
    members: tuple[str, ...]
    """Who took part, in the order of their ranks; empty when this member has received the result."""
    inner_steps: int
    """Inner steps that the schedule has counted until then."""
    scheduled: bool
    """Whether the last one was of the schedule, for some member at least."""
    asked_for: bool
    """Whether all members had asked for it (`sync`)."""
    sound: bool
    """Whether this member's parameters were finite."""
    dealt: Dealt


class FragmentRound:
    """The averaging of one fragment after the other; see `ftkit.local.round_thread.Round`."""

    def __init__(
        self,
        values: GlobalParameters,
        schedule: Schedule,
        dealer: Dealer,
        *,
        bucket: int,
        codec: Codec | None,
    ) -> None:
        """`bucket` elements travel at a time."""
        self._global = values
        self._schedule = schedule
        self._dealer = dealer
        self._bucket = bucket
        self._codec = codec
        self.since = 0
        """Inner steps since the last round that was merged; counted by the training thread."""
        self.merged = 0
        """Rounds that are in the model; counted by the training thread, too."""
        self.number = 0
        """Rounds that have been committed; the same on all members, and L5: it names the next fragment."""
        self.inner_steps = 0
        """Inner steps that the schedule has counted until then."""
        self.schedules: dict[str, Any] = {}
        """How the schedules of learning rates were at an earlier one; kept by the training thread."""
        self.weight = 0
        """What this member's snapshot weighs: the work that is in it."""
        self.scheduled = False
        """Whether the round is one of the schedule, for some member at least."""
        self.asked_for = False
        """Whether all members have asked for it (`sync`)."""
        self.stream: list[int] = [0, 0]
        """What this member read when the round was asked for, in numbers; see `Dealer.words`."""
        self.sound = True
        """Whether this member's parameters are finite."""
        self._deals = False
        self._total = 0.0
        self._members: tuple[str, ...] = ()
        self._reports: dict[str, Report] = {}
        self._digest = 0
        """Of what the last round has changed; equal on all members (L3)."""
        self._differed = False
        self._lock = threading.Lock()
        self._open = False
        """Whether the state may be read, or written, by the transport."""

    @property
    def fragment(self) -> int:
        """The fragment of the next round."""
        return self._schedule.fragment(self.number)

    def place(self, version: Version) -> Place:
        """Return where the last round, or the last heal, has led."""
        flags = self.scheduled, self.asked_for, self.sound
        return Place(self.number, version, self._members, self.inner_steps, *flags, self._dealer.dealt)

    def ahead(self) -> int:
        """Return this member's inner steps since the last round: none while it has yet to merge that."""
        return 0 if self.scheduled and self.merged < self.number else self.since

    def asks(self) -> bool:
        """Say whether this member wants a round at once: samples are dealt in rounds."""
        return self._dealer.asks()

    # -- the round -----------------------------------------------------------------------------------

    def copy(self) -> None:
        """Copy the snapshot."""
        self._global.take(self.fragment)

    def prepare(self, peers: Peers) -> None:
        """Turn the snapshot into what this member has learnt."""
        broken = not self._global.subtract(self.fragment)
        self.sound = not peers.in_group([broken])[0]

    def meet(self, peers: Peers) -> None:
        """Wait until all members have come to the round; they must agree on what came of the last one."""
        mine = self._digest
        words = [
            self.scheduled,
            not self.asked_for,
            mine if peers.members()[0] == peers.name else -1,
            *self.stream,
        ]
        scheduled, not_all, theirs, *stream = peers.agree(words, wait_long=True)
        self.scheduled, self.asked_for = bool(scheduled), not not_all
        self._deals = self._dealer.agree(stream)
        if not peers.in_group([theirs != mine])[0]:
            self._differed = False
            return
        if self._differed:
            raise FtkitError(
                "the global parameters of this member differ from those of the others, again after it has "
                "received theirs: its memory or its processor may be broken"
            )
        self._differed = True
        peers.heal("the global parameters of this member differ from those of the others")

    def reduce(self, peers: Peers) -> None:
        """Sum over the members what each has learnt."""
        weight = self.weight if self.sound else 0
        self._total, self._members = peers.total(weight), peers.members()
        if self._deals:
            self._reports = self._exchange(peers, self._dealer.report())
        if self._total:  # else nobody has learnt anything since the last round
            self._sum(peers, weight * len(self._members) / self._total)

    def _sum(self, peers: Peers, share: float) -> None:
        """Sum what the members contribute, bucket by bucket."""
        mean, own = self._global.contribute(self.fragment, share)
        if self._codec is None or len(self._members) == 1:
            peers.reduce(torch.split(mean, self._bucket))
            return
        trained = len(self._global.trained(self.fragment))
        if trained < len(mean):  # buffers are few, and may be so large that parameters beside them are lost
            peers.reduce([mean[trained:]])
        parts = torch.split(mean[:trained], self._bucket)
        if share == 0.0:
            peers.reduce(parts, self._codec)
        else:
            sent = torch.empty_like(own[:trained])  # apart: if this fails, the same is sent again
            peers.reduce(parts, self._codec, torch.split(sent, self._bucket))
            torch.div(sent, share, out=own[:trained])

    def _exchange(self, peers: Peers, report: Report) -> dict[str, Report]:
        """Tell all members what has become of this one's samples, and hear the same of theirs."""
        numbers = torch.zeros(len(self._members), len(report), dtype=torch.int64)
        numbers[self._members.index(peers.name)] = torch.tensor(report)
        peers.reduce([numbers])
        return {name: Report(*row) for name, row in zip(self._members, numbers.tolist(), strict=True)}

    def apply(self, *, unchanged: bool) -> None:
        """Step the global parameters by the sum, and prepare the merge."""
        p = self.fragment
        with self._lock:
            if self._total:
                sent = self.sound and self.weight > 0
                whole = unchanged and (self._codec is None or len(self._members) == 1)
                self._global.step(p, len(self._members), sent=sent, unchanged=whole)
            else:
                self._global.skip(p)
            if self.scheduled:
                self.inner_steps += self._schedule.interval(self.number)
            if self._deals:
                self._dealer.next(self._reports)
            self.number += 1

    def reckon(self) -> None:
        """Digest what the last round has changed, for the next one to compare."""
        values = self._global.values[self._schedule.fragment(self.number - 1)]
        self._digest = xxhash.xxh3_64_intdigest(values.numpy().data) >> 1

    # -- the state that members share ------------------------------------------------------------------

    def save(self) -> object:
        """Return the live state, for others or to be received in place; `joined` says that this is over."""
        if not self._open:
            self._lock.acquire()
            self._open = True
        return self._state()

    def joined(self) -> None:
        """The manager has joined a quorum, or failed to: the state is not read or written any more."""
        if self._open:
            self._open = False
            self._lock.release()

    def load(self, state: object) -> None:
        """Take over the state of the others."""
        if not isinstance(state, dict) or "outer" not in state:
            raise FtkitError("the state received for local training is none: do all replicas train locally?")
        self._global.load_state_dict(state["outer"])
        self._members = ()
        self.number, self.inner_steps = int(state["number"]), int(state["inner_steps"])
        self._digest, self.schedules = int(state["digest"]), state.get("schedules", {})
        self._dealer.load(state["data"])

    def _state(self) -> dict[str, object]:
        return {
            "outer": self._global.state_dict(),
            "number": self.number,
            "inner_steps": self.inner_steps,
            "digest": self._digest,
            "schedules": self.schedules,
            "data": self._dealer.save(),
        }

    @contextmanager
    def still(self) -> Iterator[dict[str, Any]]:
        """Let the training thread read the state while it does not change."""
        with self._lock, torch.no_grad():
            yield self._state()
