"""The searches for undeclared state share one walker, end at declared objects, and log their findings."""

import logging
import random
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import ftkit
from ftkit.runtime.state import hidden


@pytest.fixture
def findings(caplog, monkeypatch):
    monkeypatch.setattr(hidden, "_reported", set())
    caplog.set_level(logging.INFO, hidden.__name__)
    return lambda: "\n".join(line for line in caplog.messages if line.startswith("undeclared state"))


def members(path, holder):
    return [(f"{path}.{name}", value) for name, value in hidden.attributes_of(holder).items()]


def test_the_walk_finds_each_object_once_by_its_shortest_path_and_ends_at_a_declared_one(findings):
    root = SimpleNamespace(a=SimpleNamespace(inner=SimpleNamespace()), b=SimpleNamespace())
    root.a.cycle, root.a.again = root, root.b
    assert [*hidden.walk({"r": root}, members)] == ["r", "r.a", "r.b", "r.a.inner"]
    assert [*hidden.walk({"r": root}, members, declared=[root.a])] == ["r", "r.b"]
    assert not hidden.walk({"r": root}, members, declared=[root])
    assert not findings()
    assert [*hidden.walk({"r": root}, members, limit=1)] == ["r", "r.a", "r.b"]
    assert "searched only the nearest 1 objects" in findings()


def test_objects_with_the_same_path_are_all_found():
    held = {1: object(), "1": object()}
    found = hidden.walk({"r": held}, lambda *_: [(str(key), one) for key, one in held.items()])
    assert [*found.values()] == [held, *held.values()]


class Stream(IterableDataset):
    def __init__(self):
        self.passes, self.size = 0, 4
        self.generator = torch.Generator().manual_seed(0)
        self.helper = SimpleNamespace(used=random.Random(0), unused=random.Random(0))

    def __iter__(self):
        self.passes += 1
        return iter(torch.rand(self.size, 1, generator=self.generator) + self.helper.used.random())


def test_the_log_names_once_what_determines_a_streams_order(findings):
    net = nn.Linear(1, 1)
    with ftkit.Manager(alone=True) as manager:
        optimizer = torch.optim.SGD(net.parameters())
        model, optimizer, loader = ftkit.prepare(manager, net, optimizer, DataLoader(Stream()))
        for _ in manager.epochs(3):
            for batch in loader:
                model(batch).sum().backward()
                optimizer.step()
    names = ("Stream.passes", "Stream.generator", "Stream/helper/used", "unused", "size")
    assert [findings().count(name) for name in names] == [1, 1, 1, 0, 0]


class Counting:
    """A callback whose `state_dict` holds only one of its two counters."""

    saved = own = 0

    def count(self, *args, **kwargs):
        self.saved += 1
        self.own += 1

    def state_dict(self):
        return {"saved": self.saved}

    def load_state_dict(self, state):
        self.saved = state["saved"]


class Net(nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}


def with_lightning(settings):
    lightning = pytest.importorskip("lightning")
    from lightning.pytorch.demos.boring_classes import BoringModel

    from ftkit.lightning import FtkitStrategy

    callback = type("Counter", (Counting, lightning.Callback), {"on_train_batch_start": Counting.count})()
    strategy = FtkitStrategy(**settings(callback))
    options = {"accelerator": "cpu", "barebones": True, "max_steps": 2, "limit_val_batches": 0}
    lightning.Trainer(strategy=strategy, callbacks=[callback], **options).fit(BoringModel())
    return callback


def with_transformers(settings):
    transformers = pytest.importorskip("transformers")
    from ftkit.transformers import FtkitCallback

    callback = type("Counter", (Counting, transformers.TrainerCallback), {"on_step_begin": Counting.count})()
    arguments = transformers.TrainingArguments(use_cpu=True, max_steps=2, save_strategy="no", report_to=[])
    callbacks = [FtkitCallback(**settings(callback)), callback]
    data = [{"x": torch.ones(1)}] * 32
    transformers.Trainer(Net(1, 1), arguments, train_dataset=data, callbacks=callbacks).train()
    return callback


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the frameworks give advice on workers and devices
@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("train", [with_lightning, with_transformers])
def test_only_a_declared_callback_keeps_its_other_attributes_to_itself(
    train, is_declared, tmp_path, monkeypatch, findings
):
    """A script relies on the search for what its `state_dict` omits, unless it has declared the object."""
    monkeypatch.chdir(tmp_path)

    def settings(callback):
        return {"alone": True, "checkpoint_dir": "saved", "state": {"own": callback} if is_declared else {}}

    train(settings)
    resumed = train(settings)
    assert (resumed.saved, resumed.own) == (2, 0 if is_declared else 2)
    assert (".own" in findings()) != is_declared
