"""Every kind of tensor that torch's DDP accepts can be averaged and hashed, and DDP's options work."""

from __future__ import annotations

import copy
import inspect

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.join import Join

from ftkit.algorithms.ddp import DistributedDataParallel
from ftkit.algorithms.ddp_options import DDPOptions
from ftkit.algorithms.gradients import average_gradients
from ftkit.algorithms.hsdp import replicate
from ftkit.errors import ConfigError
from ftkit.runtime.state.digest import digest

from .gloo_world import replicas


class Tagged(torch.Tensor):
    def new_empty(self, *args, **kwargs):  # deepcopy needs it
        return super().new_empty(*args, **kwargs).as_subclass(Tagged)


class Zoo(nn.Module):
    """Has one parameter of each unusual kind."""

    def __init__(self):
        super().__init__()
        self.large = nn.Parameter(torch.randn(400, 400, dtype=torch.cdouble))
        self.complex = nn.Parameter(torch.randn(3, 3, dtype=torch.cfloat))
        self.conv = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)
        self.strided = nn.Parameter(torch.randn(4, 6)[:, ::2])
        self.empty, self.scalar = nn.Parameter(torch.zeros(0, 2).half()), nn.Parameter(torch.tensor(2.0))
        self.tagged = nn.Parameter(torch.randn(3).as_subclass(Tagged))
        self.integer = nn.Parameter(torch.arange(3), requires_grad=False)
        self.table, self.tied = nn.Embedding(9, 3, sparse=True), nn.Embedding(9, 3, sparse=True)

    def forward(self, rank):
        x, rows = torch.arange(400.0).add(rank).sin(), torch.tensor([rank, 5, 5])
        z = torch.complex(x, x.flip(0))
        parts = [
            z.cdouble()[None] @ self.large.mH,
            z[None, :3] @ self.complex.mH,
            self.conv(x[:18].view(1, 2, 3, 3)),
            self.strided * x[:3] * self.scalar,
            self.empty,
            (self.tagged * x[:3]).as_subclass(torch.Tensor),
            self.table(rows) * x[:3],
            self.tied(rows) @ self.tied.weight.T,
        ]
        return sum(part.abs().square().sum() for part in parts)


@pytest.mark.parametrize("way", ["wrapper", "replicate", "average_gradients"])
def test_unusual_gradients_are_averaged_and_keep_their_layout(way):
    template = Zoo()

    def train(manager):
        model = called = copy.deepcopy(template)
        if way == "wrapper":
            called = DistributedDataParallel(manager, model)
        elif way == "replicate":
            replicate(manager, model)
        manager.begin()
        called(manager.rank).backward()
        if way == "average_gradients":
            average_gradients(manager, model.parameters())
        assert not manager.errors
        return model

    with replicas(2) as on_all:
        models = on_all(train)
    ((template(0) + template(1)) / 2).backward()
    for model in models:
        for (name, found), wanted in zip(model.named_parameters(), template.parameters(), strict=True):
            if wanted.requires_grad:
                assert found.grad.layout == wanted.grad.layout, name
                dense = [p.grad.to_dense().as_subclass(torch.Tensor) for p in (found, wanted)]
                torch.testing.assert_close(*dense, atol=1e-4, rtol=1e-4, msg=name)
        assert model.table.weight.grad.indices().tolist() == [[0, 1, 5]]
    assert digest(models[0].parameters(), []) == digest(models[1].parameters(), [])


@pytest.mark.parametrize(
    "view",
    [lambda z: z, lambda z: z.conj(), lambda z: z.conj().imag, lambda z: z[:, ::2], lambda z: z.real[0, 0]],
    ids=["complex", "conjugate", "negative", "strided", "scalar"],
)
def test_allreduce_averages_a_view_in_place(view):
    own = torch.randn(2, 3, 4, dtype=torch.cfloat)

    def reduce(manager):
        whole = own[manager.rank].clone()
        tensor = view(whole)
        assert manager.allreduce(tensor).get_future().wait() is tensor
        return whole

    with replicas(2) as on_all:
        for rank, whole in enumerate(on_all(reduce)):
            wanted = own[rank].clone()
            view(wanted).copy_(view(own.mean(0)))
            torch.testing.assert_close(whole, wanted)


@pytest.mark.parametrize(
    "make",
    [lambda z: z.conj(), lambda z: z.conj().imag[:1, 0], lambda z: z.real.to_sparse(), lambda z: z.real > 0],
)
def test_the_digest_follows_the_values_of_unusual_tensors(make):
    z = torch.complex(torch.ones(3, 3), torch.ones(3, 3))
    assert digest([make(z)], []) == digest([make(z).clone()], []) != digest([make(-z)], [])


def test_every_argument_of_torchs_ddp_is_supported_or_refused_by_name():
    for name in list(inspect.signature(nn.parallel.DistributedDataParallel).parameters)[1:]:
        if name in DDPOptions.__dataclass_fields__:
            assert getattr(DDPOptions.parse({name: [1]}), name) == [1]
        else:
            with pytest.raises(ConfigError, match=name):
                DDPOptions.parse({name: [1]})


def test_methods_and_attributes_of_torchs_ddp_work_or_are_refused_by_name():
    def check(manager):
        ddp = DistributedDataParallel(manager, nn.Linear(2, 2), None, None, 1, False)
        assert (ddp.dim, ddp.broadcast_buffers, ddp.will_sync_module_buffers()) == (1, False, False)
        assert not hasattr(ddp, "process_group")
        with ddp.join(enable=False):
            pass
        refused = {
            "join": ddp.join,
            r"join\(\)": lambda: Join([ddp]),
            "reducer": lambda: ddp.reducer,
            "powerSGD_hook": lambda: ddp.register_comm_hook(None, powerSGD_hook.powerSGD_hook),
            "weight of a lazy module": lambda: DistributedDataParallel(manager, nn.LazyLinear(2)),
        }
        for name, call in refused.items():
            with pytest.raises(ConfigError, match=name):
                call()

    with replicas(1) as on_all:
        on_all(check)


def test_require_backward_grad_sync_accumulates_and_the_fp16_hook_rounds():
    def train(manager):
        ddp = DistributedDataParallel(manager, nn.Linear(1, 1, bias=False))
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
        manager.begin()
        for syncs in (False, True):
            ddp.require_backward_grad_sync = syncs
            ddp(torch.tensor([0.1 + manager.rank])).backward()
            assert len(manager.sent) == syncs
        return ddp.module.weight.grad.item()

    with replicas(2) as on_all:
        assert on_all(train) == [float((torch.tensor([0.2, 2.2]).half() / 2).sum())] * 2


def test_a_layer_that_is_added_after_wrapping_is_averaged():
    def train(manager):
        ddp = DistributedDataParallel(manager, nn.Sequential(nn.Linear(1, 1)))
        for step in range(2):
            if step:
                ddp.module.insert(0, nn.Linear(1, 1, bias=False))
                nn.init.ones_(ddp.module[1].weight)
            manager.begin()
            ddp(torch.tensor([1.0 + manager.rank])).backward()
        return ddp.module[0].weight.grad.item()

    with replicas(2) as on_all:
        assert on_all(train) == [1.5, 1.5]
