"""Real replicas train on each sample of a stream in lanes once, in every framework and layout."""

import logging
import subprocess
import sys
import threading
import time
from contextlib import nullcontext, suppress

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import scripts.lanes
from ftkit import Lanes, prepare
from ftkit.errors import CheckpointMismatch
from tests.algorithms.conftest import replicas
from tests.data import lanes_script
from tests.data.jobs import Crash, Script
from tests.frameworks.conftest import cluster, plain_cluster

__all__ = ["cluster", "plain_cluster", "replicas"]


class Undeclared(IterableDataset):
    def __iter__(self):
        return iter(range(40))


def numbers(num_lanes=4, total=40):
    return DataLoader(Lanes(lambda lane, count: range(lane, total, count), num_lanes), 2)


def test_a_peek_a_failed_step_and_a_resume_change_no_batch(tmp_path, caplog):
    whole = Script(numbers()).run()
    assert sorted(whole[:40]) == sorted(whole[40:]) == [*range(40)]
    settings = {"checkpoint_dir": str(tmp_path)}
    parts = [
        Script(numbers(), stop=stop, fails=[3, 19], **settings).run(before=lambda loader: next(iter(loader)))
        for stop in (7, 20, None)
    ]
    assert [sample for part in parts for sample in part] == whole
    assert "not divided into lanes" not in caplog.text


@pytest.mark.parametrize("order", [1, -1])
def test_a_stream_cannot_gain_or_lose_its_lanes_in_the_middle_of_an_epoch(tmp_path, order):
    first, second = [numbers(), DataLoader(Undeclared(), 2)][::order]
    Script(first, stop=3, checkpoint_dir=str(tmp_path)).run()
    with pytest.raises(CheckpointMismatch, match="middle of an epoch"):
        Script(second, checkpoint_dir=str(tmp_path)).run()


def test_the_log_says_once_what_an_undeclared_stream_costs(caplog):
    caplog.set_level(logging.INFO, "ftkit.data")
    Script(DataLoader(Undeclared(), 20)).run()
    assert [one.levelname for one in caplog.records if "not divided into lanes" in one.message] == ["INFO"]


@pytest.mark.slow
@pytest.mark.parametrize(("bad", "skipped"), [(5, {1, 5}), (40, {40})])
def test_the_batch_of_a_named_replica_is_skipped_and_counted(replicas, bad, skipped):
    def run(manager, rank):
        script, seen = Script(numbers(total=41), manager=manager), []
        for batch in script.loader:
            if bad in batch and not script.loader.batches.stands_in:
                script.loader.batches._feed.skip_batches_of([manager.replica_id])
                script.fails = {manager.current_step()}
            script.train(batch)
            seen += batch.tolist() * (script.optimizer.committed and not script.loader.batches.stands_in)
        assert script.loader.batches.num_skipped == 1
        return seen

    assert sorted(x for seen in replicas(2, run) for x in seen) == sorted({*range(41)} - skipped)


@pytest.mark.slow
def test_a_batch_stays_skipped_after_its_owners_death_and_a_resume(replicas, job, tmp_path):
    def run(manager, rank):
        script = Script(numbers(), manager=manager, fails=[0], stop=1)
        with suppress(Crash), manager:
            for batch in script.loader:
                if script.fails:
                    script.loader.batches._feed.skip_batches_of(["r1"])
                script.train(batch)
                if rank == 1:
                    raise Crash
        return script.seen

    survivor, dead = replicas(2, run, min_replicas=1, expected_replicas=2, checkpoint_dir=tmp_path)
    resumed = Script(numbers(), job=job, checkpoint_dir=tmp_path).run(1)
    assert sorted(survivor + dead + resumed) == sorted({*range(40)} - {1, 5})


@pytest.mark.slow
def test_a_batch_that_one_replica_always_leaves_out_is_skipped_by_all(replicas):
    def run(manager, rank):
        script = Script(numbers(), manager=manager)
        for batch in script.loader:
            if 8 not in batch:
                script.train(batch)
        return script.seen

    assert sorted(x for seen in replicas(2, run) for x in seen) == sorted({*range(40)} - {8, 9, 12, 13})


