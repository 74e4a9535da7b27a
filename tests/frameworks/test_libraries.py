"""A library that asks `torch.distributed` is named in a warning, and its replacement gives DDP's result."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import ftkit
from ftkit.data.batches import Batches
from ftkit.errors import ConfigError
from tests.algorithms.conftest import replicas
from tests.conftest import install_apart

__all__ = ["replicas"]

PACKAGES = (
    "webdataset==1.0.2", "torchdata==0.11.0", "sentence-transformers==6.3.0", "open_clip_torch==4.3.0",
    "timm==1.0.32", "torchvision==0.28.0", "braceexpand", "pillow", "ftfy", "wcwidth", "tiktoken",
)  # fmt: skip

RUN_CASES = """
import pathlib, sys, torch
if not torch.version.cuda:  # The published torchvision then cannot load these operators, which no case uses.
    for name in ("nms", "qnms"):
        torch.library.define(f"torchvision::{name}", "(Tensor boxes, Tensor scores, float limit) -> Tensor")
from tests.frameworks.library_cases import main
main(sys.argv[1], pathlib.Path(sys.argv[2]))
"""


def stepper(manager: ftkit.Manager, loss: torch.nn.Module | None = None) -> Any:
    model = torch.nn.Linear(1, 1)
    model.loss = loss
    ftkit.replicate(manager, model)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    manager.register_state({"model": model})

    def step() -> None:
        optimizer.zero_grad()
        model(torch.rand(1)).backward()
        optimizer.step()

    return step


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "world_size", "stops"), [(2, 1, True), (2, 2, False), (1, 1, False)])
def test_a_stream_that_is_split_for_one_group_is_refused(replicas, caplog, groups, world_size, stops):
    """The replicas would read the same samples, and random augmentations would hide that."""
    datasets = pytest.importorskip("datasets")
    from datasets.distributed import split_dataset_by_node

    def run(manager, rank):
        stream = datasets.Dataset.from_dict({"n": range(4)}).to_iterable_dataset()
        stream, step = split_dataset_by_node(stream, rank % world_size, world_size), stepper(manager)
        for _ in DataLoader(stream):
            step()

    with pytest.raises(ConfigError, match="for the whole job: IterableDataset") if stops else nullcontext():
        replicas(groups, run)
    assert "for the whole job" not in caplog.text


@pytest.mark.slow
def test_a_loss_is_named_if_it_is_part_of_a_model(replicas, caplog):
    pytest.importorskip("datasets")
    kind = type("ClipLoss", (torch.nn.Module,), {"__module__": "open_clip.loss"})

    def run(manager, _):
        step = stepper(manager, type("OwnLoss", (kind,), {})())
        for _ in manager.steps(2):
            step()

    replicas(2, run)
    assert caplog.text.count("for the whole job: OwnLoss.") == 2


class Shuffled(IterableDataset):
    def __init__(self, seed: int) -> None:
        self._order = random.Random(seed).sample(range(16), 16)

    def __iter__(self) -> Any:
        return iter(self._order)


@pytest.mark.slow
@pytest.mark.parametrize("differs", [True, False])
def test_replicas_that_divide_a_stream_notice_that_they_shuffle_it_differently(replicas, caplog, differs):
    """Under DDP, Accelerate reads the stream on one rank, so a shuffle needs no seed there."""
    splits = pytest.importorskip("accelerate").DataLoaderConfiguration()
    pytest.importorskip("accelerate").PartialState(cpu=True)

    def run(manager, rank):
        loader, step = DataLoader(Shuffled(rank * differs), 2), stepper(manager)
        batches = Batches(manager, loader, lambda _: None, name="data", splits=splits, restarts=True)
        return [x for _ in range(2) for batch in batches if not step() for x in batch.tolist()]

    first, second = replicas(2, run)
    assert (sorted(first + second) != sorted([*range(16)] * 2)) == differs
    assert caplog.text.count("first batches differ") == 2 * differs, "one replica warns in each epoch"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory, etcd_url: str) -> Path:
    """Run all cases of `library_cases`, and return the folder with their results."""
    if not torch.__version__.startswith("2.13."):
        pytest.skip("this torchvision goes with torch 2.13")
    made, root = tmp_path_factory.mktemp("libraries"), Path(__file__).parents[2]
    env = os.environ | {"PYTHONPATH": install_apart(made / "packages", *PACKAGES)}
    subprocess.run([sys.executable, "-c", RUN_CASES, etcd_url, made], env=env, cwd=root, check=True)
    return made


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("ranks", [1, 2])
def test_each_library_is_named_until_it_is_ported_and_then_gives_the_result_of_ddp(folder: Path, ranks: int):
    found = json.loads((folder / f"{ranks}.json").read_text())
    for unchanged, ported in zip(found["unchanged"], found["ported"], strict=True):
        ddp = found["ddp"][ported["rank"]]
        assert unchanged["named"] == [sorted([*ddp["samples"], *ddp["gradients"]])]
        assert not ported["named"]
        assert not ported["refusal"]
        assert ported["samples"] == ddp["samples"]
        torch.testing.assert_close(ported["gradients"], ddp["gradients"], rtol=1e-4, atol=1e-5)
        assert "cannot reach the other replicas" in unchanged["refusal"]


@pytest.mark.extended
@pytest.mark.timeout(600)
def test_a_framework_refuses_a_training_loader_that_splits_archives_by_node(folder: Path):
    """A script that has divided the archives among the replicas may use it within each group."""
    for ranks in (1, 2):
        for kind, verdicts in json.loads((folder / f"{ranks}.json").read_text())["refused"].items():
            assert set(verdicts) == {"refused" if kind in ("split", "WebLoader") else "accepted"}, kind
