"""A loader that reads up to the job's position does not count as hung."""

import time

import pytest
from torch.utils.data import DataLoader, IterableDataset

from ftkit.data.batches import Batches
from ftkit.runtime.activity.progress import ProgressReporter
from tests.algorithms.conftest import replicas

__all__ = ["replicas"]


@pytest.mark.slow
def test_the_keeper_sees_progress_after_each_slow_batch_of_a_replay(replicas, monkeypatch):
    published, seen, write = [], [], ProgressReporter._write
    monkeypatch.setattr(
        ProgressReporter, "_write", lambda self: published.append(self._now.since) or write(self)
    )

    class Slow(IterableDataset):
        def __iter__(self):
            for number in range(6):
                seen.append(published[-1])
                time.sleep(0.06)
                yield number

    def run(manager, _):
        batches = Batches(manager, DataLoader(Slow(), None), lambda _: None, name="data", is_plain=True)
        batches.load_state_dict({"read": 5})
        return next(batches)

    assert replicas(1, run) == [5]
    assert len(set(seen)) == 6
