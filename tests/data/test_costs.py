"""With `lengths`, the ranks get about equal work, and still train the model of plain torch."""

import copy
import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, Subset

import ftkit
from ftkit.data.costs import Lengths
from ftkit.data.sources.prefetch import Prefetcher
from ftkit.errors import ConfigError, StateDiffers
from tests.algorithms.conftest import replicas
from tests.support.planned import ROWS, assert_equal, loss_of, network, plain_torch, train

__all__ = ["replicas"]

PLAN = 6
LENGTHS = [100 if at in (0, 14, 27, 46) else 1 for at in range(len(ROWS))]
"""With two samples per batch, each of the four steps has one costly batch. Its slot is 0, 1, 1 and 5."""
DRAWS = [step.split(2) for step in ROWS.split(2 * PLAN)]
TWO = {"planned_world_size": PLAN, "expected_replicas": 2}


def fit(manager, net, loader, lengths, in_part=lambda: None):
    """Train for one epoch, and return the state and this rank's number of parts in each step."""
    counts = {}

    def body(model, _, batch):
        loss_of(model, batch).backward()
        passes.append(in_part())

    def after():
        counts[manager.current_step()] = len(passes)
        passes.clear()

    passes = []
    loader = ftkit.prepare(manager, loader, lengths=lengths, divided=False)
    return train(manager, net, loader, body=body, after=after), [*counts.values()]


def on_two_replicas(replicas, lengths, **options):
    start = network(nn.BatchNorm1d(4))
    return replicas(
        2,
        lambda manager, at: fit(manager, copy.deepcopy(start), DataLoader(ROWS, 2, **options), lengths[at]),
        **TWO,
    )


def test_the_rank_with_a_costly_batch_runs_fewer_parts_and_the_model_stays_the_same(replicas):
    found = on_two_replicas(replicas, [LENGTHS, torch.tensor(LENGTHS)])
    assert [counts[1:] for _, counts in found] == [[5, 5, 2], [1, 1, 4]]  # The first step has a trial.
    for state, _ in found:
        assert_equal(state, plain_torch(network(nn.BatchNorm1d(4)), DRAWS))


@pytest.mark.parametrize("other", [LENGTHS[::-1], None])
def test_replicas_with_different_lengths_take_the_parts_in_turn(replicas, other, caplog):
    for state, counts in on_two_replicas(replicas, [LENGTHS, other]):
        assert counts == [3] * 4
        assert_equal(state, plain_torch(network(nn.BatchNorm1d(4)), DRAWS))
    assert "different `lengths`" in caplog.text


def test_a_replica_that_deals_a_step_differently_must_leave(replicas):
    """The samplers differ only after the batches that the check of the order compares."""
    start = network()

    def run(manager, at):
        order = [*range(48), *np.roll(range(48), 2 * at).tolist()]
        try:
            return fit(manager, copy.deepcopy(start), DataLoader(ROWS, 2, sampler=order), LENGTHS)[0]
        except StateDiffers as error:
            return error

    state, error = replicas(2, run, **TWO, min_replicas=1, join_timeout=30)
    assert "different positions" in str(error)
    assert_equal(state, plain_torch(network(), DRAWS * 2))


@pytest.mark.slow
def test_the_workers_prefetch_the_batches_that_the_costs_deal(replicas, monkeypatch):
    """The replicas are threads, so a forked worker could inherit a lock that the other replica holds."""
    taken, take = [], Prefetcher._take
    monkeypatch.setattr(Prefetcher, "_take", lambda self: taken.append(take(self)) or taken[-1])
    on_two_replicas(replicas, [LENGTHS] * 2, num_workers=1, multiprocessing_context="spawn")
    later = [batch for batch in taken if batch[0].tolist() in ROWS[4 * PLAN :].tolist()]
    assert len(later) == 2 * PLAN  # The first step loads twice, to check that the batches are repeatable.


def test_a_batch_costs_as_much_as_its_padded_samples():
    values = np.array([3.0, 0, 5])
    lengths = Lengths(values, DataLoader(ROWS[:3]))
    values[:] = 9
    assert [lengths.cost_of(indices) for indices in ([0, 1], [0, 1, 2], 2, [])] == [6, 15, 5, 0]
    assert Lengths(values, DataLoader(ROWS[:3]), is_required=False).cost_of([[0], [1, 2]]) == 1


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(ROWS)


