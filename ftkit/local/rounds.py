"""The work of one DiLoCo round, which runs on a background thread concurrently with training.

Before the round, the training thread sets how much this replica counts in the average. Afterwards, it merges
the round's result into the model. A lock prevents the training thread from reading the global parameters
while a round updates them.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import xxhash

from ftkit import migrations
from ftkit.core.model import Version
from ftkit.core.rounds import Need
from ftkit.data.samples.allocator import Allocated, SampleAllocator
from ftkit.data.samples.held import HeldProgress
from ftkit.errors import FtkitError
from ftkit.groups.quantized import Codec
from ftkit.local.fragments import FragmentSchedule
from ftkit.local.outer import GlobalParameters
from ftkit.runtime.drivers.peers import Peers


@dataclass(frozen=True, slots=True)
class RoundOutcome:
    """The outcome of the last synchronization round, as the training thread sees it.

    All ranks of a replica group have the same values.
    """

    number: int
    """The number of committed rounds."""
    version: Version
    """The version of the global parameters.

    The version consists of `number` and the id of the quorum that committed the parameters.
    """
    members: tuple[str, ...]
    """The ids of the replicas that took part in the synchronization, in rank order.

    It is empty if this replica did not take part and received the result from another replica.
    """
    inner_steps: int
    """The job-wide count of optimizer steps up to this synchronization.

    The count is derived from `sync_every`. A fast replica may have taken more steps, which are not counted.
    """
    scheduled: bool
    """Whether this synchronization was due according to `sync_every` on at least one replica."""
    asked_for: bool
    """Whether all replicas had requested the round by calling `sync`, or by ending their loops."""
    sound: bool
    """Whether this replica's parameters were finite."""
    allocated: Allocated
    has_updates: bool = False
    """Whether any replica had made a step that the round has averaged."""


