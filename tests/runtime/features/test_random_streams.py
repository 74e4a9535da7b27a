"""Each rank keeps its own stream of random numbers across heals and resumes."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import ftkit
from ftkit.runtime.state.generators import RandomGenerator
from tests.runtime import random_trainer
from tests.runtime.cluster import Cluster, Group
from tests.support.checkpoint_job import Job

MakeCluster = Callable[..., Cluster]


def uninterrupted(seed: int, steps: int) -> list[list[float]]:
    own = random_trainer.seed(seed)
    return [random_trainer.draw(own) for _ in range(steps)]


def drawn(group: Group) -> dict[int, list[float]]:
    return {row["step"]: row["drawn"] for row in group.commits()}


def check_separate(groups: list[Group]) -> None:
    """Check that no number is drawn twice, except from the generator that all ranks have seeded alike."""
    numbers = [number for g in groups for row in g.commits() for number in enumerate(row["drawn"])]
    assert len(set(numbers)) == len(numbers)
    shared: dict[int, float] = {}
    assert all(shared.setdefault(r["step"], r["shared"]) == r["shared"] for g in groups for r in g.commits())


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_each_rank_resumes_its_own_stream_and_a_new_replica_gets_another(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """Two replicas of two ranks are killed, and three resume. The third has the first one's seed."""
    job = Job(cluster(etcd_url), etcd_url)
    job.cluster.trainer = Path(random_trainer.__file__)
    first = job.start(2, "--hold-at", 7, ranks=2, checkpoint_every=5, min_replicas=2)
    job.cluster.wait(lambda: job.steps() == [5], "a checkpoint", first)
    job.stop(first)
    job.empty_etcd()
    second = job.start(3, "--steps", 9, ranks=2, min_replicas=3)
    job.cluster.wait_end(second)
    for before, after, seed in zip(first, second, (0, 1, 10, 11), strict=False):
        assert min(drawn(after)) == 5
        assert drawn(before) | drawn(after) == dict(enumerate(uninterrupted(seed, 9)))
    check_separate(second)


@pytest.mark.slow
def test_a_joiner_copies_only_the_generators_that_were_equal_on_all_replicas(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """The first replica has trained alone, so only the scripts' seeds show which generators those are."""
    c = cluster(etcd_url)
    c.trainer = Path(random_trainer.__file__)
    groups = [c.start("trainer-0")]
    c.wait_together(groups)
    groups.append(c.start("trainer-1"))
    c.wait_together(groups)
    c.finish(groups)
    check_separate(groups)


@pytest.mark.slow
def test_a_replica_whose_final_state_differs_writes_no_part_of_the_final_checkpoint(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """Otherwise the checkpoint would be a mixture of two models."""
    job = Job(cluster(etcd_url), etcd_url)
    job.cluster.trainer = Path(random_trainer.__file__)
    kept, flipped = job.start(2, "--steps", 3, "--flip", min_replicas=2)
    job.cluster.wait(lambda: not (kept.alive or flipped.alive), "both to end")
    assert (kept.process.returncode, bool(flipped.process.returncode)) == (0, True)
    assert "trainer-1 diverged from trainer-0" in flipped.stderr()
    [final] = job.store.checkpoints()
    assert job.store.reader(final).own(0).keys() == {"trainer-0"}
    assert job.store.read(final)["user"]["model"]["1.weight"].all()


def train(folder: Path | None, steps: int) -> torch.Tensor:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(16, 1))
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    state = {"model": model, "optimizer": inner}
    with ftkit.Manager(state=state, alone=True, checkpoint_dir=folder) as manager:
        optimizer = ftkit.Optimizer(manager, inner)
        manager.join()
        data = torch.randn(4, 16)
        while manager.current_step() < steps:
            optimizer.zero_grad()
            model(data).square().mean().backward()
            optimizer.step()
    return model[1].weight


def test_a_resume_changes_neither_the_dropout_masks_nor_the_numbers_of_the_setup(tmp_path: Path) -> None:
    """The script generates its data after the checkpoint is loaded, and trains on after a final one."""
    train(tmp_path, 3)
    assert train(tmp_path, 6).equal(train(None, 6))


@pytest.mark.parametrize(
    "make",
    [torch.Generator, random.Random, np.random.RandomState, np.random.default_rng]
    + [lambda kind=kind: np.random.Generator(kind()) for kind in (np.random.Philox, np.random.MT19937)],
)
def test_every_kind_of_generator_is_saved_and_seeded(make: Callable[[], Any]) -> None:
    one, other = RandomGenerator(make()), RandomGenerator(make())
    one.seed(1)
    other.seed(2)
    assert other.state_dict() != one.state_dict()
    other.load_state_dict(one.state_dict())
    assert other.state_dict() == one.state_dict()


@pytest.mark.parametrize("number", [2, 20])
def test_more_generators_than_the_vote_tells_apart_get_a_warning(number: int, caplog: Any) -> None:
    generators = {f"stream{index}": random.Random(0) for index in range(number)}
    with ftkit.Manager(state=generators, alone=True) as manager:
        manager.start_step()
    assert ("compared together" in caplog.text) == (number == 20)
