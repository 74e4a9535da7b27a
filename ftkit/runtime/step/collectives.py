"""Start the collectives of one step in order, finish them together, and restart them after a peer dies.

The script receives the averaged gradients of a backward pass only after all buckets have been reduced. Until
then, each replica still has its own gradients. If a peer dies in that time, the survivors copy their own
gradients back into the buckets and redo the all-reduce. This is called salvaging the step. This module knows
nothing about quorums or votes.

On a GPU, the CPU waits for the device once at the end of a backward pass, however many buckets there are.
Reductions other than gradient buckets do not block the CPU: the CUDA stream orders the use of their results.
The step ends only after these reductions have succeeded.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta
from operator import attrgetter

import torch
from torch.distributed import Work
from torch.futures import Future

from ftkit.errors import ConfigError, GroupError
from ftkit.groups.halves import HalvedWork
from ftkit.groups.mixed_sharding import Part
from ftkit.groups.quantized import Codec
from ftkit.groups.work import in_stream_order
from ftkit.runtime.activity.timer import StepTimer
from ftkit.runtime.state.host_copy import HostCopy

logger = logging.getLogger(__name__)

Launch = Callable[["Collective"], "Work | None"]
"""A function that starts one all-reduce and returns its `Work` handle.

For an average, the function scales the tensor first. It returns None if there are no other replicas.
"""

Gate = Callable[[Callable[[], bool]], bool]

_LOOK_S, _ALONE_S = timedelta(seconds=0.02), timedelta(seconds=10)
"""How often a wait looks up while other collectives may fail, and while there is none."""

_IS_HELD, _IS_DONE = attrgetter("held"), attrgetter("done")

_SAMPLE = 1024
"""How many elements of a gradient bucket are checked for infinity and NaN.

A sample is enough, because an infinity soon spreads to all elements.
"""

_HUGE = 1e38
"""The limit above which a sum of squared gradients counts as infinite.

