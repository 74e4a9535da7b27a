"""The operations that the background thread of LocalSGD and DiLoCo uses: join, all-reduce and vote.

With these algorithms, `Manager` counts each synchronization round as one step. Between two rounds, it has no
step in progress.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import torch

from ftkit.core.model import BROKEN, Version
from ftkit.core.rank import FINISHED, GiveUpReason, Phase
from ftkit.errors import Aborted, ConfigError, GroupError, HealError
from ftkit.groups.ballots import ALL
from ftkit.groups.quantized import Codec
from ftkit.process.exit_code import has_crashed
from ftkit.runtime.activity.lateness import Lateness
from ftkit.runtime.checkpoints.checkpointer import Checkpointer
from ftkit.runtime.checkpoints.membership import Attendance
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.feature import Feature
from ftkit.runtime.features.meter import Meter
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.collectives import Collective
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

_IN_FLIGHT = 3
"""How many all-reduces may run at the same time."""

_HOURS_S = 1e6
"""How many seconds the ranks of a replica group wait for each other between synchronization rounds.

A dead rank is still detected immediately.
"""

_MOST_DROPS = 10
"""The number of dropped updates in a row that exclude a replica. One bad sample causes two."""

_ALONE_S = 10.0
"""After how many seconds a rank first warns that the other ranks of its group do not join its inner step."""


class Peers(Feature):
    """The communication interface of LocalSGD and DiLoCo.

    These algorithms train each replica on its own, and synchronize the replicas now and then. A background
    thread does that work (`ftkit.local.round_thread`). It uses this class to join the job, all-reduce tensors
    and vote on the result.
    """

    def __init__(
        self,
        step: TrainingStep,
        state: StateRegistry,
        driver: StepDriver,
        meter: Meter,
        checkpoints: Checkpointer | None,
    ) -> None:
        """Switch `step` to LocalSGD or DiLoCo. One step then means one synchronization of the replicas."""
        quorums = step.quorums
        settings = step.quorums.settings
        self.inner = state.take("user")
        """The load and save functions for the script's own state, or None.

        That state is everything except the synchronized parameters. An example is the inner optimizer's
        state.
        """
        self.objects = state.objects.by_name
        """The objects of which that state consists, unless the script has passed two functions."""
        state.beside_training = True
        self.name = settings.replica_id
        self.num_ranks = settings.group_world_size
        self.meter = meter
        self.checkpoints = checkpoints
        self.timer = quorums.timer
        self.step = self._step = step
        self.timeout_s = settings.timeout
        self._lateness = Lateness(quorums.progress, quorums.waits, settings.timeout)
        self._has_greeted = False
        self._patience_s: float | None = None
        """How long a replica that is asked to leave keeps waiting in `join`, or None outside that method."""
        self._asked_at = math.inf
        self._rank = step.rank
        self._mailbox = quorums.mailbox
        self._connections = quorums.connections
        self._join_job = driver.join_job
        self._quorum_timeout_s = settings.quorum_timeout
        self._attempted = BROKEN
        """The version that the parameters will have if the latest synchronization is committed."""
        self._awaits = self._stopped = self._has_left = False
        self._summing_since = math.inf
        self._warns_after_s = min(settings.timeout, _ALONE_S)
        self.has_ended = False
        """Whether the background thread has stopped."""
        self._driver = driver
        # These methods are delegated unchanged.
        self.members = quorums.members
        self.note_inner_step = quorums.progress.inner_step
        self.vote = step.vote
        self.finish = step.finish
        self.told = step.told
        self.wait = quorums.mailbox.wait
        self.wake = quorums.mailbox.wake
        self.registered = Attendance(quorums).registered
        self.start_timer = driver.start_timer
        self.note_merge = driver.note_merge
        self.registered_modules = state.objects.modules
        step.in_background = True
        step.rank.stop_comparing()

    # -- between rounds ------------------------------------------------------------------------------

    def is_closed(self) -> bool:
        """Return whether the manager has shut down."""
        return self._driver.closed

    def join(self, patience_s: float) -> None:
        """Connect to the other replicas, and download their state if this replica is behind.

        This does not start a synchronization. It raises the same errors as `Manager.start_step`. If this
        replica is asked to leave meanwhile, it waits `patience_s` more seconds for its peers.
        """
        self._has_greeted = False
        self._join_job()
        self._patience_s = patience_s
        self._asked_at = math.inf
        try:
            self._step.join()
        finally:
            self._patience_s = None
        if not self._step.stays_until:  # from now on, this replica must send its updates before it leaves
            self._step.stays_until = math.inf

    def greet(self, values: Sequence[int]) -> list[int]:
        """Wait until every replica has the current state, and mark this rank as training.

        The wait is implemented as an all-reduce of `values` with MAX. Return the result of that all-reduce.
        """
        greatest = self.in_group(self.agree(values))
        self._rank.rest()
        self._has_greeted = True
        self._step.quorums.report_entered()
        return greatest

    def load_inner(self, state: object, origin: str) -> None:
        """Pass a state to the script's load function. Call this on the training thread.

        Raises:
            HealError: the function has failed, so this replica must not train (I5).
        """
        assert self.inner is not None, "the script has registered a state"
        try:
            self.inner[0](state)
        except Exception as error:
            raise HealError(
                f"{self.name} could not load the script's state from {origin} ({type(error).__name__}: "
                f"{first_line(error)}). The script must register the same state as the one that has saved it"
            ) from error

    @contextmanager
    def awaiting(self) -> Iterator[None]:
        """Mark a block that waits for other replicas, so that `stop` interrupts it."""
        self._awaits = True
        try:
            yield
        finally:
            self._awaits = False

    def begin_turn(self) -> None:
        """Let the features act between two rounds, for example to begin a checkpoint."""
        self._step.quorums.features.call(Feature.before_step)

    def rest(self, until: Callable[[], bool]) -> None:
        """Sleep between synchronizations until `until()` is true.

        Return earlier if the current set of replicas (the quorum) has ended.
        """
        self.wait(lambda: until() or self.is_over())

    def is_over(self) -> bool:
        """Return whether the set of replicas (the quorum) has ended or was replaced.

        The caller must then join again before it synchronizes.
        """
        return (
            self._rank.phase is not Phase.READY or bool(self._rank.error) or self._mailbox.fatal is not None
        )

    def is_overdue(self) -> bool:
        """Return whether this group has kept its peers waiting, and has made no progress since."""
        return bool(self.in_group([self._step.quorums.progress.is_overdue])[0])

    def has_failed(self) -> bool:
        """Return whether this rank must exit with an error."""
        return self._mailbox.fatal is not None

    def can_move_on(self) -> bool:
        """Return whether the next quorum (set of replicas) is ready, so that this replica can switch to it.

        The replicas switch together when they next vote on a synchronization.
        """
        return self._step.quorums.enterable() is not None

    def must_leave(self) -> bool:
        """Return whether this replica must leave the job now, without waiting for its peers to regroup."""
        return self._rank.leaves_now(time.monotonic())

    def end_quorum(self, why: str) -> None:
        """Dissolve the current set of replicas (the quorum) on purpose. This does not count as a failure."""
        if self._step.quorums.fail(Aborted(why)) and self.num_ranks > 1:
            self._step.quorums.abort_collectives()  # The other ranks of the group must notice.

    # -- the other ranks of this group ---------------------------------------------------------------

    @property
    def reports(self) -> bool:
        """Whether this rank adds its group's numbers to a sum. Of ranks with copies, only the first does."""
        return self._step.quorums.settings.group_rank % self._connections.copies == 0

    def in_group(self, values: Sequence[int], *, comes_late: bool = False) -> list[int]:
        """All-reduce with MAX over the ranks of this replica group, and return the result.

        Set `comes_late` if the other ranks may take hours to reach this call. A longer timeout then applies.

        Raises:
            FtkitError: another rank has exited, so this rank must exit too. A graceful exit raises `Left`.
        """
        try:
            return self._connections.agree(list(values), timeout_s=_HOURS_S if comes_late else None)
        except GroupError as error:
            if not self._stopped:
                self._step.quorums.departure.end_with_group(error)
            raise

    def sum_in_group(self, tensors: Sequence[torch.Tensor]) -> None:
        """All-reduce tensors within this group, on the training thread. Raise the errors of `in_group`."""
        self._summing_since = time.monotonic()
        try:
            self._step.in_group(lambda: self._connections.sum_in_group(tensors))
        finally:
            self._summing_since = math.inf

    # -- leaving -------------------------------------------------------------------------------------

    def is_leaving(self) -> bool:
        """Return True if this replica has been asked to leave."""
        return bool(self._step.signalled)

    def leave_within(self, seconds: float) -> None:
        """Make this replica leave the job after `seconds` seconds."""
        self._step.stays_until = time.monotonic() + seconds
        self._step.signalled = self._step.signalled or "another rank of the replica leaves"

    def stop(self, *, finished: bool) -> None:
        """Stop waiting for peers, because this replica has stopped training. Any thread may call this."""
        quorums = self._step.quorums
        why = "training has ended"
        if self.checkpoints is not None and not finished and has_crashed():
            self.checkpoints.script_has_failed = True  # The round thread cannot see the script's exception.
        if not finished and self._connections.group_votes is not None:
            self._stopped = True
            self._connections.group_votes.abort(why)  # the other ranks may not have noticed the error
        if self._step.started or self._awaits:
            self._step.abort(0, f"{why} at {self.name}")
        elif self.is_over():  # the round thread is waiting for a new quorum
            quorums.departure.finished = finished
            quorums.leave(why, asked=self.is_leaving())
        self.wake()

    def let_go_on(self) -> None:
        """Record that this replica's synchronization thread has stopped.

        The watchdog then removes this replica from the job if the other replicas keep training. Otherwise
        they would wait for it.
        """
        self.has_ended = True

    def on_tick(self) -> None:
        """Leave the job if this replica has finished its training and is holding up its peers.

        A finished replica leaves only when another replica keeps training, or when the quorum ends. If it
        left earlier, a restarting replica could find the job empty and train again from the beginning.

        Also watch for a replica that misses a round, and warn if this rank waits for its own group. The next
        warning needs a wait that is twice as long.
        """
        self._end_wait_if_asked()
        if self._has_greeted and not self.has_ended:
            self._lateness.check(self._connections.votes)
        if (waited_s := time.monotonic() - self._summing_since) > self._warns_after_s:
            self._warns_after_s = 2 * waited_s
            logger.warning(
                "this rank has waited %.0f s to average gradients with the other ranks of %s. Unless they "
                "are just busy, one of them has skipped a batch alone, and the replica is stuck; all ranks "
                "of a replica must skip the same batches",
                waited_s,
                self.name,
            )
        if self.has_ended and not self._has_left:
            self._leave_if_in_the_way()

    def _leave_if_in_the_way(self) -> None:
        """Leave if a peer waits for another round, or if the quorum has ended.

        Peers that train on choose another writer, possibly before this replica's keeper sees their quorum.
        This replica therefore counts as left out at once, unless they are too few to train.
        """
        quorums = self._step.quorums
        is_awaited = self._connections.votes.is_missed(ALL)
        if is_awaited or self._rank.error:
            self._has_left = True
            why = "local training has ended on this replica"
            logger.info("%s: %s leaves the quorum", why, self.name)
            peers_go_on = is_awaited and len(self.members()) > quorums.settings.min_replicas
            quorums.leave(why, asked=False)
            self._step.abort(0, f"{why}: {self.name}", left_out=peers_go_on)

    def _end_wait_if_asked(self) -> None:
        """Leave if no quorum forms in time. If the job has finished, no peer needs this replica's updates."""
        why = self._step.signalled
        patience_s = self._patience_s
        now = time.monotonic()
        if why and patience_s is not None:
            self._asked_at = min(self._asked_at, now)
            if why == FINISHED or now >= self._asked_at + patience_s:
                self._step.quorums.leave(why)

    # -- a round -------------------------------------------------------------------------------------

    def start_round(self) -> None:
        """Start a synchronization round in the current quorum."""
        quorum = self._step.quorums.quorum
        assert quorum is not None, "a quorum has been joined"
        self._attempted = Version(quorum.id, self._rank.version.step + 1)
        self._step.start()

    @property
    def version(self) -> Version:
        """The version of the synchronized (global) parameters.

        While a committed update is being applied, this is already the new version.
        """
        return self._attempted if self._rank.phase is Phase.APPLYING else self._rank.version

    def agree(self, values: Sequence[int], *, wait_long: bool = False, is_idle: bool = False) -> list[int]:
        """All-reduce `values` over all replicas with MAX, and return the result.

        Each rank communicates with the same rank of the other replica groups. If one rank fails, its whole
        group fails. `wait_long` selects a longer timeout, for replicas that may arrive late. With `is_idle`,
        this replica has no work left, so the peers that keep it waiting do not count as hanging.

        Raises:
            GroupError: the quorum has ended.
        """
        failure: GroupError | None = None
        greatest: list[int] = []
        self._connections.votes.reduced = ALL if is_idle else 0
        try:
            timeout = self._quorum_timeout_s if wait_long else None
            with self.awaiting():
                greatest = self._connections.votes.highest(list(values), timeout_s=timeout)
        except GroupError as error:
            failure = error
        if self.in_group([failure is not None])[0]:
            failure = failure or GroupError("another rank of this replica could not reach the other replicas")
            self._step.fail(failure)
            raise failure
        return greatest

    def total(self, value: float) -> float:
        """Return the sum of `value` over all replicas. Call this after `start_round`.

        Raise GroupError if the current set of replicas (the quorum) has ended.
        """
        try:
            # Use the long timeout, because a replica may be running an evaluation before its capture.
            return self._connections.votes.total(value, timeout_s=self._quorum_timeout_s)
        except GroupError as error:
            self._step.fail(error)
            raise

    def reduce(
        self,
        parts: Sequence[torch.Tensor],
        codec: Codec | None = None,
        sent: Sequence[torch.Tensor | None] | None = None,
    ) -> None:
        """All-reduce tensors in place, a few at a time. Raise GroupError if the quorum has ended.

        `codec` selects a quantization. If the tensors `sent` are given, they receive this replica's values
        after quantization.
        """
        collectives = self._step.collectives
        in_flight: deque[Collective] = deque()
        for part, dequantized in zip(parts, sent or [None] * len(parts), strict=True):
            call = Collective(collectives, part, average=False, codec=codec, sent=dequantized)
            in_flight.append(collectives.reduce(call))
            if len(in_flight) == _IN_FLIGHT:
                self._wait(in_flight.popleft())
        for call in in_flight:
            self._wait(call)

    def _wait(self, call: Collective) -> None:
        if not call.wait():
            raise GroupError(self._rank.error or "a collective has failed")

    def heal(self, why: str) -> None:
        """Mark this replica's state as corrupt, and raise GroupError.

        The next `join` replaces the state with a peer's state.
        """
        error = GroupError(f"{self.name}: {why}")
        self._rank.begin_heal()
        self._step.report_error(error)
        raise error

    def leave_if_sick(self, num_dropped: int, *, shares_data: bool) -> None:
        """Raise GroupError if too many updates in a row were dropped, and a peer holds the state.

        The next `join` then raises `ReplicaSick` if the replicas share their data, so that this one has
        failed with many different samples. Otherwise its data may be the cause, and it raises `StepFailed`.
        This does nothing without `check_gradients`.
        """
        if (
            num_dropped >= _MOST_DROPS
            and len(self.members()) > 1
            and self._step.quorums.settings.check_gradients
        ):
            why = f"{num_dropped} updates of {self.name} in a row were not finite (check_gradients)"
            why += "" if shares_data else ". Either its data or its device is bad"
            self._rank.give_up(GiveUpReason.SICK if shares_data else GiveUpReason.FAILS, why)
            raise GroupError(why)

    def settle(self, version: Version, apply_round: Callable[[], bool]) -> bool:
        """Try to catch up to `version` without a download, and return True on success.

        A failure can keep this replica from learning that a synchronization was committed. The others commit
        only after this replica has confirmed that its all-reduce finished. It therefore has the result, and
        only needs to apply it. `apply_round` does that, or returns False if the result is gone.
        """
        whole = self._rank.version != BROKEN  # otherwise a state transfer has started to overwrite the state
        if not whole or version != self._attempted or not apply_round():
            return False
        self._step.count_batches()
        return True


def refuse_shared(*names: str) -> None:
    """Raise `ConfigError` if any `names` are given.

    Each name is a piece of training state that must be kept equal on all replicas in every step. LocalSGD
    and DiLoCo synchronize only now and then, so they cannot support such state.
    """
    if names:
        raise ConfigError(
            f"LocalSGD and DiLoCo synchronize only the global parameters, not the state {names[0]!r}; "
            "create ftkit's DataLoader after LocalSGD or DiLoCo, and use torch's own optimizer and "
            "GradScaler. ftkit.prepare and the frameworks' adapters do not work with local training"
        )
