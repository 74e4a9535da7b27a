"""A joiner prepares its first step before it asks for a quorum, because all members wait for that step."""

import copy
import threading
from functools import partial

import pytest
import torch
from torch import nn

import ftkit
from ftkit.algorithms.gradients import Bucket, make_buckets
from ftkit.algorithms.inventory import Inventory
from ftkit.runtime.checks.restore_check import StateProbe


@pytest.mark.slow
@pytest.mark.parametrize("rehearse", [False, True])
def test_no_member_scans_its_model_or_builds_buckets_after_a_heal(replicas, monkeypatch, rehearse):
    """BatchNorm is included because the heal then removes the flag from the last bucket."""
    own, is_running, late = threading.local(), threading.Event(), []

    def record(owner, name, counts=lambda _: True):
        original = getattr(owner, name)

        def recorded(self, *args, **kwargs):
            if own.manager._engine.step.rank.plan is not None and is_running.is_set() and counts(self):
                late.append(f"{owner.__name__}.{name}")
            return original(self, *args, **kwargs)

        monkeypatch.setattr(owner, name, recorded)

    record(Inventory, "__init__")
    record(Bucket, "__init__")
    # The first member has trained alone, and the only copy of a model keeps no memory for buckets.
    record(Bucket, "_allocate", lambda bucket: bucket._lent is None and own.index == 1)
    record(StateProbe, "_check", lambda _: own.index == 1)

    def train(manager, index):
        own.manager, own.index = manager, index
        assert not index or is_running.wait(60)
        net = nn.Sequential(nn.BatchNorm1d(600), nn.Linear(600, 600))
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), lr=0.01))
        together = 0
        while together < 4:
            if optimizer.zero_grad() == 3:
                is_running.set()
            model(torch.randn(4, 600)).square().mean().backward()
            optimizer.step()
            together += optimizer.committed and manager.num_participants() == 2
        return [*net.parameters()]

    torch.testing.assert_close(*replicas(2, train, min_replicas=1, rehearse=rehearse), rtol=0, atol=0)
    assert not late


@pytest.mark.slow
@pytest.mark.parametrize("when", ["at step 2", "from step 2 on", "in setup 0", "in setup 1"])
def test_a_join_trains_as_plain_torch_whenever_a_script_changes_the_memory_format(replicas, when):
    """Members with different formats, or with buckets of an earlier one, would add unrelated elements."""
    initial, is_running = nn.Conv2d(3, 4, 2).double(), threading.Event()
    images = torch.randn(2, 3, 4, 4).double()

    def create(net):
        return torch.optim.Adam(net.parameters(), fused="setup" in when)

    def train(manager, index):
        assert not index or is_running.wait(60)
        net = copy.deepcopy(initial)
        if when == f"in setup {index}":
            net.to(memory_format=torch.channels_last)
        model, optimizer = ftkit.prepare(manager, net, create(net))
        together = 0
        while together < 4:
            step = optimizer.zero_grad()
            if (when, step) == ("at step 2", 2) or (when == "from step 2 on" and step >= 2):
                net.to(memory_format=torch.channels_last)
            if step == 4:
                is_running.set()
            model(images).mean().backward()
            optimizer.step()
            together += optimizer.committed and manager.num_participants() == 2
        return net.weight, manager.current_step()

    results = replicas(2, train, min_replicas=1, rehearse=False)
    optimizer = create(initial)
    for _ in range(results[0][1]):
        optimizer.zero_grad()
        initial(images).mean().backward()
        optimizer.step()
    for weight, _ in results:
        torch.testing.assert_close(weight, initial.weight)


@pytest.mark.slow
@pytest.mark.parametrize(("converts", "frozen_until"), [(0, 0), (1, 0), (1, 1), (0, 4)])
def test_replicas_with_different_memory_formats_start_and_resume_as_plain_torch(
    replicas, tmp_path, converts, frozen_until
):
    initial, images = nn.Conv2d(3, 4, 2).double(), torch.randn(2, 3, 4, 4).double()
    initial.weight.requires_grad_(not frozen_until)

    def loop(net, model, optimizer, steps):
        for step in steps:
            net.weight.requires_grad_(step >= frozen_until)
            optimizer.zero_grad()
            model(images).mean().backward()
            optimizer.step()
        return net.weight

    def train(manager, index, steps):
        net = copy.deepcopy(initial)
        if index == converts:
            net.to(memory_format=torch.channels_last)
        prepared = ftkit.prepare(manager, net, torch.optim.Adam(net.parameters(), fused=True))
        return loop(net, *prepared, manager.steps(steps))

    for steps in (3, 6):
        plain = copy.deepcopy(initial)
        expected = loop(plain, plain, torch.optim.Adam(plain.parameters()), range(steps))
        for weight in replicas(2, partial(train, steps=steps), checkpoint_dir=tmp_path, accept_changes=True):
            torch.testing.assert_close(weight, expected)


@pytest.mark.parametrize("has_flag", [False, True])
def test_the_first_pass_uses_the_reserved_memory(has_flag):
    [bucket] = make_buckets([nn.Parameter(torch.zeros(600, 600))])
    bucket.reserve()
    address = bucket._lent.data_ptr()
    bucket.carry_flag(has_flag)
    flat = bucket.fill()
    assert (flat.data_ptr(), len(flat)) == (address, 600 * 600 + has_flag)


@pytest.mark.parametrize(
    "convert",
    [
        nn.Module.double,
        lambda net: net.to(memory_format=torch.channels_last),
        lambda net: net.bias.requires_grad_(False),
    ],
)
def test_a_script_may_convert_its_model_between_the_join_and_its_first_pass(convert):
    """The early buckets would round the gradients, or give them another layout than a fused update needs."""
    net = nn.Conv2d(200, 200, 3)
    plain = copy.deepcopy(net)
    with ftkit.Manager(alone=True, handle_sigterm=False, state={"model": net}) as manager:
        model = ftkit.DistributedDataParallel(manager, net)
        manager.join()
        x = torch.randn(2, 200, 3, 3)
        for module, call in ((net, model), (plain, plain)):
            convert(module)
            call(x.to(net.weight.dtype)).square().sum().backward()
    grads = ([p.grad for p in module.parameters()] for module in (net, plain))
    torch.testing.assert_close(*grads, rtol=0, atol=0, check_stride=True)


CHANGES = {
    "assign": lambda net: net.load_state_dict(net.state_dict(), assign=True),
    "swap": lambda net: torch.utils.swap_tensors(net.last.bias, nn.Parameter(torch.ones(2))),
    "rename": lambda net: net.add_module("other", net.pop("last")),
    "append": lambda net: net.last.add_module("other", nn.ReLU()),
    "remove": lambda net: net.pop("last"),
    "resize": lambda net: setattr(net.last.bias, "data", torch.ones(3)),
    "class": lambda net: setattr(net.last, "__class__", type("Other", (nn.Linear,), {})),
    "buffer": lambda net: net.register_buffer("count", torch.ones(1)),
    "sparse": lambda net: setattr(net.first, "sparse", True),
    "ignore": lambda net: setattr(net, "_ddp_params_and_buffers_to_ignore", ["last.bias"]),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_load_that_changes_more_than_values_is_noticed(change):
    """A script's `load_state_dict` may do anything, and a parameter without a hook is never averaged."""
    net = nn.ModuleDict({"first": nn.Embedding(2, 2), "last": nn.Linear(2, 2)})
    inventory = Inventory([net])
    net.load_state_dict(copy.deepcopy(net.state_dict()))
    assert inventory.is_intact()
    CHANGES[change](net)
    assert not inventory.is_intact()