Such a value is close to float32 overflow, and would stay in the state of most optimizers permanently.
"""

_BROKEN_OFF = "an exception interrupted a backward pass of this replica after its first gradients were sent"


@dataclass(eq=False, slots=True)
class Collective:
    """One all-reduce.

    If the all-reduce fails, neither `wait` nor the future raises. Instead, the step is not committed.
    """

    owner: Collectives
    tensor: torch.Tensor
    _: KW_ONLY
    average: bool
    restore: Callable[[], None] | None = None
    """Copies this replica's own gradients back into the tensor, so that they can be reduced again."""
    held: bool = False
    """Whether the tensor is a gradient bucket.

    The script gets the result of a bucket only when all buckets of the backward pass are reduced.
    """
    last: bool = False
    """Whether this is the last bucket of its backward pass."""
    divided_by: float = 1
    """The number by which the caller has already divided the tensor. Averaging takes it into account.

    The number is reset to 1 after `restore`, which writes undivided gradients.
    """
    codec: Codec | None = None
    """The quantization with which the tensor is sent, if any."""
    sent: torch.Tensor | None = None
    """An optional output tensor for a quantized all-reduce.

    It receives this replica's values as they were sent, that is, with the rounding error of the quantization.
    """
    parts: Sequence[Part] = ()
    """The parameter shards that the tensor contains. They are needed if the groups shard differently."""
    index: int = 0
    """The number of all-reduces that precede this one in its step."""
    started: bool = False
    done: bool = False
    filled: torch.cuda.Event | None = None
    """A CUDA event that fires when the tensor's input values have been computed.

    A delayed or repeated all-reduce starts on another CUDA stream. That stream must wait for this event.
    """
    work: Work | None = None
    handed_out: bool = False
    """Whether the caller can stop waiting, because the result is available or the step has failed."""
    _future: Future[torch.Tensor] | None = None
    """The future of the result, which is created on demand for a CPU tensor.

    For a device tensor, the future is created immediately, because it also synchronizes the CUDA streams.
    """
    _given: torch.Tensor = field(init=False)
    """The tensor that the caller passed.

    The field `tensor` is a real-valued view of the caller's tensor. If an in-place reduction is impossible,
    `tensor` is a copy.
    """
    _is_copy: bool = False

    def __post_init__(self) -> None:
        self._given = tensor = self.tensor
        if not self.held:  # a bucket is always flat
            if tensor.layout is not torch.strided:
                raise ConfigError(
                    f"allreduce takes dense tensors, not {tensor.layout}: call to_dense() first"
                )
            tensor = tensor.detach()
            self.tensor = tensor.resolve_conj().resolve_neg().contiguous()
            self._is_copy = self.tensor is not tensor
        if self.tensor.is_complex() and not self.parts:
            self.tensor = torch.view_as_real(self.tensor).view(-1)
        if self.tensor.device.type != "cpu":
            self._future = Future(devices=[self.tensor.device])

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the result is available; return False if the step has failed."""
        if self.held and self.handed_out and self._future is None:
            return not self.owner.failed
        waiting = self.owner.timer.begin_wait()
        try:
            if not self.held:
                self.owner.collect([self])
            if self._future is not None or not self.handed_out:
                self._get_future().wait()
        finally:
            self.owner.timer.end_wait(waiting)
        return not self.owner.failed

    def get_future(self) -> Future[torch.Tensor]:
        """Return a future of the reduced tensor, which is never set to an exception."""
        if not self.held:
            self.owner.collect_later(self)
        return self._get_future()

    def _get_future(self) -> Future[torch.Tensor]:
        with self.owner.lock:
            if self._future is None:
                self._future = Future()
                if self.handed_out:
                    self._future.set_result(self._given)
            return self._future

    def follow_input(self) -> None:
        """Let the current stream wait for `filled`. A wait for the device would spoil a graph's capture."""
        if self.filled is not None:
            torch.cuda.current_stream(self.tensor.device).wait_event(self.filled)

    def hand_out(self) -> None:
        """Make the result available to the threads that wait for it. Later calls have no effect.

        The caller must hold `owner.lock`.
        """
        if not self.handed_out:
            self.handed_out = True
            if self._is_copy and self.done:
                given = self._given.detach()
                given.copy_(self.tensor.view(given.dtype).view(given.shape))
            if self._future is not None:
                self._future.set_result(self._given)


