"""A joiner receives the structure that training has given to the model and the optimizer of its source.

The reference is the source itself: after the heal both continue to train with plain torch, and stay equal.
"""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.ao import quantization
from torch.nn.utils import parametrizations, parametrize, prune

from ftkit.core.model import Policy
from ftkit.errors import JobMismatch
from ftkit.keeper.admission import difference, own_config
from ftkit.runtime.state.registry import StateRegistry, fingerprint
from transport import HTTPTransport, StateMismatch

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning")


class Net(nn.Module):
    def __init__(self, width=4):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Linear(width, 4))
        self.head = nn.Linear(4, 4)
        self.register_buffer("queue", torch.zeros(0))
        self.register_buffer("centre", None)
        self.register_buffer("cache", torch.ones(1), persistent=False)

    def forward(self, x):
        shift = self.queue.sum() + self.cache.sum() + (0 if self.centre is None else self.centre)
        return self.head(self.body(x) + shift) * getattr(self, "gain", 1)


class Symmetric(nn.Module):
    def __init__(self, scale):
        super().__init__()
        self.scale = scale

    def forward(self, weight):
        return self.scale * (weight + weight.T)


class Adapter(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base, self.extra = base, nn.Linear(4, 4, bias=False)

    def forward(self, x):
        return self.base(x) + self.extra(x)


class Trainer:
    """A plain loop with a state registry. The first layer is frozen and not in the optimizer."""

    def __init__(self, seed, make=Net, before=None):
        torch.manual_seed(seed)
        self.model = make()
        if before is not None:
            before(self)
        first, *rest = self.model.parameters()
        first.requires_grad = False
        self.optimizer = torch.optim.Adam(rest, lr=0.01)
        self.registry = StateRegistry()
        self.registry.declare_model(self.model)
        self.registry.declare_optimizer(self.optimizer)
        self.registry.register("user", lambda state: self.load(state), lambda: self.save())

    def save(self):
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load(self, state):
        self.model.load_state_dict(state.pop("model"))
        self.optimizer.load_state_dict(state.pop("optimizer"))

    def train(self, steps=2):
        for step in range(steps):
            self.optimizer.zero_grad()
            x = torch.randn(8, 4, generator=torch.Generator().manual_seed(step))
            self.model(x).square().mean().backward()
            self.optimizer.step()

    def train_new_parameters(self):
        known = {p for group in self.optimizer.param_groups for p in group["params"]}
        if new := [p for p in self.model.parameters() if p.requires_grad and p not in known]:
            self.optimizer.add_param_group({"params": new, "lr": 0.003})


@pytest.fixture(scope="module")
def heal():
    transport = HTTPTransport(token="secret")

    def run(source, joiner):
        transport.publish("state", source.registry.save())
        own = joiner.registry.save()
        try:
            try:
                state = transport.fetch([transport.address], "state", own, deadline_s=60)
            except StateMismatch:
                state = transport.fetch([transport.address], "state", None, deadline_s=60)
        finally:
            transport.withdraw(keep=False)
        joiner.registry.load(state, own=own)

    yield run
    transport.close()


def assert_same(one, other):
    for listed in (nn.Module.named_parameters, nn.Module.named_buffers):
        mine, theirs = dict(listed(one.model)), dict(listed(other.model))
        assert list(mine) == list(theirs)
        torch.testing.assert_close(mine, theirs, rtol=0, atol=0)
        assert [t.requires_grad for t in mine.values()] == [t.requires_grad for t in theirs.values()]
    assert [m.training for m in one.model.modules()] == [m.training for m in other.model.modules()]
    assert one.registry.digest() == other.registry.digest()


def refusal(one, other):
    def config(trainer):
        layout = trainer.registry.layout()
        more = {"group_world_size": 1, "digest_every": 0, "token": None}
        return own_config(Policy(), fingerprint=fingerprint(layout), layout=layout, **more)

    return difference(config(one), config(other))


def change_buffers(t):
    t.model.queue, t.model.centre, t.model.cache = torch.rand(3), torch.rand(4), torch.rand(5)
    t.model.register_buffer("gain", torch.rand(4))


def prune_twice(t):
    prune.l1_unstructured(t.model.head, "weight", 0.2)
    prune.ln_structured(t.model.head, "weight", 1, n=2, dim=0)
    prune.random_unstructured(t.model.body[2], "bias", 0.5)


def prune_for_good(t):
    prune.l1_unstructured(t.model.head, "weight", 0.5)
    prune.remove(t.model.head, "weight")


def freeze_and_unfreeze(t):
    t.model.body[0].requires_grad_(True)
    t.model.body[1].requires_grad_(False).eval()


def tie(t):
    t.model.head.weight = t.model.body[2].weight


def chain(t):
    parametrize.register_parametrization(t.model.head, "weight", Symmetric(0.5))
    parametrize.register_parametrization(t.model.head, "weight", nn.Tanh())


CHANGES = {
    "buffers": change_buffers,
    "pruning": prune_twice,
    "permanent pruning": prune_for_good,
    "freezing": freeze_and_unfreeze,
    "own parametrizations": chain,
    "weight norm": lambda t: parametrizations.weight_norm(t.model.head),
    "spectral norm": lambda t: parametrizations.spectral_norm(t.model.head),
    "orthogonal": lambda t: parametrizations.orthogonal(t.model.head),
    "weight norm hook": lambda t: nn.utils.weight_norm(t.model.head),
    "spectral norm hook": lambda t: nn.utils.spectral_norm(t.model.head),
}
GROWTH = {
    "tied weights": tie,
    "larger head": lambda t: setattr(t.model, "head", nn.Linear(4, 7)),
    "wrapped layer": lambda t: setattr(t.model, "head", Adapter(t.model.head)),
    "inserted layer": lambda t: t.model.body.insert(2, nn.Linear(4, 4)),
    "appended block": lambda t: t.model.body.append(nn.TransformerEncoderLayer(4, 2, 8, dropout=0.0)),
    "removed layer": lambda t: t.model.body.pop(1),
    "new parameter": lambda t: setattr(t.model, "gain", nn.Parameter(torch.rand(4))),
}


@pytest.mark.parametrize("name", [*CHANGES, *GROWTH])
def test_a_joiner_trains_like_its_source_after_a_change_of_structure(heal, name):
    source, joiner, later = Trainer(0), Trainer(1), Trainer(2)
    source.train()
    (CHANGES | GROWTH)[name](source)
    source.train_new_parameters()
    for one, other in ((source, joiner), (joiner, later), (later, source)):
        one.train()
        heal(one, other)
        one.train()
        other.train()
        assert_same(one, other)


@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("changed", ["source", "joiner"])
def test_a_structure_that_came_from_a_checkpoint_is_admitted_and_healed(heal, name, changed):
    source = Trainer(0, before=CHANGES[name] if changed == "source" else None)
    joiner = Trainer(1, before=CHANGES[name] if changed == "joiner" else None)
    assert refusal(joiner, source) is None
    source.train()
    heal(source, joiner)
    source.train()
    joiner.train()
    assert_same(source, joiner)


def test_a_joiner_that_prunes_at_once_removes_the_same_weights(heal):
    """torch ranks the weights of the last forward pass, which the joiner has not run."""
    source, joiner = Trainer(0), Trainer(1)
    prune_twice(source)
    source.optimizer.param_groups[0]["lr"] = 1.0
    source.train()
    heal(source, joiner)
    for trainer in (source, joiner):
        prune.l1_unstructured(trainer.model.head, "weight", 0.5)
    assert_same(source, joiner)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_observers_of_quantization_aware_training_get_their_size(heal):
    def make():
        model = nn.Sequential(quantization.QuantStub(), nn.Linear(4, 6), nn.Linear(6, 1))
        model.qconfig = quantization.get_default_qat_qconfig("x86")
        return quantization.prepare_qat(model)

    source, joiner = Trainer(0, make), Trainer(1, make)
    source.train()
    heal(source, joiner)
    source.train()
    joiner.train()
    assert_same(source, joiner)


@pytest.mark.parametrize("before", [None, *CHANGES.values()])
def test_a_different_model_is_still_refused(before):
    assert "body.0.weight [5, 4] float32 here" in refusal(Trainer(0, lambda: Net(5), before), Trainer(0))


def test_a_lazy_module_matches_its_initialized_form():
    def declare(module):
        trainer = Trainer(0)
        trainer.registry.declare_model(module)
        return trainer

    assert refusal(declare(nn.LazyLinear(3)), declare(nn.Linear(2, 3))) is None
    assert "model1.bias" in refusal(declare(nn.LazyLinear(3, bias=False)), declare(nn.Linear(2, 3)))


def test_a_parametrization_that_needs_pickle_is_refused_by_the_name_of_its_tensor(heal):
    source = Trainer(0)
    parametrize.register_parametrization(source.model.head, "weight", Symmetric(0.5))
    source.model.head.parametrizations.weight[0].activation = lambda x: x
    with pytest.raises(
        JobMismatch, match=r"parametrization of model\.head\.weight: its attribute 'activation'"
    ):
        heal(source, Trainer(1))


def test_a_class_from_a_package_that_the_model_does_not_use_is_not_instantiated(heal):
    def make():
        return nn.Sequential(nn.Linear(4, 4))

    source = Trainer(0, make)
    source.model.append(Symmetric(1.0))
    with pytest.raises(JobMismatch, match=r"the module model\.1: its class .*Symmetric is not from"):
        heal(source, Trainer(1, make))


def test_a_new_parameter_outside_of_the_models_is_refused_by_its_group(heal):
    source = Trainer(0)
    source.optimizer.add_param_group({"params": [nn.Parameter(torch.ones(3))]})
    with pytest.raises(JobMismatch, match=r"shape \[3\] in the optimizer's parameter group 1"):
        heal(source, Trainer(1))


def test_a_script_that_repeats_its_own_change_does_not_get_it_twice(heal):
    class Growing(Trainer):
        has_grown = False

        def grow(self):
            self.has_grown = True
            self.model.body.append(nn.Linear(4, 4))
            self.optimizer.add_param_group({"params": self.model.body[-1].parameters()})

        def save(self):
            return {**super().save(), "has_grown": self.has_grown}

        def load(self, state):
            if state["has_grown"] and not self.has_grown:
                self.grow()
            super().load(state)

    source, joiner = Growing(0), Growing(1)
    source.grow()
    source.train()
    heal(source, joiner)
    source.train()
    joiner.train()
    assert_same(source, joiner)


def test_a_source_that_evaluates_does_not_put_the_joiner_into_eval_mode(heal):
    source, joiner = Trainer(0), Trainer(1)
    source.model.eval()
    heal(source, joiner)
    assert all(module.training for module in joiner.model.modules())


def test_an_equal_structure_is_not_restored_but_its_unsaved_buffers_arrive(heal, monkeypatch):
    """The script's hook replaces the buffer into which the transfer has written."""
    source, joiner = (Trainer(seed, lambda: nn.Sequential(Net())) for seed in range(2))
    source.model[0].cache += 3
    source.train()
    joiner.model[0].register_load_state_dict_post_hook(lambda net, _: setattr(net, "cache", torch.ones(1)))
    monkeypatch.delattr("ftkit.runtime.state.structure.restore.Restoration._model")
    heal(source, joiner)
    assert joiner.model[0].cache == 4
    assert_same(source, joiner)
