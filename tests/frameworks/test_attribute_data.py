"""A joiner gets the data that has changed in attributes, and keeps whatever belongs to its own process."""

import enum
import threading
from collections import deque

import numpy as np
import pytest
import torch
from torch import nn

from ftkit.preparation import attribute_data
from ftkit.preparation.attribute_data import ChangedData
from ftkit.preparation.attributes import layers_of
from transport.state.encoded import decode, encode


class Phase(enum.Enum):
    FIRST = 1
    SECOND = 2


class Helper:
    def __init__(self):
        self.count, self.lock = 0, threading.Lock()


class Stateful:
    def __init__(self):
        self.total = 0

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]


class Model(nn.Module):
    def __init__(self, name):
        super().__init__()
        self.layer = nn.Linear(2, 2)
        self.paths = [name]
        self.teacher = {"weight": torch.zeros(2)}
        self.alias = self.teacher["weight"]
        self.large = torch.zeros(600_000)
        self.recent, self.counts = deque(maxlen=2), np.zeros(2)
        self.views = [self.layer.weight.data]
        self.helper, self.stateful, self.phase = Helper(), Stateful(), Phase.FIRST

    def watched(self):
        data = ChangedData(lambda: ({"module": self} | layers_of(self)).items(), (), tuple)
        data.observe()
        return data


def test_changed_data_arrives_and_the_rest_stays():
    source, joiner = Model("source"), Model("joiner")
    saved, loaded = source.watched(), joiner.watched()
    assert saved.save() == []
    source.teacher["weight"].data += 1
    source.large[-1] = 2
    source.recent.extend([1, 2, 3])
    source.counts += 4
    source.views[0] += 1
    source.helper.count = source.stateful.total = 5
    source.phase = Phase.SECOND
    source.loss = source.layer(torch.ones(2))
    source.layer.cache, source.layer.length = torch.ones(3), 3
    own = joiner.teacher, joiner.alias, joiner.helper.lock
    loaded.load(decode(encode(saved.save()).tobytes()), torch.device("cpu"))
    assert joiner.teacher["weight"].tolist() == [1, 1]
    assert joiner.alias is joiner.teacher["weight"]
    assert (joiner.large[-1], [*joiner.recent], joiner.counts.tolist()) == (2, [2, 3], [4, 4])
    assert (joiner.helper.count, joiner.stateful.total) == (5, 5)
    assert (joiner.layer.cache.tolist(), joiner.layer.length) == ([1, 1, 1], 3)
    assert (joiner.teacher is own[0], own[1].tolist(), joiner.helper.lock is own[2]) == (True, [0, 0], True)
    assert joiner.views[0].data_ptr() == joiner.layer.weight.data_ptr()
    assert (joiner.paths, Phase.FIRST.value, hasattr(joiner, "loss")) == (["joiner"], 1, False)
    assert loaded.save(), "the joiner passes the data on"


def test_a_layer_sends_nothing_if_a_part_of_its_cache_cannot_be_sent():
    source = Model("source")
    saved = source.watched()
    source.layer.cache, source.layer.lock = torch.ones(3), threading.Lock()
    assert saved.save() == []


def test_an_edit_of_a_long_list_arrives_although_its_length_stays():
    source, joiner = Model("source"), Model("joiner")
    for model in (source, joiner):
        model.losses = [0.0] * 100_001
    saved, loaded = source.watched(), joiner.watched()
    assert saved.save() == []
    source.losses[7] = 0.5
    loaded.load(saved.save(), torch.device("cpu"))
    assert joiner.losses == source.losses


@pytest.mark.parametrize("zeros", [torch.zeros, np.zeros])
def test_a_write_to_an_item_of_a_long_list_arrives(zeros, monkeypatch):
    monkeypatch.setattr(attribute_data, "_LONG", 2)
    source, joiner = Model("source"), Model("joiner")
    for model in (source, joiner):
        model.rows = [zeros(2) for _ in range(3)]
    saved, loaded = source.watched(), joiner.watched()
    assert saved.save() == []
    source.rows[1][0] = 5
    loaded.load(saved.save(), torch.device("cpu"))
    assert joiner.rows[1].tolist() == [5, 0]
