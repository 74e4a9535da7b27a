"""Whatever reaches for an optimizer's moments is noticed, or the moments are known to be out of reach."""

from __future__ import annotations

import copy

import pytest
import torch
from torch.optim import Optimizer

from ftkit.runtime.state.moments import Moments, is_stock
from ftkit.runtime.state.objects import StateObjects
from ftkit.runtime.state.tree import tensors_in


def trained(seed=0):
    torch.manual_seed(seed)
    weight = torch.nn.Parameter(torch.randn(4, 3))
    optimizer = torch.optim.Adam([weight])
    for _ in range(seed + 1):
        weight.grad = torch.randn(4, 3)
        optimizer.step()
    return weight, optimizer, Moments({"adam": optimizer}, [optimizer], bool)


@pytest.mark.parametrize(
    "keep",
    [
        lambda optimizer, weight: optimizer.state,
        lambda optimizer, weight: optimizer.state[weight],
        lambda optimizer, weight: optimizer.state[weight]["exp_avg"],
        lambda optimizer, weight: optimizer.state[weight]["exp_avg"].data,
        lambda optimizer, weight: optimizer.state[weight]["exp_avg_sq"][1],
        lambda optimizer, weight: optimizer.state[weight]["exp_avg"].numpy(),
        lambda optimizer, weight: optimizer.state_dict(),
    ],
)
def test_each_way_around_the_attribute_is_found(keep):
    weight, optimizer, moments = trained()
    kept = keep(optimizer, weight)
    assert moments.has_aliases()
    del kept
    assert not moments.has_aliases()


@pytest.mark.parametrize(
    "use", [lambda one: one.state, Optimizer.state_dict, torch.optim.Adam.step, copy.deepcopy]
)
def test_each_use_of_a_hidden_state_waits_first(use):
    _, optimizer, moments = trained()
    before, other, uses = dict(vars(optimizer)), trained()[1], []
    moments.hide(lambda: uses.append(moments.reveal()))
    optimizer.zero_grad(set_to_none=False)
    use(other)
    assert not uses
    use(optimizer)
    assert len(uses) == 1
    assert vars(optimizer).keys() == before.keys()
    assert optimizer.state is before["state"]
    assert "state" not in vars(Optimizer)


def test_a_state_without_the_moments_loads_everything_else_and_keeps_the_receivers_tensors():
    states = []
    for seed in (2, 0):
        weight, optimizer, moments = trained(seed)
        own, objects, uses = optimizer.state[weight]["exp_avg"], StateObjects(), []
        objects.add({"optimizer": optimizer})
        moments.hide(lambda uses=uses: uses.append(True))
        with objects.without(moments):
            states.append(objects.save())
            objects.load(states[0])
        assert not uses
        assert optimizer.state[weight]["step"] == 3
        assert uses, "loading has left the state hidden"
        moments.reveal()
        assert optimizer.state[weight]["exp_avg"] is own
    assert [tensor.dim() for tensor in tensors_in(states)] == [0, 0]


@pytest.mark.parametrize(
    "hook", ["state_dict_pre", "state_dict_post", "load_state_dict_pre", "load_state_dict_post"]
)
def test_an_optimizer_with_a_hook_could_read_its_moments_while_it_loads(hook):
    optimizer = trained()[1]
    with getattr(optimizer, f"register_{hook}_hook")(print):
        assert not is_stock(optimizer)
    assert is_stock(optimizer)
    assert not is_stock(type("Own", (torch.optim.Adam,), {})(optimizer.param_groups))


@pytest.mark.parametrize("value", [3, "text", None, [1.5], torch.zeros(2), {1: 2, "best": torch.zeros(())}])
def test_a_scripts_own_entry_in_the_state_is_no_moment_and_no_alias(value):
    weight, optimizer, moments = trained()
    before = moments.signature()
    optimizer.state["own"] = copy.deepcopy(value)
    optimizer.state[weight][0] = 1
    assert moments.signature() == before
    assert not moments.has_aliases()


@pytest.mark.parametrize(
    ("name", "keys"), [("Muon", {"momentum_buffer"}), ("Adafactor", {"row_var", "col_var"})]
)
def test_the_moments_of_torchs_newer_optimizers_are_found(name, keys):
    if not hasattr(torch.optim, name):
        pytest.skip(f"this torch has no {name}")
    weight = torch.nn.Parameter(torch.ones(4, 3))
    weight.grad, optimizer = torch.ones(4, 3), getattr(torch.optim, name)([weight])
    optimizer.step()
    assert is_stock(optimizer)
    assert {one.rpartition(".")[2] for one in Moments({"a": optimizer}, [], bool).find()} == keys