class Collectives:
    """The queue of the current step's all-reduces, which every replica starts in the same order."""

    def __init__(
        self,
        launch: Launch,
        on_error: Callable[[Exception], None],
        gate: Gate = lambda current: True,
        timer: StepTimer | None = None,
        admits: Callable[[Collective], bool] = lambda call: True,
    ) -> None:
        """Create the queue.

        `on_error` is called with the first failure, on the thread that saw the failure.

        `gate` is called when all gradients of a backward pass are averaged. It returns whether the script may
        use the averages. It receives one argument: a function that checks whether the averages are still
        valid. If `gate` returns False, the owner of the queue must later call `resume` or `fail`.

        `admits` sees each all-reduce before it starts. If it returns False, the all-reduce stays in the queue
        until a later one is admitted.
        """
        self._launch = launch
        self._on_error = on_error
        self._gate = gate
        self._admits = admits
        self._waiting: list[Collective] = []
        self.timer = timer or StepTimer()
        """The timer that records how long the script is blocked in all-reduces."""
        self.opened = False
        """Whether the ranks of this replica group have agreed to give averaged gradients to the script.

        From then on, the step's all-reduces cannot be redone. The `gate` callback sets this attribute.
        """
        self.lock = threading.RLock()
        self._calls: list[Collective] = []
        """The all-reduces that the caller has no result for yet. The list keeps their tensors alive."""
        self._unproven: deque[Work] = deque()
        """The all-reduces that may still be running on the GPU, although the caller has stopped waiting.

        They can still fail, so `drain` waits for them at the end of the step.
        """
        self._generation = 0
        self._handed_out = False
        self._broken_off = False
        """Whether a backward pass has sent some buckets and will never send the rest."""
        self.moved_at = time.monotonic()
        """When a reduction was last started or finished (monotonic clock)."""
        self._squares: list[float | HostCopy] = []
        """The sums of squares of some elements of this step's averaged gradients.

        `finite` uses them to detect NaN and infinity.
        """
        self.failed = False
        self.paused = False
        """Whether new all-reduces are queued instead of started.

        This is the case after a failure, until it is known whether the remaining replicas can finish the
        step.
        """
        self.num_begun = 0
        """How many reductions the script has asked for in this step."""

    @property
    def finite(self) -> bool:
        """False if this step's averaged gradients contain NaN, infinity, or values whose squares overflow.

        Only a sample of the elements is checked. All replicas get the same answer.
        """
        # The newest copy is read first, because the earlier copies have then arrived too.
        for total in self._squares[::-1]:
            if not (total if isinstance(total, float) else float(total.get())) < _HUGE:  # NaN fails too.
                return False
        return True

    @property
    def num_started(self) -> int:
        """How many reductions of this step have reached the backend. Reading this takes no lock."""
        return self.num_begun - sum(not call.started for call in tuple(self._calls))

    # -- the training thread and autograd ------------------------------------------------------------

    def begin(self) -> None:
        """Reset the queue for a new step."""
        with self.lock:
            self._calls = []
            self._waiting = []
            self._unproven.clear()
            self._generation += 1
            self._handed_out = self._broken_off = self.failed = self.paused = self.opened = False
            self._squares = []
            self.num_begun = 0

    def reduce(self, call: Collective) -> Collective:
        """Start an all-reduce, or only queue it if the queue is paused after a failure.

        For the last bucket of a backward pass, this call blocks until all buckets are reduced. The caller
        would wait next anyway. Waiting here is cheaper than a callback from another thread.
        """
        waiting = self.timer.begin_wait()
        try:
            with self.lock:
                call.index = self.num_begun
                self.num_begun += 1
                if self.failed:
                    call.hand_out()
                else:
                    self._calls.append(call)
                    if not self.paused:
                        self._offer(call)
                    if call.tensor.is_cuda and (call.restore is not None or not call.started):
                        call.filled = torch.cuda.current_stream(call.tensor.device).record_event()
            if call.last:
                self._collect_held()
        finally:
            self.timer.end_wait(waiting)
        return call

    def collect(self, calls: list[Collective]) -> None:
        """Wait for the given all-reduces, and make their results available. Report failures to `on_error`."""
        with self.lock:
            if self.paused or self.failed:
                return
            generation = self._generation
            works = [(c, c.work) for c in calls if c.started and not c.done]
        running = [work for _, work in works if work is not None]
        try:
            for call, work in works:
                if work is not None and _waits_in_stream(call, work):
                    work.synchronize()
            for call, work in works:
                if work is not None and (call.held or not in_stream_order(work)):
                    _wait(work, running)
                self.moved_at = time.monotonic()
                call.done = generation == self._generation
        except Exception as error:  # a backend error ends the step, not the process
            self._failed(error, generation)
            return
        with self.lock:
            ended = generation == self._generation and not self.paused and all(map(_IS_DONE, calls))
        if not ended or (calls and calls[-1].last and not self._gate(lambda: generation == self._generation)):
            return
        squares = _sums_of_squares([call.tensor for call in calls if call.held])
        with self.lock:
            # If the queue was paused meanwhile, the salvager may already be restarting all reductions.
            if generation == self._generation and (self.opened or not self.paused):
                self._squares += squares
                self._handed_out = True
                self._hand_out(calls)

    def collect_later(self, call: Collective) -> None:
        """Arrange for the result of `call` to become available when its all-reduce finishes. Do not block.

        A callback on a thread of the communication backend delivers the result.
        """
        work = call.work
        generation = self._generation
        if work is None or _is_ordered(call):
            self.collect([call])
            return

        def finished(future: Future[list[torch.Tensor]]) -> None:
            try:
                future.value()
            except Exception as error:
                self._failed(error, generation)
            else:
                # Record it here, because torch marks the work as completed only after this callback.
                call.done = generation == self._generation
                self.collect([call])

        work.get_future().then(finished)

    def break_off(self) -> None:
        """Fail the step, because a backward pass has sent some buckets and will not send the rest.

        The peers are waiting for the missing buckets, so all replicas repeat the step. The all-reduces of the
        buckets that were sent must not be restarted.
        """
        with self.lock:
            if self.failed or self._broken_off:
                return
            self._broken_off = True
            logger.warning("%s; all members repeat the step", _BROKEN_OFF)
            if not self.paused:  # otherwise `resume` or `fail` follows
                self._failed(GroupError(_BROKEN_OFF), self._generation)

    def end_backward(self) -> None:
        """Fail the step if the backward pass that has just ended did not send its last gradient bucket."""
        held = [*filter(_IS_HELD, tuple(self._calls))]
        if held and not held[-1].last:
            self.break_off()

    def drain(self) -> None:
        """Wait for all reductions of the step."""
        self.end_backward()
        with self.lock:
            calls = list(self._calls)
        for call in calls:
            call.wait()
        generation = self._generation
        while self._unproven and not self.failed:
            try:
                _wait(self._unproven[0], list(self._unproven))
            except Exception as error:
                self._failed(error, generation)
                return
            self.moved_at = time.monotonic()
            self._unproven.popleft()

    def _collect_held(self) -> None:
        """Wait for the gradient buckets of a backward pass, but only if the last bucket has been sent."""
        with self.lock:
            held = [*filter(_IS_HELD, self._calls)]
        if held and held[-1].last:
            self.collect(held)

    # -- membership changes --------------------------------------------------------------------------

    def pause(self) -> None:
        """Start no more reductions until `resume` or `fail` is called.

        The reductions that are already running have failed, or will fail soon.
        """
        with self.lock:
            if not self.failed:
                self.paused = True

    def can_salvage(self) -> bool:
        """Return whether this step's all-reduces can be redone after another replica has died.

        Each started all-reduce needs a way to restore its input. The script must not have received any result
        yet.
        """
        with self.lock:
            if self.failed or self._handed_out or self._broken_off:
                return False
            return all(not c.started or c.restore is not None for c in self._calls)

    def resume(self) -> None:
        """Restart the step's all-reduces among the replicas that are now in the quorum."""
        with self.lock:
            self._generation += 1  # ignore late results of the first attempt
            self.paused = False
            if self._broken_off:
                self._failed(GroupError(_BROKEN_OFF), self._generation)
                return
            for call in self._calls:
                if call.started and call.restore is not None:
                    call.follow_input()
                    call.restore()
                    call.divided_by = 1
                call.started = call.done = False
            self._waiting = []
            for call in self._calls:
                if not self.paused:
                    self._offer(call)
            single = [call for call in self._calls if not call.held]
        for call in single:  # queued since the failure, and the script may be waiting for them
            self.collect_later(call)
        self._collect_held()

    def fail(self) -> None:
        """Mark the step as failed, and release all waiters."""
        with self.lock:
            self.failed = True
            self.paused = False
            self._generation += 1
            self._hand_out(self._calls)

    # -- the watchdog --------------------------------------------------------------------------------

    def num_pending(self) -> int:
        """Return the number of all-reduces that are waiting for other replicas.

        This method does not take the lock, because a hung thread might hold the lock.
        """
        calls = [c for c in tuple(self._calls) if c.started and not c.done]
        works = [c.work for c in calls if c.work is not None] + list(self._unproven)
        return sum(not work.is_completed() for work in works)

    def waiting_since(self) -> list[float]:
        """Return the time of the last progress once for each pending all-reduce; see `Waits`."""
        # The count comes first. An all-reduce that starts in between would otherwise get an old timestamp.
        return [self.moved_at for _ in range(self.num_pending())]

    def is_stuck(self, for_s: float) -> bool:
        """Return True if an all-reduce is pending and none has started or finished for `for_s` seconds.

        This method takes no lock.
        """
        calls = [c for c in tuple(self._calls) if c.started and not c.done]
        is_pending = any(call.work is None or not call.work.is_completed() for call in calls)
        # The timestamp is read last, because an all-reduce that starts meanwhile would get an old one.
        return is_pending and not (self.paused or self.failed) and time.monotonic() - self.moved_at >= for_s

    # -- inside --------------------------------------------------------------------------------------

    def _hand_out(self, calls: list[Collective]) -> None:
        """Complete the futures of `calls`, and remove these all-reduces from the queue."""
        for call in calls:
            call.hand_out()
            if call.work is not None and _is_ordered(call):
                self._unproven.append(call.work)
        self._calls = [call for call in self._calls if not call.handed_out]

    def _offer(self, newest: Collective) -> None:
        """Start `newest` and the all-reduces that wait before it, if it is admitted."""
        self._waiting.append(newest)
        generation = self._generation
        try:
            if not self._admits(newest):
                return
            admitted = self._waiting
            self._waiting = []
            for call in admitted:
                self.moved_at = time.monotonic()  # The watchdog must not see a started call with an old time.
                call.started = True
                call.follow_input()
                call.work = self._launch(call)
        except Exception as error:  # the group was just aborted, or its backend failed
            self._failed(error, generation)

    def _failed(self, error: Exception, generation: int) -> None:
        with self.lock:
            if generation != self._generation or self.failed:
                return
            self.pause()
        self._on_error(error)


