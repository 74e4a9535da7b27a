"""Tests of how the step timer divides the training thread's time, on a clock that the test advances."""

from __future__ import annotations

import threading
from contextlib import ExitStack

import pytest
import torch

from ftkit.runtime.activity import loading
from ftkit.runtime.activity import timer as timer_module
from ftkit.runtime.activity.loading import time_loaders
from ftkit.runtime.activity.timer import StepTimer, Use


class Clocked(StepTimer):
    now = 0.0

    def work(self, seconds):
        self.now += seconds

    def split(self):
        return {use.name.lower(): seconds for use, seconds in zip(Use, self.take(), strict=True) if seconds}


@pytest.fixture
def timer(monkeypatch):
    made = Clocked()
    monkeypatch.setattr(timer_module, "monotonic", lambda: made.now)
    made.start()
    return made


def test_a_gap_counts_as_loading_except_for_the_sections_in_it(timer):
    timer.open_gap()
    timer.work(1)
    with timer.spend(Use.COMPUTE):
        timer.work(10)
    with timer.spend(Use.CHECKPOINT):
        waiting = timer.begin_wait()
        timer.work(100)
        timer.end_wait(waiting)
    timer.work(2)
    timer.close_gap()
    timer.open_gap()  # No forward pass follows the step's last backward pass.
    timer.work(20)
    assert timer.own() == (3, 30)
    assert timer.split() == {"data": 3, "compute": 30, "checkpoint": 100}


def test_torchs_loader_is_measured_directly_until_the_manager_closes(timer):
    batches = iter(torch.utils.data.DataLoader(range(4), collate_fn=lambda _: timer.work(5)))
    with ExitStack() as opened:
        time_loaders(timer, opened)
        timer.open_gap()
        timer.work(1)  # such as logging
        next(batches)
        timer.close_gap()
        assert timer.split() == {"data": 5, "compute": 1}
        prefetcher = threading.Thread(target=next, args=(batches,))
        prefetcher.start()
        prefetcher.join()
    next(batches)
    assert timer.split() == {"compute": 10}


def test_the_work_of_a_failed_attempt_is_kept_apart(timer):
    timer.work(3)
    with timer.spend(Use.QUORUM):
        timer.work(7)
    timer.discard()
    timer.work(2)
    assert timer.split() == {"compute": 2, "quorum": 7, "discarded": 3}


def test_a_wait_continues_after_a_checkpoint_has_stalled_the_vote(timer):
    waiting = timer.begin_wait()
    with timer.spend(Use.CHECKPOINT):
        timer.work(3)
    timer.work(2)
    timer.end_wait(waiting)
    assert timer.split() == {"checkpoint": 3, "wait": 2}


def test_torchs_loader_is_restored_when_the_last_measurement_ends(monkeypatch):
    iterator = torch.utils.data.dataloader._BaseDataLoaderIter
    # Earlier tests may have left managers open.
    monkeypatch.setattr(loading, "_NEXT", loading.Patch(iterator, "__next__", loading._timed))
    original = iterator.__next__
    with ExitStack() as opened:
        time_loaders(StepTimer(), opened)
        assert iterator.__next__ is not original
    assert iterator.__next__ is original