class FragmentRound:
    """Performs the synchronization rounds of DiLoCo. Each round averages one part of the model.

    `RoundThread` decides when to call each method.
    """

    def __init__(
        self,
        values: GlobalParameters,
        schedule: FragmentSchedule,
        allocator: SampleAllocator,
        *,
        bucket: int,
        codec: Codec | None,
    ) -> None:
        """Set up the rounds. `bucket` is the number of elements in each all-reduce."""
        self._global = values
        self._schedule = schedule
        self._allocator = allocator
        self._bucket = bucket
        self._codec = codec
        self.since = 0
        """The number of inner steps since the last merged round, counted by the training thread."""
        self.merged = 0
        """The number of rounds merged into the model, counted by the training thread."""
        self.number = 0
        """How many synchronizations the job has completed.

        All replicas have the same count. They use it to choose the same part of the model to average next
        (invariant L5).
        """
        self.inner_steps = 0
        """The job-wide count of optimizer steps, as of the last completed synchronization.

        Each scheduled synchronization adds its planned interval. Extra steps of fast replicas are not
        counted.
        """
        self.schedules: dict[str, Any] = {}
        """A saved state of the learning rate schedulers, for replicas that join or resume.

        The training thread refreshes it after each scheduled synchronization.
        """
        self.weight = 0
        """How much this replica counts in the weighted average.

        It is the number of samples trained on since this part of the model was last averaged. Without ftkit's
        DataLoader, it is the number of steps.
        """
        self.scheduled = False
        """Whether this synchronization is due according to `sync_every` on at least one replica."""
        self.need = Need.TRAINS
        """Why this replica comes to the round."""
        self.agreed_need = Need.TRAINS
        """The highest need of all replicas when they last met."""
        self.stream: list[int] = [0, 0]
        """A fingerprint of this replica's data settings, taken when the synchronization began.

        The replicas compare fingerprints to check that they read the same data. See
        `SampleAllocator.fingerprint`.
        """
        self.rates: list[float] = []
        """The learning rates of the script's outer optimizer, as they were at the capture."""
        self._agreed_rates: list[float] = []
        self.sound = True
        """Whether this replica's parameters are finite."""
        self._num_dropped = 0
        """In how many rounds in a row this replica's update was dropped while a peer's was used."""
        self._deals = False
        self._total = 0.0
        self._members: tuple[str, ...] = ()
        self._reports: dict[str, HeldProgress] = {}
        self._digest = 0
        """A hash of the shared weights that the last synchronization changed.

        The replicas compare this hash in the next synchronization. Their weights must be bitwise equal
        (invariant L3).
        """
        self._differed = False
        self._lock = threading.Lock()
        self._open = False
        """Whether `save` has taken the lock and `joined` has not released it yet.

        During that time, the state may be in transit to or from another replica.
        """

    @property
    def fragment(self) -> int:
        """The index of the fragment that the next round averages."""
        return self._schedule.fragment(self.number)

    def place(self, version: Version) -> RoundOutcome:
        """Return the outcome of the last synchronization round or state transfer.

        `version` is the resulting version of the global parameters.
        """
        flags = self.scheduled, self.agreed_need.is_waiting, self.sound
        allocated = self._allocator.allocated
        return RoundOutcome(
            self.number, version, self._members, self.inner_steps, *flags, allocated, self._total > 0
        )

    def ahead(self) -> int:
        """Return how many optimizer steps this replica has taken since the last synchronization.

        The result is 0 if a scheduled synchronization has finished but is not applied to the model yet. The
        training thread resets its step counter only when it applies the result.
        """
        return 0 if self.scheduled and self.merged < self.number else self.since

    @property
    def has_finished_data(self) -> bool:
        """Whether the rounds so far hold all samples of ftkit's DataLoader."""
        return self._allocator.allocated.finished

    def asks(self) -> bool:
        """Return True if this replica has no samples to train on yet, for example after joining.

        Samples are assigned during a synchronization, so the replica needs one right away.
        """
        return self._allocator.asks()

    # -- the round -----------------------------------------------------------------------------------

    def copy(self) -> None:
        """Copy the current fragment's parameters from the model into the capture."""
        self._global.take(self.fragment)

    def prepare(self, peers: Peers) -> None:
        """Turn the copied weights into the update that this replica will send (its pseudo-gradient).

        Training can continue meanwhile, because only the copy is used.
        """
        broken = not self._global.subtract(self.fragment)
        self.sound = not peers.in_group([broken])[0]

    def meet(self, peers: Peers) -> None:
        """Wait until all replicas are ready to synchronize, and check that their shared weights match.

        Each replica compares its hash of the weights with that of the first replica. A replica that differs
        fetches the state again. If it differs twice in a row, it raises `FtkitError`.

        Raises `GroupError` if communication fails.
        """
        mine = self._digest
        numbers = [
            self.scheduled,
            self.need,
            mine if peers.members()[0] == peers.name else -1,
            *self.stream,
        ]
        scheduled, need, theirs, *stream = peers.agree(numbers, wait_long=True, is_idle=self.need.is_idle)
        peers.leave_if_sick(self._num_dropped, shares_data=self._deals)
        self.scheduled = bool(scheduled)
        self.agreed_need = Need(need)
        self._deals = self._allocator.agree(stream)
        if not peers.in_group([theirs != mine])[0]:
            self._differed = False
            return
        if self._differed:
            raise FtkitError(
                "this replica's global parameters diverged from its peers' twice in a row, although it "
                "healed in between; its memory or processor may be faulty"
            )
        self._differed = True
        peers.heal("this replica's global parameters diverged from its peers'")

    def reduce(self, peers: Peers) -> None:
        """All-reduce the weighted pseudo-gradients of the replicas.

        Raises `GroupError` if communication fails, in which case the call can be repeated.
        """
        weight = self.weight if self.sound else 0
        self._total, self._members = peers.total(weight), peers.members()
        if self._total and not self.sound:
            peers.meter.note_bad_gradients()
        if self._deals:
            rows = self._gather(
                peers, self._allocator.report(is_dropped=not self.sound), torch.int64
            ).tolist()
            self._reports = {name: HeldProgress(*row) for name, row in zip(self._members, rows, strict=True)}
        # All members use the lowest outer rates (L3), although their schedulers may differ.
        self._agreed_rates = (
            self._gather(peers, self.rates, torch.float64).amin(0).tolist() if self.rates else []
        )
        if self._total:  # otherwise no replica has trained since the last round
            self._sum(peers, weight * len(self._members) / self._total)

    def _sum(self, peers: Peers, fraction: float) -> None:
        """All-reduce the replicas' contributions, bucket by bucket."""
        mean, own = self._global.contribute(self.fragment, fraction)
        if self._codec is None or len(self._members) == 1:
            peers.reduce(torch.split(mean, self._bucket))
            return
        trained = len(self._global.trained(self.fragment))
        # Buffers are not quantized: they are few, and their large values would drown out the parameters.
        if trained < len(mean):
            peers.reduce([mean[trained:]])
        parts = torch.split(mean[:trained], self._bucket)
        if fraction == 0.0:
            peers.reduce(parts, self._codec)
        else:
            sent = torch.empty_like(own[:trained])  # a separate tensor, so that a retry sends the same values
            peers.reduce(parts, self._codec, torch.split(sent, self._bucket))
            torch.div(sent, fraction, out=own[:trained])

    def _gather(self, peers: Peers, own: Sequence[float], dtype: torch.dtype) -> torch.Tensor:
        """Return one row of numbers from each member."""
        rows = torch.zeros(len(self._members), len(own), dtype=dtype, device="cpu")
        if peers.reports:
            rows[self._members.index(peers.name)] = rows.new_tensor(own)
        peers.reduce([rows])
        return rows

    def apply(self, *, unchanged: bool) -> None:
        """Update the global parameters with the reduced sum, and prepare the merge.

        `unchanged` is True if training has been paused since the model's weights were copied.
        """
        p = self.fragment
        with self._lock:
            if self._total:
                sent = self.sound and self.weight > 0
                whole = unchanged and (self._codec is None or len(self._members) == 1)
                self._global.step(p, len(self._members), sent=sent, unchanged=whole, rates=self._agreed_rates)
            else:
                self._global.skip(p)
            if self.scheduled:
                self.inner_steps += self._schedule.interval(self.number)
            if self._deals:
                self._allocator.next(self._reports)
            if self.weight:
                self._num_dropped = self._num_dropped + 1 if self._total and not self.sound else 0
            self.number += 1

    def reckon(self) -> None:
        """Hash the values that the last round changed, so that the next round can compare them.

        This method runs after the round is committed, so it does not delay the other replicas.
        """
        values = self._global.values[self._schedule.fragment(self.number - 1)]
        self._digest = xxhash.xxh3_64_intdigest(values.numpy().data) >> 1

    # -- the state that members share ------------------------------------------------------------------

    def save(self) -> object:
        """Lock and return the global parameters and the related state, for a transfer between replicas.

        The tensors are not copied, so they can be sent or overwritten in place. They stay locked until
        `joined` is called.
        """
        if not self._open:
            self._lock.acquire()
            self._open = True
        return self._state(self._global.live_state())

    def joined(self) -> None:
        """Release the lock on the global parameters that `save` took, once an attempt to join has ended.

        Whether or not the attempt succeeded, no state is being sent or received any more.
        """
        if self._open:
            self._open = False
            self._lock.release()

    def load(self, state: object) -> None:
        """Load the state received from the other replicas, or the state in a script's own checkpoint."""
        if not isinstance(state, dict) or "outer" not in state:
            raise FtkitError(
                "the state from a peer or checkpoint has no local training state; all replicas must use "
                "LocalSGD or DiLoCo"
            )
        state = migrations.LOCAL_TRAINING.read(state)
        if isinstance(state["outer"], dict) and "model" in state["outer"]:
            self._global.load_live_state(state["outer"])
        else:
            self._global.load_state_dict(state["outer"])
        self._members = ()
        self.number, self.inner_steps = int(state["number"]), int(state["inner_steps"])
        self._digest, self.schedules = int(state["digest"]), state["schedules"]
        self._allocator.load(state["data"])

    def _state(self, outer: object) -> dict[str, object]:
        state = {
            "outer": outer,
            "number": self.number,
            "inner_steps": self.inner_steps,
            "digest": self._digest,
            "schedules": self.schedules,
            "data": self._allocator.save(),
        }
        return migrations.LOCAL_TRAINING.stamp(state)

    @contextmanager
    def still(self) -> Iterator[dict[str, Any]]:
        """Yield the global parameters and the related state, under a lock that prevents changes to them."""
        with self._lock, torch.no_grad():
            yield self._state(self._global.state_dict())