def test_wrong_lengths_are_refused_at_once():
    loader = DataLoader(Subset(ROWS, range(3)))
    cases = [
        ([loader], [1, 2], "has 2 entries, but the dataset has 3 samples"),
        ([loader], [1, -2, 3], "entry 1 is -2"),
        ([loader], torch.tensor([1, 2, torch.nan]), "entry 2 is nan"),
        ([loader], [np.inf, 2, 3], "entry 0 is inf"),
        *(([loader], wrong, "flat list") for wrong in (3, ["1", "2", "3"], [[1], [2], [3, 4]], [1, None, 3])),
        ([DataLoader(Stream())], LENGTHS, "reads a dataset by index"),
        ([ROWS.split(1)], LENGTHS, "reads a dataset by index"),
        ([network()], [1, 2, 3], "for one unprepared loader"),
        ([loader, loader], [1, 2, 3], "for one unprepared loader"),
    ]
    with ftkit.Manager(alone=True, planned_world_size=2, handle_sigterm=False) as manager:
        for objects, lengths, message in cases:
            with pytest.raises(ConfigError, match=message):
                ftkit.prepare(manager, *objects, lengths=lengths)
        with pytest.raises(ConfigError, match=r"has yielded \['a'\]"):
            fit(manager, network(), DataLoader({"a": ROWS[0]}, sampler=["a"]), [1])
    with (
        ftkit.Manager(alone=True, planned_batch=False, handle_sigterm=False) as manager,
        pytest.raises(ConfigError, match="needs the planned batch"),
    ):
        ftkit.prepare(manager, loader, lengths=[1, 2, 3])


def run_rank(way, folder):
    """Run one rank of the jobs below."""
    layers = {"killed": [nn.BatchNorm1d(4), nn.Dropout(0.2)], "sharded": []}.get(way, [nn.BatchNorm1d(4)])
    net = network(*layers)
    if way == "sharded":
        dist.init_process_group("gloo")
        fully_shard(net, mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))
    manager = ftkit.Manager(planned_world_size=12 if way == "sharded" else PLAN)
    if way == "sharded":
        ftkit.replicate(manager, net)

    def in_part():
        if way == "killed" and manager.current_step() == 1 and os.environ["FTKIT_REPLICA_INDEX"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)

    lengths = LENGTHS[::-1] if way == "unequal" and manager.settings.group_rank else LENGTHS
    state, counts = fit(manager, net, DataLoader(ROWS, 1 if way == "sharded" else 2), lengths, in_part)
    state = {name: one.full_tensor() if way == "sharded" else one for name, one in state.items()}
    torch.save((state, counts[-2:]), Path(folder, f"{os.getpid()}.pt"))
    manager.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "groups", "ranks", "counts"),
    [
        ("killed", 3, 1, [[1, 4], [5, 2]]),
        ("copies", 1, 2, [[1, 4], [5, 2]]),
        ("unequal", 1, 2, [[3, 3]] * 2),
        ("sharded", 2, 2, [[1, 4], [1, 4], [5, 2], [5, 2]]),
    ],
)
def test_a_dealt_job_has_the_weights_and_buffers_of_the_undealt_one(
    way, groups, ranks, counts, tmp_path, etcd_url, job
):
    command = [sys.executable, "-m", "ftkit", "launch", f"--groups={groups}", f"--nproc-per-group={ranks}"]
    command += [f"--etcd={etcd_url}", f"--job={job}", "--max-restarts=0", "--", __file__, way, str(tmp_path)]
    root = {"PYTHONPATH": str(Path(__file__).parents[2])}
    done = subprocess.run(command, env=os.environ | root, capture_output=True, text=True, timeout=150)
    found = [torch.load(path) for path in tmp_path.glob("*.pt")]
    assert sorted(own for _, own in found) == counts, done.stdout + done.stderr
    if way == "killed":  # Plain torch would draw other masks.
        with ftkit.Manager(alone=True, planned_world_size=PLAN, handle_sigterm=False) as manager:
            expected = train(manager, network(nn.BatchNorm1d(4), nn.Dropout(0.2)), DataLoader(ROWS, 2))
    else:
        expected = plain_torch(network() if way == "sharded" else network(nn.BatchNorm1d(4)), DRAWS)
    for state, _ in found:
        assert_equal(state, expected)


if __name__ == "__main__":
    run_rank(*sys.argv[1:])
