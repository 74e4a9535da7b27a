"""The collectives of one step: started in order, finished together, and started again with fewer members.

A gradient bucket is handed back to DDP only when the whole backward pass has been reduced. Until then this
replica's own gradients still exist, so a step whose peer has died can be salvaged: put the own gradients
back, and reduce again among the survivors. It knows neither quorums nor votes.

On a GPU the end of a backward pass is the one moment in which the CPU waits for the device. What is reduced
on its own is handed out in the order of the stream, and the step ends when that has ended well, too.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from datetime import timedelta

import torch
from torch.distributed import Work
from torch.futures import Future

from ftkit.errors import ConfigError, GroupError
from ftkit.groups.quantized import Codec
from ftkit.groups.recut import Part
from ftkit.groups.work import in_stream_order

logger = logging.getLogger(__name__)

Launch = Callable[["Collective"], "Work | None"]
"""Scale (when averaging) and start the reduction of a tensor; None when no peer is needed."""

Gate = Callable[[Callable[[], bool]], bool]

_LOOK_S = timedelta(seconds=0.02)

_SAMPLE = 1024
"""How many numbers of a bucket tell whether it is finite: an infinity in one replica soon is everywhere."""

_HUGE = 1e38
"""A square like this is all but infinite, and so is what most optimizers keep of it for good."""

_BROKEN_OFF = "an exception has ended a backward pass of this member after its first gradients were sent"


@dataclass(eq=False, slots=True)
class Collective:
    """One reduction; `wait` and the future end without an error even when it failed: the vote will tell."""

    owner: Collectives
    tensor: torch.Tensor
    _: KW_ONLY
    average: bool
    restore: Callable[[], None] | None = None
    """Puts this replica's own gradients back into the tensor, so that they can be reduced again."""
    held: bool = False
    """The result is handed out with that of the whole backward pass."""
    last: bool = False
    """That pass ends with this one."""
    divided_by: int = 1
    """What the tensor is already divided by; what `restore` puts there is not."""
    codec: Codec | None = None
    """How it travels."""
    sent: torch.Tensor | None = None
    """Is told what this member has really sent then."""
    parts: Sequence[Part] = ()
    """See `Connections.reduce`."""
    started: bool = False
    done: bool = False
    filled: torch.cuda.Event | None = None
    """On a CUDA device: when the tensor holds what is to be reduced."""
    work: Work | None = None
    handed_out: bool = False
    """Whether the result, or that there is none, may be known."""
    _future: Future[torch.Tensor] | None = None
    """Made for who asks; on a device at once, since there it also lets one stream wait for another."""
    _given: torch.Tensor = field(init=False)
    """The caller's tensor; `tensor` is a real view of it, or a copy if it cannot be reduced in place."""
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
        """Block until the result is there; False when the step has failed."""
        if not self.held:
            self.owner.collect([self])
        if self._future is not None or not self.handed_out:
            self._get_future().wait()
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

    def hand_out(self) -> None:
        """Let go who waits for the result, once; the owner's lock is held."""
        if not self.handed_out:
            self.handed_out = True
            if self._is_copy and self.done:
                given = self._given.detach()
                given.copy_(self.tensor.view(given.dtype).view(given.shape))
            if self._future is not None:
                self._future.set_result(self._given)