@pytest.mark.slow
def test_a_survivor_trains_while_it_replays_a_dead_replicas_lane(replicas):
    """The replay takes a slice of time for each batch, and no step waits for more than one slice."""
    is_dead = threading.Event()

    def lane(number, _):
        for sample in range(60):
            time.sleep(0.06 * (is_dead.is_set() and sample < 10))
            yield 60 * number + sample

    def run(manager, rank):
        script = Script(DataLoader(Lanes(lane, 2), 2), manager=manager)
        with suppress(Crash), manager:
            for batch in script.loader:
                if rank == 1 and manager.current_step() == 5:
                    is_dead.set()
                    raise Crash
                script.train(batch)
        return script.seen

    survivor, dead = replicas(2, run, min_replicas=1, expected_replicas=2)
    assert sorted(survivor + dead) == [*range(120)]
    assert survivor[:16] == [*range(16)]
    assert survivor.index(70) < survivor.index(59)


@pytest.mark.slow
def test_a_filler_adds_nothing_to_accumulated_gradients(replicas):
    """One replica has three batches for the step, and the other has one and two fillers."""

    def run(manager, rank):
        model = lanes_script.Model(die_at=-1)
        loader = DataLoader(Lanes(lambda lane, _: [[0, 1, 2], [3]][lane], 2))
        wrapped, optimizer, loader = prepare(manager, model, torch.optim.SGD(model.parameters(), 1), loader)
        for batch in loader:
            with nullcontext() if loader.is_at_end else wrapped.no_sync():
                wrapped(batch)["loss"].backward()
        optimizer.step()
        return model.uses[:5].tolist()

    assert replicas(2, run) == [[-0.5, -0.5, -0.5, -0.5, 0]] * 2


CASES = {
    "plain-sharded": (2, "tar", "plain", "--shard", "--lanes", 3),
    "plain-tensor-parallel": (2, "tar", "plain", "--shard", "--twins", 2, "--workers", 1),
    "lightning": (1, "tar", "lightning", "--workers", 2),
    "fabric": (1, "parquet", "fabric"),
    "accelerate-copies": (2, "tar", "accelerate"),
    "trainer": (1, "parquet", "transformers", "--workers", 2),
    "trainer-copies": (2, "parquet", "transformers"),
}
IN_CHECK = ("plain-sharded", "lightning", "trainer")


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case in IN_CHECK else pytest.mark.extended) for case in CASES]
)
@pytest.mark.usefixtures("changed_command")
def test_each_sample_is_trained_once_per_epoch_through_a_death_and_a_join(cluster, etcd_url, tmp_path, case):
    ranks, kind, *words = CASES[case]
    scripts.lanes.write_files(tmp_path, kind, lanes_script.SIZES)
    job = cluster(etcd_url, min_replicas=2, lease_ttl=30)
    job.trainer = lanes_script.__file__

    def start(name, *more):
        arguments = (name, *words, "--folder", tmp_path, *more)
        return job.start_ranks(*arguments) if ranks > 1 else [job.start(*arguments)]

    running, lost = start("trainer-0"), start("trainer-1", "--die-at", 5)
    job.wait(lambda: not any(rank.alive for rank in lost), "the death", running, 180)
    for found in job.wait_end(running + start("trainer-1"), 180):
        assert found["uses"] == [lanes_script.EPOCHS] * sum(lanes_script.SIZES)
    assert "for the whole job" not in running[0].stderr()


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("framework", "kind", "before", "after"), [("transformers", "parquet", 2, 3), ("lightning", "tar", 3, 2)]
)
@pytest.mark.usefixtures("changed_command")
def test_accumulated_steps_train_each_sample_once_through_a_total_loss_and_another_size(
    cluster, etcd_url, tmp_path, framework, kind, before, after
):
    scripts.lanes.write_files(tmp_path, kind, lanes_script.SIZES)
    job = cluster(etcd_url, lease_ttl=30, checkpoint_dir=tmp_path / "saved", checkpoint_every=2)
    job.trainer = lanes_script.__file__

    def start(size, *more):
        words = framework, "--folder", tmp_path, "--accumulate", 3, *more
        return [job.start(f"trainer-{i}", *words, expected_replicas=size) for i in range(size)]

    lost = start(before, "--pause-at", 11)
    job.wait(lambda: all(one.rows() for one in lost), "the fourth step", lost, 180)
    job.wait(lambda: any(tmp_path.glob("saved/*/committed")), "a checkpoint", lost)
    job.end()
    for found in job.wait_end(start(after), 180):
        assert found["resumed_with"] > 0
        assert found["uses"] == [lanes_script.EPOCHS] * sum(lanes_script.SIZES)


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
def test_the_command_counts_its_three_figures():
    words = ["--format", "tar", "--faults", "3", "--at", "2000"]
    found = subprocess.run([sys.executable, scripts.lanes.__file__, *words], capture_output=True, text=True)
    assert (found.returncode, len(found.stdout.splitlines())) == (0, 3), found.stdout + found.stderr
