"""Under a plan, a process reads a lane once for all the planned ranks that it stands in for.

The steps also keep the planned number of batches while any lane has data.
"""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader

from ftkit import Lanes
from ftkit.core.place import Place
from ftkit.data.lanes.planned import PlannedLanes
from ftkit.errors import DataError
from tests.support.lanes import ME


class Job:
    """One process that takes all slots. A sample is its lane and its position, and a batch is one sample."""

    def __init__(self, plan, lengths, interleave=True, **options):
        self.plan, self.lengths, self.reads, self.index, self.bad = plan, lengths, Counter(), 0, None
        loader = DataLoader(Lanes(self.read, len(lengths), interleave=interleave), None, **options)
        self.source = PlannedLanes(loader, lambda own: [own], lambda *_: None)
        self.has_ended = False

    def read(self, lane, _):
        for at in range(self.lengths[lane]):
            self.reads[lane] += 1
            if at == self.bad:
                raise ValueError("a bad sample")
            yield f"{lane}:{at}"

    def step(self, commits=True):
        """Return the real batches of a step, by their slots."""
        draw = self.source.deal(Place(index=self.index), [ME], ME, [ME] * self.plan)
        self.index += commits
        self.has_ended = commits and draw.is_last
        self.source.settle(Place(index=self.index), {"a"} if commits else ())
        return {slot: draw.batches[slot] for slot in draw.served}

    def epoch(self):
        steps = []
        while not self.has_ended:
            steps.append([*self.step().values()])
        assert sorted(batch for step in steps for batch in step) == sorted(
            f"{lane}:{at}" for lane, length in enumerate(self.lengths) for at in range(length)
        )
        return [*map(len, steps)]

    @property
    def num_held(self):
        return sum(len(lane.loaded) for lane in set(self.source._pool._lanes.values()))


@pytest.mark.parametrize(("plan", "num_lanes", "most"), [(32, 2, 1.05), (8, 1, 1.05), (12, 2, 2.2)])
def test_the_planned_ranks_of_a_process_share_the_reader_of_a_lane(plan, num_lanes, most):
    """A lane with six cursors has two strides, and needs one reader for each."""
    job = Job(plan, [10**6] * num_lanes)
    trained = [batch for _ in range(30) for batch in job.step().values()]
    assert len(set(trained)) == 30 * plan
    assert job.reads.total() <= most * len(trained)
    assert job.num_held <= 2 * plan


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_shared_reader_gives_each_slot_its_own_batches_through_failed_steps_and_a_resume(workers):
    job, resumed = Job(3, [999], num_workers=workers), Job(3, [999], num_workers=workers)
    for step in range(20):
        if step == 12:
            resumed.source.load(job.source.save(), is_resume=True)
            job.source.close()
            resumed.index, job = job.index, resumed
        expected = {0: f"0:{4 * step}", 1: f"0:{2 * step + 1}", 2: f"0:{4 * step + 2}"}
        assert job.step(commits=False) == job.step() == expected
    job.source.close()


@settings(deadline=None, max_examples=25)
@given(st.integers(1, 7), st.lists(st.integers(0, 25), min_size=1, max_size=9).filter(any), st.booleans())
def test_only_the_last_step_of_an_epoch_lacks_batches(plan, lengths, interleave):
    """One long file would otherwise train many steps on a fraction of the planned batch."""
    assert set(Job(plan, lengths, interleave).epoch()[:-1]) <= {plan}


def test_a_long_replay_waits_until_the_small_steps_outweigh_it():
    """All ranks wait for the replay, so a job would be slow if it made one for each lane that ends."""
    job = Job(4, [150, 150, 150, 300])
    assert job.epoch() == [4] * 150 + [1] * 30 + [4] * 30
    assert job.reads.total() == 750 + 1  # One sample is read for the filler.


def test_a_shared_reader_that_has_failed_is_opened_again(monkeypatch):
    monkeypatch.setattr("ftkit.data.lanes.archives.PAUSES_S", ())
    job = Job(4, [99])
    job.bad = 5
    job.step()
    with pytest.raises(DataError):
        job.step()
    job.bad = None
    assert job.step() == {0: "0:4", 1: "0:5", 2: "0:6", 3: "0:7"}