class Collectives:
    """All reductions of the running step, in the order in which every member starts them."""

    def __init__(
        self, launch: Launch, on_error: Callable[[Exception], None], gate: Gate = lambda current: True
    ) -> None:
        """`on_error` hears the first failure, on whatever thread saw it.

        `gate` is asked before the averages of a backward pass are handed out, and told how to find out
        whether they are the current ones still; a no is followed by `resume` or `fail`.
        """
        self._launch = launch
        self._on_error = on_error
        self._gate = gate
        self.opened = False
        """Whether the gate has said yes in this step."""
        self.lock = threading.RLock()
        self._calls: list[Collective] = []
        """Those whose results have not been handed out: nobody else keeps their tensors."""
        self._unproven: deque[Work] = deque()
        """Of those that were handed out before the device had come to them."""
        self._generation = 0
        self._handed_out = False
        self._broken_off = False
        """Whether a backward pass has begun to reduce and will never end."""
        self.moved_at = time.monotonic()
        """When a reduction was last started or finished (monotonic clock)."""
        self.finite = True
        """Whether the averages of this step, and their squares, look so; the same on all members."""
        self.failed = False
        self.paused = False
        """Between the failure and the decision whether the step can be salvaged: nothing is started."""
        self.num_begun = 0
        """How many reductions the script has asked for in this step."""

    # -- the training thread and autograd ------------------------------------------------------------

    def begin(self) -> None:
        """A new step: forget the last one."""
        with self.lock:
            self._calls = []
            self._unproven.clear()
            self._generation += 1
            self._handed_out = self._broken_off = self.failed = self.paused = self.opened = False
            self.finite = True
            self.num_begun = 0

    def reduce(self, call: Collective) -> Collective:
        """Start a reduction, or keep it for later while the members are changing.

        The last bucket of a backward pass waits for all of them here: DDP would do so next anyway, and
        waiting is cheaper than being called back from another thread.
        """
        with self.lock:
            self.num_begun += 1
            if self.failed:
                call.hand_out()
            else:
                self._calls.append(call)
                if not self.paused:
                    self._start(call)
                elif call.tensor.is_cuda:  # it will start from another thread, hence on another stream
                    call.filled = torch.cuda.current_stream(call.tensor.device).record_event()
        if call.last:
            self._collect_held()
        return call

    def collect(self, calls: list[Collective]) -> None:
        """Wait until these have ended, then hand their results out; what fails is left to the salvager."""
        with self.lock:
            if self.paused or self.failed:
                return
            generation = self._generation
            works = [(c, c.work) for c in calls if c.started and not c.done]
        for call, work in works:
            try:
                if work is not None and _is_ordered(call):
                    work.wait()
                elif work is not None:
                    _wait(work, [w for _, w in works if w is not None])
            except Exception as error:  # whatever the backend raises ends the step, not the process
                self._failed(error, generation)
                return
            self.moved_at = time.monotonic()
            call.done = generation == self._generation
        with self.lock:
            ended = generation == self._generation and not self.paused and all(c.done for c in calls)
        if not ended or (calls and calls[-1].last and not self._gate(lambda: generation == self._generation)):
            return
        finite = all(_is_finite(call.tensor) for call in calls if call.held)
        with self.lock:
            # Paused since then: the salvager may have found that all can be started again, and does so.
            if generation == self._generation and (self.opened or not self.paused):
                self.finite = self.finite and finite
                self._handed_out = True
                self._hand_out(calls)

    def collect_later(self, call: Collective) -> None:
        """Hand the result out when it is there, on the backend's own thread."""
        work, generation = call.work, self._generation
        if work is None or _is_ordered(call):
            self.collect([call])
            return

        def finished(future: Future[list[torch.Tensor]]) -> None:
            try:
                future.value()
            except Exception as error:
                self._failed(error, generation)
            else:
                # Noted here, since torch marks the work itself as ended only after this callback.
                call.done = generation == self._generation
                self.collect([call])

        work.get_future().then(finished)

    def break_off(self) -> None:
        """A backward pass that has sent buckets will not send the others, which the peers wait for.

        So the step is lost for all. The salvager must not start again what was sent, either.
        """
        with self.lock:
            if self.failed or self._broken_off:
                return
            self._broken_off = True
            logger.warning("%s; all members repeat the step", _BROKEN_OFF)
            if not self.paused:  # else `resume` or `fail` follows
                self._failed(GroupError(_BROKEN_OFF), self._generation)

    def end_backward(self) -> None:
        """No backward pass is under way: one that has not sent its last bucket has broken off."""
        held = [call for call in tuple(self._calls) if call.held]
        if held and not held[-1].last:
            self.break_off()

    def drain(self) -> None:
        """Wait for all of them."""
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
        """Collect the buckets of a backward pass, if all of them are there."""
        with self.lock:
            held = [call for call in self._calls if call.held]
        if held and held[-1].last:
            self.collect(held)

    # -- those who change the members ----------------------------------------------------------------

    def pause(self) -> None:
        """Start nothing more until `resume` or `fail`; what is in flight has failed or is about to."""
        with self.lock:
            if not self.failed:
                self.paused = True

    def can_salvage(self) -> bool:
        """Say whether all that was started can be started again from this replica's own gradients."""
        with self.lock:
            if self.failed or self._handed_out or self._broken_off:
                return False
            return all(not c.started or c.restore is not None for c in self._calls)

    def resume(self) -> None:
        """Start everything again, with the members that are there now."""
        for device in {call.tensor.device for call in tuple(self._calls) if call.tensor.is_cuda}:
            torch.cuda.synchronize(device)  # own gradients may still be computed, on another thread's stream
        with self.lock:
            self._generation += 1  # late news of the first attempt counts no more
            self.paused = False
            if self._broken_off:
                self._failed(GroupError(_BROKEN_OFF), self._generation)
                return
            for call in self._calls:
                if call.filled is not None:
                    torch.cuda.current_stream(call.tensor.device).wait_event(call.filled)
                if call.started and call.restore is not None:
                    call.restore()
                    call.divided_by = 1
                call.started = call.done = False
            for call in self._calls:
                self._start(call)
            single = [call for call in self._calls if not call.held]
        for call in single:  # kept back since the failure, and perhaps waited for
            self.collect_later(call)
        self._collect_held()

    def fail(self) -> None:
        """The step is lost: let everyone go who waits for a result."""
        with self.lock:
            self.failed, self.paused = True, False
            self._generation += 1
            self._hand_out(self._calls)

    # -- the watchdog --------------------------------------------------------------------------------

    def num_pending(self) -> int:
        """Count the reductions that wait for peers; takes no lock, which a hung thread might hold."""
        calls = [c for c in tuple(self._calls) if c.started and not c.done]
        works = [c.work for c in calls if c.work is not None] + list(self._unproven)
        return sum(not work.is_completed() for work in works)

    def is_stuck(self, for_s: float) -> bool:
        """Say whether a reduction has waited for so long, perhaps for the members to meet; takes no lock."""
        if self.paused or self.failed or time.monotonic() - self.moved_at < for_s:
            return False
        calls = [c for c in tuple(self._calls) if c.started and not c.done]
        return any(call.work is None or not call.work.is_completed() for call in calls)

    # -- inside --------------------------------------------------------------------------------------

    def _hand_out(self, calls: list[Collective]) -> None:
        """Complete the futures, and let go of the tensors."""
        for call in calls:
            call.hand_out()
            if call.work is not None and _is_ordered(call):
                self._unproven.append(call.work)
        self._calls = [call for call in self._calls if not call.handed_out]

    def _start(self, call: Collective) -> None:
        call.started = True
        self.moved_at = time.monotonic()
        generation = self._generation
        try:
            call.work = self._launch(call)
        except Exception as error:  # the group was aborted in this very moment, or its backend failed
            self._failed(error, generation)

    def _failed(self, error: Exception, generation: int) -> None:
        with self.lock:
            if generation != self._generation or self.failed:
                return
            self.pause()
        self._on_error(error)


def _is_ordered(call: Collective) -> bool:
    """Say whether a result is handed out in the order of a device's stream, while the CPU goes on."""
    return not call.held and call.work is not None and in_stream_order(call.work)


def _is_finite(flat: torch.Tensor) -> bool:
    sample = flat if flat.numel() <= _SAMPLE else flat[:: flat.numel() // _SAMPLE]
    if sample.dtype is not torch.float32:
        sample = sample.abs().float()
    return float(sample.dot(sample)) < _HUGE  # not so for what is no number, either


def _wait(work: Work, others: list[Work]) -> None:
    """Wait for a collective; raise what it failed of, or what one of the others has failed of meanwhile.

    A collective whose peer died may never be told, while another one on the same group was.
    """
    while True:
        try:
            work.wait(_LOOK_S)
            return
        except GroupError:
            if work.is_completed():
                break
        for other in others:
            if other is not work and other.is_completed():
                other.wait(_LOOK_S)
    work.wait(_LOOK_S)
