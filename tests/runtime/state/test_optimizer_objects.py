"""An optimizer that keeps objects of its own in its state is healed and resumed like any other."""

from argparse import Namespace
from functools import partial

import pytest
import torch
from torch import nn

import ftkit
from ftkit.errors import JobMismatch
from ftkit.runtime.state.optimizer_objects import pack_objects, unpack_objects
from transport.state.encoded import decode, encode


class Subspace:
    def __init__(self, gradient):
        self.side = "right"
        self.bases = [torch.linalg.svd(gradient).Vh[:2]]


class Handle:
    def __del__(self):
        pass


class LowRank(torch.optim.Optimizer):
    """Moves within the subspace of the first gradient, which a restart cannot compute again."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self, closure=None):
        for weight in self.param_groups[0]["params"]:
            [basis] = self.state[weight].setdefault("subspace", Subspace(weight.grad)).bases
            weight -= 0.1 * weight.grad @ basis.T @ basis


def build():
    torch.manual_seed(0)
    net = nn.Linear(5, 4, bias=False)
    return net, LowRank(net.parameters())


class Filtered(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for weight in group["params"]:
                weight -= group["lr"] * group["clip"](group["filter"](weight.grad))


def build_filtered():
    torch.manual_seed(0)
    net = nn.Linear(5, 4)
    groups = [{"params": net.weight}, {"params": net.bias, "filter": lambda gradient: -gradient}]
    defaults = {"lr": 0.1, "filter": lambda gradient: 2 * gradient, "clip": partial(torch.clamp, max=0.1)}
    return net, Filtered(groups, defaults)


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        model(torch.randn(6, 5, generator=torch.Generator().manual_seed(step))).square().mean().backward()
        optimizer.step()


@pytest.mark.parametrize("build", [build, build_filtered])
def test_a_resumed_job_ends_with_the_weights_of_plain_torch(tmp_path, build):
    plain, optimizer = build()
    train(plain, optimizer, range(6))
    for total in (3, 6):
        net, optimizer = build()
        calls = []
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            manager.on_commit(calls.append)
            train(*ftkit.prepare(manager, net, optimizer), manager.steps(total))
        assert len(calls) == 3
    assert torch.equal(net.weight, plain.weight)


def test_an_object_arrives_with_its_values_and_strides():
    net, optimizer = build()
    train(net, optimizer, [0])
    sent = encode(pack_objects(optimizer.state_dict(), [optimizer])).tobytes()
    found = unpack_objects(decode(sent), [build()[1]], lambda: None)["state"][0]["subspace"]
    [basis] = optimizer.state[net.weight]["subspace"].bases
    assert not basis.is_contiguous()
    assert (type(found), found.side) == (Subspace, "right")
    torch.testing.assert_close(found.bases[0], basis, rtol=0, atol=0, check_stride=True)


@pytest.mark.parametrize("kind", [Namespace, Handle, LowRank])
def test_a_class_of_another_package_or_with_more_than_attributes_is_refused(kind):
    state = {"ftkit class": f"{kind.__module__}.{kind.__name__}", "attributes": {}}
    with pytest.raises(JobMismatch, match=kind.__name__):
        unpack_objects(state, [build()[1]], lambda: None)


def test_a_missing_function_is_not_replaced_with_another_of_its_name():
    source, receiver = build_filtered()[1], build_filtered()[1]
    receiver.param_groups[1]["filter"] = torch.neg
    with pytest.raises(JobMismatch, match="<lambda>"):
        unpack_objects(pack_objects(source.state_dict(), [source]), [receiver], lambda: None)
