"""The collectives of a step end for whoever waits for them, however they are waited for."""

from __future__ import annotations

import threading
from datetime import timedelta

import torch
from torch.distributed import Work
from torch.futures import Future

from ftkit.errors import Aborted, GroupError
from ftkit.groups.nccl import StreamWork
from ftkit.runtime.collectives import Collective, Collectives
from tests.conftest import wait_until


class GlooLikeWork(Work):
    """A work that ends as gloo's does: first its future, with all that hangs on it, and only then itself."""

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
    """Its callback runs on the backend's thread, which must not wait there for the end of its own work."""
    collectives, works = begin()
    future = reduce(collectives).get_future()
    backend = threading.Thread(target=works[0].end, daemon=True)
    backend.start()
    backend.join(4.0)
    assert future.done()


def test_a_collective_that_was_kept_back_while_the_members_changed_ends() -> None:
    """The script waits for it before backward has begun: there is no bucket that would bring it along."""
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
    """The session of a work on a device: it says what has become of it."""

    def __init__(self) -> None:
        self.error: GroupError | None = None
        self.is_aborting = self.released = False
        self.backend = None

    def problem(self) -> GroupError | None:
        return self.error

    def failed(self, message: str) -> GroupError:
        return GroupError(message)

    def ended(self, work: Work) -> None:
        """Nobody counts."""


class OnDevice(GlooLikeWork):
    """A work as NCCL's: only the device waits for it."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        assert timeout is None, "torch would abort the communicator"
        return True

    def synchronize(self) -> None:
        """Order a stream."""


def begin_on_device() -> tuple[Collectives, list[OnDevice], Ended, list[Exception]]:
    works: list[OnDevice] = []
    session = Ended()
    errors: list[Exception] = []

    def launch(call: Collective) -> Work:
        works.append(OnDevice(call.tensor))
        return StreamWork(works[-1], session)

    def failed(error: Exception) -> None:
        errors.append(error)
        collectives.fail()  # as the salvager, once a result has been handed out

    collectives = Collectives(launch, failed)
    collectives.begin()
    return collectives, works, session, errors


def ends_a_step(collectives: Collectives) -> threading.Thread:
    thread = threading.Thread(target=collectives.drain, daemon=True)
    thread.start()
    return thread


def test_a_result_on_a_device_is_handed_out_in_its_order_and_the_step_ends_when_it_is_there() -> None:
    """The script goes on while the device works; only the vote must know how the reduction has ended."""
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


def test_a_step_is_lost_whose_reduction_is_aborted_after_its_result_was_handed_out() -> None:
    """What is in the tensor then is anything, though torch says that the work is completed."""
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
    """Until then the own gradients are there, from which the survivors of a death can reduce again."""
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
