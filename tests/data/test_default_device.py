"""Loaders work as in plain torch when the script has made the GPU its default device."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

import ftkit
from ftkit.data.randomness import Randomness, decode, encode
from tests.algorithms.hsdp_world import Place, World, manager

pytestmark = [pytest.mark.gpu, pytest.mark.slow]


class Numbers(Dataset):
    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> tuple[int, int]:
        worker = get_worker_info()
        return index, worker.seed if worker else 0


class Shuffled(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(8).tolist())


class GlobalShuffle:
    def __len__(self) -> int:
        return 8

    __iter__ = Shuffled.__iter__


def own_generator() -> torch.Generator:
    return torch.Generator("cuda").manual_seed(1)


LOADERS = {
    "in order": lambda: DataLoader(Numbers(), 2, collate_fn=list),
    "shuffled": lambda: DataLoader(Numbers(), 2, shuffle=True, generator=own_generator(), collate_fn=list),
    "own sampler": lambda: DataLoader(Numbers(), 2, sampler=GlobalShuffle(), collate_fn=list),
    "workers": lambda: DataLoader(Numbers(), 2, num_workers=1, collate_fn=list),
    "stream": lambda: DataLoader(Shuffled(), 2, collate_fn=list),
}


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory, etcd_url: str) -> Iterator[World]:
    with closing(World(tmp_path_factory.mktemp("one"), etcd_url, groups=1, ranks=1, device="cuda")) as made:
        made.are_daemons = False
        yield made


def train(settings: dict[str, Any], create: Any) -> list[Any]:
    """Return the batches of two epochs."""
    model, seen = torch.nn.Linear(1, 1), []
    with manager(settings) as own:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer, loader = ftkit.prepare(own, model, optimizer, create(own))
        torch.manual_seed(2)
        for _ in own.epochs(2):
            for batch in loader:
                optimizer.zero_grad()
                model(torch.ones(1)).backward()
                optimizer.step()
                seen.append(batch)
    return seen


def plain_and_prepared(_: Place, settings: dict[str, Any], name: str) -> Any:
    torch.set_default_device("cuda")
    torch.manual_seed(2)
    loader = LOADERS[name]()
    return [*loader, *loader], train(settings, lambda _: LOADERS[name]())


@pytest.mark.parametrize("name", LOADERS)
def test_a_prepared_loader_yields_plain_torchs_batches_and_seeds(world: World, name: str) -> None:
    """torch draws the workers' seed on the default device, and refuses a generator of another device."""
    ((plain, prepared),) = world.run(plain_and_prepared, name)
    assert prepared == plain


def lane(number: int, _: int) -> Iterator[int]:
    yield from (torch.randperm(4) + 4 * number).tolist()


def own_loader(_: Place, settings: dict[str, Any], has_lanes: bool) -> list[Any]:
    torch.set_default_device("cuda")
    if has_lanes:
        return train(settings, lambda _: DataLoader(ftkit.Lanes(lane, 2), 2, collate_fn=list))
    return train(settings, lambda own: ftkit.DataLoader(own, range(8), 2, shuffle=True, collate_fn=list))


@pytest.mark.parametrize("has_lanes", [False, True])
def test_ftkits_own_loaders_yield_each_sample_once_per_epoch(world: World, has_lanes: bool) -> None:
    (batches,) = world.run(own_loader, has_lanes)
    assert sorted(sample for batch in batches for sample in batch) == sorted([*range(8)] * 2)


def test_a_joiner_reproduces_an_order_that_was_drawn_on_the_gpu() -> None:
    with torch.device("cuda"):
        sent, order = encode(Randomness(()).get()), [*GlobalShuffle()]
        Randomness(()).set(decode(sent))
        assert [*GlobalShuffle()] == order
