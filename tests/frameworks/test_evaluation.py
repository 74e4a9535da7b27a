"""The replicas divide an evaluation, and each gets the metrics of plain torch on the whole set."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import pytest
import torch

import ftkit

SCRIPT = Path(__file__).with_name("evaluation_script.py")
SAMPLES = [*range(37)]
INTERFACES = ["trainer", "lightning", "loop"]
CALLS = ["validate", "test", "predict"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def run(cluster, etcd_url, tmp_path, changed_command):
    def run(interface, *flags, replicas=2, ranks=1, dying=None):
        """Run a job, and check its metrics. Return the survivors, and their samples of each evaluation."""
        plan = {"planned_world_size": replicas * ranks, "expected_replicas": replicas, "join_timeout": 120}
        job = cluster(etcd_url, min_replicas=replicas - (dying is not None), planned_batch=1, **plan)
        job.trainer = SCRIPT
        survivors = []
        for number in range(replicas):
            words = f"trainer-{number}", "--interface", interface, "--folder", tmp_path, *flags
            words += ("--dies",) * (number == dying)
            started = job.start_ranks(*words, ranks=ranks) if ranks > 1 else [job.start(*words)]
            survivors += [] if number == dying else started
        job.wait_end(survivors, 240)
        evaluated = [[], []]
        for process in survivors:
            epoch = 0
            for row in process.rows():
                if "evaluated" in row and row["during"] is None:
                    evaluated[epoch] += row["evaluated"]
                elif "found" in row:
                    first = int(interface == "trainer" and ranks > 1)  # A group's padding is in its loss.
                    assert row["found"][first:] == pytest.approx(row["true"][first:], rel=1e-5)
                    epoch += 1
            assert epoch == 2
        return survivors, [sorted(samples) for samples in evaluated]

    return run


@pytest.mark.parametrize("interface", INTERFACES)
def test_the_survivors_of_a_kill_divide_the_lost_share_and_the_next_evaluation(run, interface):
    _, (first, second) = run(interface, replicas=3, dying=0)
    assert first == SAMPLES[4:], "the lost replica has sent only the result of the first batch"
    assert second == SAMPLES


@pytest.mark.extended
@pytest.mark.parametrize("interface", INTERFACES)
def test_the_ranks_of_two_replicas_evaluate_each_sample_once(run, interface):
    _, evaluated = run(interface, ranks=2)
    padding = SAMPLES[:3] if interface == "trainer" else []  # Accelerate fills a group's last batch.
    assert evaluated == [sorted(SAMPLES + padding)] * 2


def test_the_ranks_of_sharded_replicas_divide_the_batches_if_the_sampler_does(run):
    """All ranks of the first replica run the first batch, and a rank with a shorter share runs the last."""
    _, evaluated = run("fsdp2", "--by-rank", ranks=2)
    assert evaluated == [sorted(SAMPLES + SAMPLES[:4] + SAMPLES[36:])] * 2


@pytest.mark.extended
def test_the_ranks_of_a_sharded_replica_otherwise_evaluate_the_same_batches(run):
    assert run("fsdp2", ranks=2)[1] == [sorted(2 * SAMPLES)] * 2


@pytest.mark.extended
@pytest.mark.parametrize("flags", [(), ("--by-rank",)], ids=["by replica", "by rank"])
def test_a_sharded_replica_evaluates_the_share_of_a_lost_one(run, flags):
    _, (first, second) = run("fsdp2", *flags, ranks=2, dying=0)
    assert {*first} == {*SAMPLES[4:]}
    assert {*second} == {*SAMPLES}


@pytest.mark.extended
def test_the_ranks_of_a_sharded_replica_stay_in_step_if_the_division_is_given_up(run):
    survivors, _ = run("fsdp2", "--by-rank", "--draws", ranks=2)
    for process in survivors:
        assert {n for row in process.rows() for n in row.get("evaluated", ())} >= {*SAMPLES[4:]}


@pytest.mark.extended
@pytest.mark.parametrize("interface", INTERFACES[:2])
def test_a_model_that_collects_its_outputs_sees_all_samples_in_order_on_each_replica(run, interface):
    survivors, _ = run(interface, "--by-hand")
    assert [row["collected"] for one in survivors for row in one.rows() if "found" in row] == [SAMPLES] * 4


def test_a_loop_that_changes_the_state_leaves_it_equal_on_all_replicas(run):
    survivors, _ = run("loop", "--in-state")
    assert [one.rows()[-1]["tally"] for one in survivors] == [2 * len(SAMPLES)] * 2


@pytest.mark.extended
@pytest.mark.parametrize("interface", ["accelerate", "fabric"])
def test_an_own_loop_divides_a_loader_that_its_framework_has_prepared(run, interface):
    assert run(interface)[1] == [SAMPLES] * 2


def evaluated_afterwards(processes, *, is_padded=False):
    """Check the results of the calls after the training, and return the samples that each has evaluated."""
    evaluated = defaultdict(list)
    for process in processes:
        results = [row for row in process.rows() if "call" in row]
        assert [row["call"] for row in results][-3:] == CALLS
        for row in results:
            first = int(is_padded and "predict" not in row["call"])
            assert row["result"][first:] == pytest.approx(row["expected"][first:], rel=1e-5)
        for row in process.rows():
            evaluated[row.get("during")] += row.get("evaluated", [])
    return evaluated


@pytest.mark.parametrize("interface", INTERFACES[:2])
def test_the_calls_after_the_training_are_divided_and_survive_a_kill(run, interface):
    survivors, _ = run(interface, "--afterwards", 3, replicas=3, dying=2)
    evaluated = evaluated_afterwards(survivors)
    assert evaluated["predict alone"] == SAMPLES
    assert all(len(evaluated[call]) < 2 * len(SAMPLES) for call in CALLS), evaluated


@pytest.mark.extended
@pytest.mark.parametrize("interface", INTERFACES[:2])
def test_replicas_with_two_ranks_divide_the_calls_after_the_training(run, interface):
    survivors, _ = run(interface, "--afterwards", 4, ranks=2)
    evaluated = evaluated_afterwards(survivors, is_padded=interface == "trainer")
    undivided = len(SAMPLES) * (2 if interface == "trainer" else 4)
    assert all(len(evaluated[call]) < undivided for call in CALLS), evaluated


def test_a_loader_in_a_progress_bar_is_evaluated():
    tqdm = pytest.importorskip("tqdm").tqdm
    with ftkit.Manager(alone=True) as manager, torch.no_grad():
        total = ftkit.PlannedSum(manager)
        for batch in ftkit.parts(tqdm(torch.utils.data.DataLoader(range(5), 2), disable=True)):
            total.add(batch.sum())
        assert total.total() == 10
