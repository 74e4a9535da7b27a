"""A loader that reads up to the job's position does not count as hung, and notices other data."""

import time

import pytest
from torch.utils.data import DataLoader, IterableDataset

from ftkit import Lanes
from ftkit.data.batches import Batches
from ftkit.errors import JobMismatch
from ftkit.runtime.activity.progress import ProgressReporter
from tests.algorithms.conftest import replicas
from tests.data.jobs import Script
from tests.support.number_stream import Numbers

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


@pytest.mark.parametrize(
    ("numbers", "is_changed"),
    [(range(20), False), (range(30), False), (range(1, 20), True), (range(4), True)],
)
def test_a_lone_replica_says_that_its_stream_has_changed(tmp_path, caplog, numbers, is_changed):
    Script(DataLoader(Numbers(range(20)), 2), stop=3, checkpoint_dir=str(tmp_path)).run(1)
    found = Script(DataLoader(Numbers(numbers), 2), checkpoint_dir=str(tmp_path)).run(1)
    assert ("its data has changed, unless it is random" in caplog.text) == is_changed
    assert is_changed or found == [*numbers[6:]]


@pytest.mark.slow
@pytest.mark.parametrize("noise", [0.0, 0.5])
def test_a_resume_refuses_a_changed_stream_unless_it_is_random(replicas, tmp_path, noise):
    def first(manager, _):
        Script(DataLoader(Numbers(range(40), noise), 2), stop=3, manager=manager).run(1)

    def resume(stream):
        return [*map(int, Script(DataLoader(stream, 2), checkpoint_dir=str(tmp_path), job=job).run(1))]

    (job,) = set(
        replicas(2, lambda *given: first(*given) or given[0].settings.job, checkpoint_dir=str(tmp_path))
    )
    if noise:
        assert resume(Numbers(range(40), noise)) == [*range(12, 40)]
        return
    with pytest.raises(JobMismatch, match=r"its data has changed\. .*revision=1"):
        resume(Numbers(range(1, 40)))
    assert resume(Lanes(lambda *_: Numbers(range(1, 40)), 1, revision=1)) == [*range(1, 40)]
