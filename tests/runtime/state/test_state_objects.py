"""`Manager(state=...)` heals any objects that have `state_dict` and `load_state_dict`."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import ftkit
from ftkit.errors import ConfigError
from ftkit.manager import state_of
from ftkit.runtime.state.objects import load_object

ALONE = {"alone": True, "handle_sigterm": False}


class Counter:
    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


@pytest.mark.slow
@pytest.mark.parametrize("wrappers", [False, True])
def test_replicas_that_start_differently_receive_the_same_objects(replicas, wrappers):
    def run(manager, i):
        model, counter = nn.Linear(3, 1), Counter(i)
        inner = torch.optim.AdamW(model.parameters(), lr=0.1 * (i + 1))
        ddp, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
        loader = ftkit.DataLoader(manager, torch.eye(3).repeat(4, 1), 2, epochs=1)
        state = {"model": model, "optimizer": inner}
        if wrappers:
            state = {"model": ddp, "optimizer": optimizer, "loader": loader, "manager": manager}
        manager.register_state({**state, "counter": counter})
        for x in loader:
            optimizer.zero_grad()
            ddp(x).square().mean().backward()
            optimizer.step()
        return model.weight.tolist(), counter.value, inner.param_groups[0]["lr"], manager.current_step()

    first, second = replicas(2, run, accept_changes=True)
    assert first == second
    assert first[-1] == 3


def test_replicas_compare_the_modules_and_optimizers_in_the_state():
    model = nn.Linear(3, 1)
    optimizer = torch.optim.Adam(model.parameters())
    with ftkit.Manager(state={"model": model, "optimizer": optimizer}, **ALONE) as manager:
        manager.join()
        state = state_of(manager)
        assert any("weight [1, 3]" in line for line in state.layout())
        assert state.save()["user"].keys() == {"model", "optimizer"}
        before = state.digest()
        optimizer.state[model.weight]["exp_avg"].add_(1)
        assert state.digest() != before


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"state": nn.Linear(1, 1)}, "must map names to objects"),
        ({"state": {"model": nn.Linear(1, 1).state_dict()}}, r"state\['model'\].*no state_dict\(\)"),
        ({"state": {"model": nn.Linear}}, "pass an instance"),
        ({"state": {0: nn.Linear(1, 1)}}, "non-empty strings"),
        ({"state": {}, "state_dict": dict, "load_state_dict": print}, "not both"),
        ({"state_dict": {}, "load_state_dict": print}, "must be functions"),
        ({"pg": {"model": nn.Linear(1, 1)}}, r"write Manager\(state="),
    ],
)
def test_invalid_state_is_refused(arguments, message):
    with pytest.raises(ConfigError, match=message):
        ftkit.Manager(**arguments, **ALONE)


def test_a_name_is_used_once_and_before_the_first_step():
    with ftkit.Manager(state={"counter": Counter(0)}, **ALONE) as manager:
        with pytest.raises(ConfigError, match="already has an object named 'counter'"):
            manager.register_state({"counter": Counter(1)})
        manager.join()
        with pytest.raises(ConfigError, match="too late"):
            manager.register_state({"other": Counter(1)})


class Counting(nn.Linear):
    def _load_from_state_dict(self, *arguments):
        super()._load_from_state_dict(*arguments)
        count(self)


class WithExtra(nn.Linear):
    def set_extra_state(self, state):
        count(self)


def count(module, *_):
    next(module.parameters()).data += 1


EDITS = {
    "none": lambda model, state: None,
    "a copy": lambda model, state: state.update({"0.bias": state["0.bias"] + 1}),
    "a buffer's copy": lambda model, state: state.update(scale=torch.zeros(2)),
    "another tensor": lambda model, state: state.update({"0.bias": state["1.bias"]}),
    "another dtype": lambda model, state: state.update(scale=state["scale"].view(torch.int32)),
    "another shape": lambda model, state: state.update(scale=state["scale"][:1]),
    "other strides": lambda model, state: state.update({"0.weight": state["0.weight"].t()}),
    "a missing key": lambda model, state: state.pop("2.bias"),
    "an unexpected key": lambda model, state: state.update(cache=model.cache),
    "a pre-hook": lambda model, state: model[1].register_load_state_dict_pre_hook(count),
    "a post-hook": lambda model, state: model[1].register_load_state_dict_post_hook(count),
    "a layer's override": lambda model, state: setattr(model[1], "__class__", Counting),
    "an extra state": lambda model, state: setattr(model[1], "__class__", WithExtra),
    "the model's override": lambda model, state: setattr(model, "load_state_dict", lambda _: count(model)),
}


@pytest.mark.parametrize("edit", EDITS)
def test_a_state_that_was_received_in_place_has_the_effects_of_load_state_dict(edit):
    def outcome(load):
        torch.manual_seed(0)
        shared = nn.Linear(2, 2)
        model = nn.Sequential(shared, nn.Linear(2, 2), shared)
        model.register_buffer("scale", torch.ones(2))
        model.register_buffer("cache", torch.ones(2), persistent=False)
        state = model.state_dict()
        EDITS[edit](model, state)
        try:
            load(model, state)
        except RuntimeError as error:
            return str(error)
        return [(tensor.tolist(), tensor._version) for tensor in (*model.parameters(), *model.buffers())]

    assert outcome(load_object) == outcome(lambda model, state: model.load_state_dict(state))


def test_a_plain_model_does_not_copy_its_tensors_onto_themselves():
    model = nn.Sequential(nn.Linear(2, 2), nn.LayerNorm(2))
    with torch.profiler.profile() as profile:
        load_object(model, model.state_dict())
    names = {event.name for event in profile.events()}
    assert "aten::detach" in names
    assert "aten::copy_" not in names