def _is_ordered(call: Collective) -> bool:
    """Return whether the CPU can skip waiting for this all-reduce.

    The CPU need not wait if the CUDA stream already makes later GPU work wait for the result. Gradient
    buckets are an exception: the CPU always waits for them.
    """
    return not call.held and call.work is not None and in_stream_order(call.work)


def _waits_in_stream(call: Collective, work: Work) -> bool:
    """Return whether to call `work.synchronize()` early, before the CPU blocks on any all-reduce.

    On a GPU, that call blocks the CUDA stream but not the CPU. Some gradient buckets are reduced by two
    collectives, and the call launches the second one. Without it, the CPU would wait twice for such a
    bucket. Other buckets do not need the early call.
    """
    return (not call.held or isinstance(work, HalvedWork)) and in_stream_order(work)


def _sums_of_squares(buckets: list[torch.Tensor]) -> list[float | HostCopy]:
    """Return the sums of squares of some elements of the gradient buckets, to detect NaN and infinity.

    The CPU does not wait for the result. GPU buckets of the same dtype share one sum, which saves kernel
    launches.
    """
    sums: list[float | HostCopy] = []
    on_gpu: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = {}
    for flat in buckets:
        sample = flat if flat.numel() <= _SAMPLE else flat[:: flat.numel() // _SAMPLE]
        if flat.is_cuda:
            on_gpu.setdefault((flat.device, flat.dtype), []).append(sample)
        else:
            sums.append(float(_sum_of_squares(sample)))
    for samples in on_gpu.values():
        sums.append(HostCopy(_sum_of_squares(torch.cat(samples))))
    return sums


def _sum_of_squares(values: torch.Tensor) -> torch.Tensor:
    if values.dtype is not torch.float32:
        values = values.abs().float()
    return values.dot(values)


def _wait(work: Work, others: list[Work]) -> None:
    """Wait for the collective `work`. Raise an error if `work` or any of the `others` fails.

    When a peer dies, the backend may fail one collective of a group and leave another one hanging.
    """
    while True:
        try:
            work.wait(_LOOK_S if len(others) > 1 or in_stream_order(work) else _ALONE_S)
            return
        except GroupError:
            if work.is_completed():
                break
        for other in others:
            if other is not work and other.is_completed():
                other.wait(_LOOK_S)
    work.wait(_LOOK_S)
