"""A stream may fill the same buffer for each batch, which is safe in torch's loader without workers."""

from collections import UserDict, namedtuple
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from ftkit import Lanes
from ftkit.data.copying import copy_of
from tests.data.jobs import Script


class Refilling(IterableDataset):
    def __init__(self, zeros=torch.zeros):
        self.buffer = zeros(2)

    def __iter__(self):
        for number in range(6):
            self.buffer[:] = number
            yield self.buffer[:1]


@pytest.mark.parametrize("has_lanes", [False, True])
@pytest.mark.parametrize("reuses", ["tensor", "array", "collate"])
def test_each_batch_keeps_its_values_although_ftkit_reads_ahead(has_lanes, reuses):
    stream, out = Refilling(np.zeros if reuses == "array" else torch.zeros), torch.zeros(1)
    data = Lanes(lambda *_: stream, 1) if has_lanes else stream
    loader = DataLoader(data, None, collate_fn=out.copy_ if reuses == "collate" else None)
    assert Script(loader, fails=[2]).run(1) == [*range(6)]


@pytest.mark.gpu
@pytest.mark.parametrize("pins", [False, True])
def test_the_workers_of_lanes_do_not_call_cuda(pins):
    """They are forked after the model has moved to its GPU."""
    torch.ones(1, device="cuda")
    loader = DataLoader(Lanes(lambda *_: iter(torch.arange(6)), 1), 2, num_workers=2, pin_memory=pins)
    assert Script(loader).run(1) == [*range(6)]
    assert copy_of(torch.ones(1, pin_memory=pins)).is_pinned() == pins


def test_a_lane_may_be_its_own_iterator():
    class Restarting:
        def __iter__(self):
            self.numbers = iter(range(6))
            return self

        def __next__(self):
            return next(self.numbers)

    assert Script(DataLoader(Lanes(lambda *_: Restarting(), 1), 2)).run(1) == [*range(6)]


@dataclass(frozen=True, slots=True)
class Record:
    x: object


@pytest.mark.parametrize(
    ("wrap", "get"),
    [
        (lambda x: [1, x], itemgetter(1)),
        (lambda x: {"a": (x,)}, lambda batch: batch["a"][0]),
        (lambda x: UserDict(x=x), itemgetter("x")),
        (lambda x: SimpleNamespace(x=x), attrgetter("x")),
        (namedtuple("Pair", "x"), attrgetter("x")),
        (Record, attrgetter("x")),
    ],
)
def test_a_copy_keeps_its_type_and_takes_only_its_slice_of_a_corpus(wrap, get):
    corpus = torch.zeros(1000, dtype=torch.uint8)
    batch = wrap(corpus[:2])
    copy = copy_of(batch)
    corpus += 1
    assert type(copy) is type(batch)
    assert get(copy).untyped_storage().tolist() == [0, 0]
    assert get(batch).tolist() == [1, 1]
