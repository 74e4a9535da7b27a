"""In a two-phase reduction the waiting thread computes, and an abort must stop that computation too."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
import torch
from torch.distributed import Work

from ftkit.errors import Aborted
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.halves import HalvedWork
from tests.conftest import wait_until
from tests.groups.ranks import in_a_group


class Slow(HalvedWork):
    """A reduction that adds one between its phases, when the test allows it."""

    def __init__(self, group: ProcessGroupGloo, tensor: torch.Tensor) -> None:
        super().__init__(group, tensor)
        self.turning, self.may_turn = threading.Event(), threading.Event()
        self._inner = group.barrier()
        wait_until(self._inner.is_completed)

    def _turn(self) -> Work:
        self.turning.set()
        self.may_turn.wait(15)
        self._tensor.add_(1)
        return self._group.barrier()

    def _end(self) -> None:
        pass


def test_nothing_is_written_after_an_abort() -> None:
    """By then the tensor holds this replica's own gradients again, for the next quorum."""

    def abort_first(group: ProcessGroupGloo) -> float:
        work = Slow(group, tensor := torch.zeros(1))
        work.may_turn.set()
        group.abort()
        with pytest.raises(Aborted):
            work.wait()
        return tensor.item()

    assert in_a_group(1, abort_first) == [0]


def test_an_abort_waits_for_a_thread_that_is_writing() -> None:
    def abort_meanwhile(group: ProcessGroupGloo) -> bool:
        work = Slow(group, torch.zeros(1))
        with ThreadPoolExecutor() as pool:
            pool.submit(work.wait)
            assert work.turning.wait(15)
            _, waiting = wait([pool.submit(group.abort)], 0.2)
            work.may_turn.set()
        return bool(waiting)

    assert in_a_group(1, abort_meanwhile) == [True]


def test_only_one_of_two_waiting_threads_computes() -> None:
    """The training thread may finish its backward pass just as the retry thread restarts the reductions."""

    def wait_twice(group: ProcessGroupGloo) -> float:
        work = Slow(group, tensor := torch.zeros(1))
        with ThreadPoolExecutor() as pool:
            wait([pool.submit(work.wait) for _ in range(2)], 0.2)
            work.may_turn.set()
        return tensor.item()

    assert in_a_group(1, wait_twice) == [1]
