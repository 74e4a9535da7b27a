"""Groups whose ranks hold copies of an unsharded model train one model, as DDP does over all ranks."""

from __future__ import annotations

import signal
from collections import defaultdict
from pathlib import Path

import pytest
import torch

from ftkit.checkpoint.store import CheckpointStore

pytestmark = pytest.mark.slow


@pytest.fixture
def plain(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[1])
    import copies_trainer

    return copies_trainer


@pytest.fixture
def job(cluster, etcd_url):
    def make(**settings):
        c = cluster(etcd_url, **{"expected_replicas": 2, **settings})
        c.trainer = Path(__file__).parents[1] / "copies_trainer.py"
        return c

    return make


def steps_of(rank):
    return [row for row in rank.rows() if "at" in row]


def reach(c, ranks, step):
    c.wait(
        lambda: all(any(row["at"] >= step for row in steps_of(rank)) for rank in ranks), f"step {step}", ranks
    )


def batches_of(ranks):
    found = defaultdict(set)
    for row in (row for rank in ranks for row in steps_of(rank)):
        found[row["at"]].update(row["samples"])
    return [sorted(found[step]) for step in sorted(found)]


def assert_like_one_process(plain, flags, batches, results):
    data, model, optimizer = plain.make({"norm"} if "sync" in flags else (), 0)
    for batch in batches:
        optimizer.zero_grad()
        plain.loss_of(model(data[batch][1]), data[batch][1]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    for result in results:
        for name, value in model.state_dict().items():
            torch.testing.assert_close(torch.tensor(result["state"][name], dtype=value.dtype), value)


@pytest.mark.parametrize(
    ("flags", "num_groups"),
    [
        ("unseeded sync drops", 2),
        ("connected gather", 1),
        pytest.param("flips", 2, marks=pytest.mark.extended),
    ],
)
@pytest.mark.usefixtures("changed_command")
def test_all_ranks_train_one_model_on_each_sample_once(job, plain, flags, num_groups):
    c = job(expected_replicas=num_groups, digest_every=1)
    ranks = [
        c.start_ranks(f"trainer-{i}", *(flags.split() if not i or "flips" not in flags else ()))
        for i in range(num_groups)
    ]
    ranks = [rank for group in ranks for rank in group]
    results, batches = c.wait_end(ranks), batches_of(ranks)
    assert sorted(i for rank in ranks for row in steps_of(rank) for i in row["samples"]) == [
        *range(plain.SAMPLES)
    ]
    assert [(one["rank"], one["size"], one["mean"]) for one in results] == [
        (i, len(ranks), (len(ranks) - 1) / 2) for i in range(len(ranks))
    ]
    assert {row["length"] for rank in ranks for row in rank.rows() if "length" in row} == {len(batches)}
    assert_like_one_process(plain, flags, batches, results)
    assert "OWN MODEL" not in ranks[0].stderr()
    assert ("rank 0 of trainer-0 diverged" in ranks[0].stderr()) == ("flips" in flags)


def test_the_job_survives_the_loss_of_a_rank_and_of_all_ranks_and_stores_the_state_once(job, plain, tmp_path):
    c, flags = job(checkpoint_dir=tmp_path / "saved", checkpoint_every=5, join_timeout=5), ("global", "large")
    c.hold_at(6)
    a, b = c.start_ranks("trainer-0", *flags), c.start_ranks("trainer-1", *flags)
    reach(c, [*a, *b], 5)
    b[1].signal(signal.SIGKILL)
    c.hold_at(9)
    reach(c, a, 8)
    b[0].process.wait(30)
    b = c.start_ranks("trainer-1", *flags)
    c.wait(lambda: a[0].events("closing"), "the joiner", [*a, *b])
    c.hold_at(18)
    reach(c, [*a, *b], 17)
    c.wait(lambda: a[0].events("checkpoint"), "a checkpoint")
    received = [event for rank in b for kind in ("healed", "copied_ahead") for event in rank.events(kind)]
    assert 1 < sum(one["bytes"] - one.get("bytes_from_group", 0) for one in received) / 2**24 < 1.5
    before = [*c.groups]
    for rank in (*a, *b):
        rank.process.kill()
    c.hold_at(None)
    ranks = [rank for i in range(2) for rank in c.start_ranks(f"trainer-{i}", *flags)]
    results = c.wait_end(ranks)
    assert all(rank.events("resumed") for rank in ranks)
    assert_like_one_process(plain, flags, batches_of([*before, *ranks]), results)
    drawn = [{row["drawn"] for row in steps_of(rank)} for rank in ranks]
    assert len(set.union(*drawn)) == sum(map(len, drawn)), "each rank has its own random numbers"
    newest = CheckpointStore(str(tmp_path / "saved")).checkpoints()[0]
    assert sum(shard.size for shard in newest.manifest.shards.values()) < 2.1 * 4 * 2**22


def test_the_ranks_of_a_group_stay_equal_between_the_rounds_of_local_training(job, plain):
    """The steps take turns to assign the gradients, to run backward, and to do both."""
    c, flags = job(), ("local", "unseeded", "norm", "mixes")
    groups = [c.start_ranks(f"trainer-{i}", *flags) for i in range(2)]
    ranks = [rank for group in groups for rank in group]
    results = c.wait_end(ranks)
    assert sorted(i for rank in ranks for row in steps_of(rank) for i in row["samples"]) == [
        *range(plain.SAMPLES)
    ]
    for first, second in groups:
        assert [row["weights"] for row in steps_of(first)] == [row["weights"] for row in steps_of(second)]
    for name in ("0.weight", "1.running_mean"):
        assert all(result["state"][name] == results[0]["state"][name] for result in results)


@pytest.mark.parametrize(
    ("flag", "message"), [("skips", "has skipped a batch alone"), ("omits", "must make the same calls")]
)
def test_a_rank_that_skips_work_alone_in_local_training_is_reported(job, flag, message):
    """Its group would otherwise wait for an hour in silence."""
    c = job(expected_replicas=1, timeout=3)
    ranks = c.start_ranks("trainer-0", "local", flag)
    c.wait(lambda: message in f"{ranks[0].stderr()} {ranks[0].rows()[-1:]}", "the message")


@pytest.mark.extended
@pytest.mark.parametrize(("flags", "settings"), [("local", {}), ("norm", {"transport": "pg"})])
@pytest.mark.usefixtures("changed_command")
def test_a_group_joins_a_running_job(job, flags, settings):
    c = job(expected_replicas=1, **settings)
    a = c.start_ranks("trainer-0", "endless", flags)
    reach(c, a, 3)
    b = c.start_ranks("trainer-1", "endless", "unseeded", flags)
    c.wait(lambda: all(len(steps_of(rank)) > 5 for rank in b), "the joiner's steps", [*a, *b])
    first, second = ([row["weights"] for row in steps_of(rank)[:5]] for rank in b)
    assert first == second
    assert not a[0].events("drifted")


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_group_with_a_hung_rank_is_excluded(job):
    c = job(timeout=3)
    a, b = c.start_ranks("trainer-0", "endless"), c.start_ranks("trainer-1", "endless", "hangs")
    reach(c, a, 30)
    assert max(row["at"] for row in steps_of(b[0])) < 10
