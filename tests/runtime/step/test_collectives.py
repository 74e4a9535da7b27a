"""Every way of waiting for a step's collectives returns."""

from __future__ import annotations

import threading
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.distributed import Work
from torch.futures import Future

from ftkit.errors import Aborted, GroupError
from ftkit.groups.halves import HalvedWork
from ftkit.groups.work import Completions, StreamWork
from ftkit.runtime.step.collectives import Collective, Collectives
from tests.conftest import wait_until


class GlooLikeWork(Work):
    """A work that completes as gloo's does: first its future with all callbacks, and then the work itself."""

    def __init__(self, tensor: torch.Tensor) -> None:
        super().__init__()
        self.tensor = tensor
        self.future: Future[list[torch.Tensor]] = Future()
        self.ended = threading.Event()

    def end(self) -> None:
        self.future.set_result([self.tensor])
        self.ended.set()

    def get_future(self) -> Future[list[torch.Tensor]]:
        return self.future

    def is_completed(self) -> bool:
        return self.ended.is_set()

    def wait(self, timeout: timedelta | None = None) -> bool:
        if not self.ended.wait(5.0 if timeout is None else timeout.total_seconds()):
            raise GroupError("it takes too long")
        return True


def begin() -> tuple[Collectives, list[GlooLikeWork]]:
    works: list[GlooLikeWork] = []

    def launch(call: Collective) -> Work:
        works.append(GlooLikeWork(call.tensor))
        return works[-1]

    collectives = Collectives(launch, lambda error: None)
    collectives.begin()
    return collectives, works


def reduce(collectives: Collectives) -> Collective:
    return collectives.reduce(Collective(collectives, torch.ones(1), average=True))


def test_a_future_that_is_taken_while_its_collective_is_in_flight_completes() -> None:
    """The callback runs on the backend's thread, and must not wait there for its own work to complete."""
    collectives, works = begin()
    future = reduce(collectives).get_future()
    backend = threading.Thread(target=works[0].end, daemon=True)
    backend.start()
    backend.join(4.0)
    assert future.done()


def test_a_collective_that_was_queued_during_a_membership_change_completes() -> None:
    """The script waits for it before the backward pass, so no bucket would collect it."""
    collectives, works = begin()
    collectives.pause()
    call = reduce(collectives)
    waiting = threading.Thread(target=call.wait, daemon=True)
    waiting.start()
    assert not works
    collectives.resume()
    works[0].end()
    waiting.join(4.0)
    assert not waiting.is_alive()


class Ended:
    """A fake session that reports the outcome of a work on a device."""

    def __init__(self) -> None:
        self.error: GroupError | None = None
        self.is_aborting = self.released = False
        self.backend = None

    def at_rest(self) -> bool:
        return True

    def problem(self) -> GroupError | None:
        return self.error

    def failed(self, message: str) -> GroupError:
        return GroupError(message)

    def ended(self, work: Work) -> None:
        """Do nothing; these tests do not count works."""


class OnDevice(GlooLikeWork):
    """A work that behaves like NCCL's: only the device waits for it."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        assert timeout is None, "torch would abort the communicator"
        return True

    def synchronize(self) -> None:
        """Make a stream wait, without blocking the CPU."""


def begin_on_device() -> tuple[Collectives, list[OnDevice], Ended, list[Exception]]:
    works: list[OnDevice] = []
    session = Ended()
    errors: list[Exception] = []

    def launch(call: Collective) -> Work:
        works.append(OnDevice(call.tensor))
        return StreamWork(works[-1], session, Completions(torch.device("cpu")))

    def failed(error: Exception) -> None:
        errors.append(error)
        collectives.fail()  # as the salvager does once a result has been released

    collectives = Collectives(launch, failed)
    collectives.begin()
    return collectives, works, session, errors


def ends_a_step(collectives: Collectives) -> threading.Thread:
    thread = threading.Thread(target=collectives.drain, daemon=True)
    thread.start()
    return thread


def test_a_device_result_is_released_in_stream_order_and_the_step_waits_for_it() -> None:
    """The script continues while the device works. Only the vote needs the outcome of the reduction."""
    collectives, works, _, errors = begin_on_device()
    assert reduce(collectives).wait()
    assert reduce(collectives).get_future().done()
    assert collectives.num_pending() == 2
    ending = ends_a_step(collectives)
    works[0].end()
    wait_until(lambda: collectives.num_pending() == 1)
    ending.join(0.1)
    assert ending.is_alive()
    works[1].end()
    ending.join(10.0)
    assert not ending.is_alive()
    assert not collectives.failed
    assert not errors


def test_a_step_fails_if_a_reduction_is_aborted_after_its_result_was_released() -> None:
    """The tensor's contents are then undefined, although torch reports the work as completed."""
    collectives, works, session, errors = begin_on_device()
    assert reduce(collectives).wait()
    ending = ends_a_step(collectives)
    session.error = Aborted("a peer is gone")
    works[0].end()
    ending.join(10.0)
    assert not ending.is_alive()
    assert collectives.failed
    assert [str(error) for error in errors] == ["a peer is gone"]


def test_the_end_of_a_backward_pass_waits_for_the_device() -> None:
    """Until then the replica's own gradients exist, so the survivors of a death can reduce them again."""
    collectives, works, _, _ = begin_on_device()

    def bucket(*, last: bool) -> Collective:
        return Collective(
            collectives, torch.ones(1), average=True, restore=lambda: None, held=True, last=last
        )

    first = collectives.reduce(bucket(last=False))
    backward = threading.Thread(target=lambda: collectives.reduce(bucket(last=True)), daemon=True)
    backward.start()
    wait_until(lambda: len(works) == 2)
    works[0].end()
    assert collectives.can_salvage()
    assert not first.handed_out
    works[1].end()
    backward.join(10.0)
    assert first.handed_out
    assert not collectives.can_salvage()


class InTwoParts(HalvedWork):
    """A reduction that runs as two collectives on a device, as a quantized one does."""

    def __init__(self, tensor: torch.Tensor, launched: list[OnDevice]) -> None:
        session = SimpleNamespace(writing=threading.Lock(), aborted=None)
        group: Any = SimpleNamespace(session=lambda: session, errored=lambda: None)
        super().__init__(group, tensor)
        self._launched = launched
        self._inner = self._turn()

    def _turn(self) -> Work:
        self._launched.append(OnDevice(self._tensor))
        return StreamWork(self._launched[-1], Ended(), Completions(torch.device("cpu")))

    def _end(self) -> None:
        """Write nothing, because the test does not read the result."""


@pytest.mark.parametrize("held", [True, False])
def test_two_part_reductions_are_queued_at_once_and_the_step_waits_for_their_end(held: bool) -> None:
    """The CPU must not wait for the device between the parts, and a slow device must not fail the step."""
    works: list[OnDevice] = []
    errors: list[Exception] = []
    collectives = Collectives(lambda call: InTwoParts(call.tensor, works), errors.append)

    def step() -> None:
        for last in (False, False, held):
            collectives.reduce(Collective(collectives, torch.ones(1), average=True, held=held, last=last))
        collectives.drain()

    thread = threading.Thread(target=step, daemon=True)
    thread.start()
    wait_until(lambda: len(works) == 6)
    thread.join(0.1)
    assert thread.is_alive()
    assert collectives.num_pending() == 3
    for work in works:
        work.end()
    thread.join(10.0)
    assert not thread.is_alive()
    assert not errors


def test_an_all_reduce_that_starts_during_the_watchdogs_check_is_not_stuck() -> None:
    """After a long forward pass, the previous all-reduce's timestamp is old."""

    class Interrupted(Collectives):
        is_armed = False

        def __getattribute__(self, name: str) -> Any:
            value = super().__getattribute__(name)
            if name == "moved_at" and self.is_armed:
                self.is_armed = False
                reduce(self)
            return value

    collectives = Interrupted(lambda call: GlooLikeWork(call.tensor), lambda error: None)
    collectives.begin()
    collectives.moved_at -= 100.0
    collectives.is_armed = True
    assert not collectives.is_stuck(50.0)
    reduce(collectives)
    collectives.moved_at -= 100.0
    assert collectives.is_stuck(50.0)
