"""Quantized models, low-bit optimizers and other tensor subclasses heal, resume and export."""

from __future__ import annotations

import enum
import warnings

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.testing._internal.two_tensor import TwoTensor
from torch.utils._pytree import tree_leaves

import ftkit
from ftkit.cli.main import main
from ftkit.errors import CheckpointMismatch, ConfigError, JobMismatch
from ftkit.runtime.state.optimizer_state import load_optimizer_state, materialize_optimizer_state
from ftkit.runtime.state.registry import StateRegistry
from tests.support.low_bit import build, train, uncompiled
from transport import StateMismatch, decode, encode
from transport.state.match import Examples

KINDS = ["4-bit", "8-bit", "torchao 8-bit", "torchao 4-bit"]


@pytest.fixture(autouse=True)
def libraries(monkeypatch):
    """Ignore the libraries' warnings, and spare torchao's optimizers a compilation of many seconds."""
    monkeypatch.setattr(torch, "compile", uncompiled)
    warnings.simplefilter("ignore")


def registry_of(**objects):
    registry = StateRegistry()
    registry.add_objects(objects)
    registry.declare_objects()
    return registry


def heal(source, joiner, *, in_place=True):
    data, own = encode(source.save()).tobytes(), joiner.save()
    try:
        received = decode(data, own if in_place else Examples([], own))
    except StateMismatch:
        received = decode(data, Examples([], own))
    joiner.load(received)


def moments(optimizer):
    return [state[key] for state in optimizer.state.values() for key in ("state1", "state2")]


@pytest.mark.slow
@pytest.mark.parametrize("is_paged", [False, True])
def test_a_second_heal_needs_no_second_copy_of_the_moments_of_bitsandbytes(is_paged):
    """The library copies whatever it loads. Paging needs a GPU, so the test only marks the paged buffers."""
    source, joiner = build("8-bit", 0), build("8-bit", 1)
    allocate = joiner[1].get_state_buffer

    def allocate_paged(*arguments, **options):
        buffer = allocate(*arguments, **options)
        buffer.is_marked = True
        return buffer

    joiner[1].is_paged, joiner[1].get_state_buffer = is_paged, allocate_paged
    theirs, ours = (registry_of(model=model, optimizer=optimizer) for model, optimizer in (source, joiner))
    train(*source, range(2))
    received = decode(encode(theirs.save()).tobytes(), Examples([], ours.save()))
    addresses = {tensor.data_ptr() for tensor in tree_leaves(received) if isinstance(tensor, torch.Tensor)}
    ours.load(received)
    copied = moments(joiner[1])
    assert {tensor.data_ptr() in addresses for tensor in copied} == {not is_paged}
    assert {hasattr(tensor, "is_marked") for tensor in copied} == {is_paged}
    train(*source, range(2))
    heal(theirs, ours)
    assert list(map(id, moments(joiner[1]))) == list(map(id, copied))
    assert torch.equal(train(*joiner, range(2)), train(*source, range(2)))


@pytest.mark.slow
def test_loading_into_an_optimizer_of_bitsandbytes_leaves_the_callers_state_dict_alone():
    source, other = build("8-bit", 0), build("8-bit", 0)
    train(*source, range(2))
    given = source[1].state_dict()
    before = encode(given).tobytes()
    load_optimizer_state(other[1], given)
    train(*other, range(1))
    assert encode(given).tobytes() == before


@pytest.mark.slow
@pytest.mark.parametrize("in_place", [True, False])
@pytest.mark.parametrize("steps", [0, 1])
@pytest.mark.parametrize("kind", KINDS)
def test_a_healed_replica_trains_like_its_source(kind, steps, in_place):
    """The joiner has other weights and scales, and has run a forward pass, as after a rehearsal."""
    source, joiner = build(kind, 0), build(kind, 1)
    theirs, ours = (registry_of(model=model, optimizer=optimizer) for model, optimizer in (source, joiner))
    train(*source, range(2))
    train(*joiner, range(steps))
    heal(theirs, ours, in_place=in_place)
    assert ours.digest() == theirs.digest()
    assert torch.equal(train(*joiner, range(2)), train(*source, range(2)))


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_a_resumed_run_equals_plain_torch_and_exports_all_tensors(kind, is_local, tmp_path):
    for seed, steps in enumerate((3, 5)):
        model, optimizer = build(kind, seed)
        with ftkit.Manager(alone=True, checkpoint_dir=str(tmp_path / "saved")) as manager:
            if is_local:
                manager.register_state({"optimizer": optimizer})
                with ftkit.LocalSGD(manager, model, optimizer, sync_every=1) as local:
                    found = train(model, optimizer, range(local.local_step, steps))
            else:
                found = train(*ftkit.prepare(manager, model, optimizer), manager.steps(steps))
    assert torch.equal(found, train(*build(kind, 0), range(5)))
    assert main(["checkpoint", "export", str(tmp_path / "saved"), str(tmp_path / "out")]) == 0
    expected = dict(model.state_dict())
    if (weight := expected.pop("0.0.weight", None)) is not None:
        expected |= {f"0.0.weight.{name}": getattr(weight, name) for name in weight.__tensor_flatten__()[0]}
    torch.testing.assert_close(safetensors.torch.load_file(tmp_path / "out"), expected, rtol=0, atol=0)


class Scaled(nn.Linear):
    """A layer that saves a scale, and has no code that loads it."""

    def __init__(self, scale, save):
        super().__init__(2, 2)
        self.scale, self.save = torch.tensor(scale), save

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}scale"] = self.save(self.scale)


def test_an_entry_that_a_layer_only_saves_is_loaded_or_refused_but_never_dropped():
    source, layer = registry_of(model=Scaled(2.0, torch.detach)), Scaled(3.0, torch.detach)
    heal(source, registry_of(model=layer), in_place=False)
    assert layer.scale == 2.0
    heal(source, registry_of(model=Scaled(2.0, torch.clone)))
    with pytest.raises(JobMismatch, match="scale"):
        heal(source, registry_of(model=Scaled(3.0, torch.clone)))
    with pytest.raises(RuntimeError, match="Unexpected key"):  # The hooks are gone.
        layer.load_state_dict(layer.state_dict())


class Opaque(TwoTensor):
    def __tensor_flatten__(self):
        return ["a", "b"], enum.Enum("Layout", "ROWS").ROWS

    @staticmethod
    def __tensor_unflatten__(parts, *_):
        return Opaque(parts["a"], parts["b"])


def train_with_state(folder, value, steps, *, is_lazy=True, is_local=False):
    """Train with an optimizer that keeps `value` in its state, and return what it holds at the end."""
    model = nn.Linear(64, 2)
    optimizer = torch.optim.SGD(model.parameters())

    def keep(*_):
        optimizer.state[model.bias].setdefault("kept", value)

    optimizer.register_step_post_hook(keep) if is_lazy else keep()
    with ftkit.Manager(alone=True, checkpoint_dir=str(folder)) as manager:
        if is_local:
            manager.register_state({"optimizer": optimizer})
            with ftkit.LocalSGD(manager, model, optimizer, sync_every=1) as local:
                train(model, optimizer, range(local.local_step, steps))
        else:
            train(*ftkit.prepare(manager, model, optimizer), manager.steps(steps))
    return optimizer.state[model.bias]["kept"]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "is_lazy"), [(TwoTensor, True), (Opaque, False)])
@pytest.mark.parametrize("is_local", [False, True])
def test_a_subclass_of_the_script_resumes(tmp_path, kind, is_lazy, is_local):
    train_with_state(tmp_path, kind(torch.ones(2), torch.ones(2) * 2), 3, is_lazy=is_lazy, is_local=is_local)
    found = train_with_state(
        tmp_path, kind(torch.zeros(2), torch.zeros(2)), 4, is_lazy=is_lazy, is_local=is_local
    )
    assert found.b.tolist() == [2, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "value", [object(), Opaque(torch.ones(2), torch.ones(2))], ids=["object", "subclass"]
)
@pytest.mark.parametrize("is_local", [False, True])
def test_a_state_that_could_not_be_restored_is_refused_in_the_first_steps(tmp_path, value, is_local):
    with pytest.raises(ConfigError, match=f"could not restore.*{type(value).__name__}"):
        train_with_state(tmp_path, value, 3, is_local=is_local)


@pytest.mark.slow
def test_the_state_is_checked_again_after_a_resume(tmp_path):
    def run(steps, value):
        model, kept = nn.Linear(64, 2), {}
        with ftkit.Manager(alone=True, checkpoint_dir=str(tmp_path), state={"kept": kept}) as manager:
            manager.on_commit(lambda: kept.update(value=value))
            train(*ftkit.prepare(manager, model, torch.optim.SGD(model.parameters())), manager.steps(steps))

    run(5, "text")
    with pytest.raises(ConfigError, match="kept/value"):
        run(9, tmp_path)


@pytest.fixture
def mesh():
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    yield torch.distributed.init_device_mesh("cpu", (1,))
    torch.distributed.destroy_process_group()


@pytest.mark.slow
@pytest.mark.parametrize("others", [{}, {"bias": torch.ones(2)}])
def test_a_sharded_subclass_is_neither_resharded_nor_left_out_of_an_export(tmp_path, mesh, capsys, others):
    def run(placement, steps):
        weight, model = TwoTensor(torch.ones(2), torch.ones(2)), nn.Linear(64, 2)
        base = {"weight": DTensor.from_local(weight, mesh, [placement]) if placement else weight, **others}
        with ftkit.Manager(alone=True, checkpoint_dir=saved, state={"base": base}) as manager:
            train(*ftkit.prepare(manager, model, torch.optim.SGD(model.parameters())), manager.steps(steps))

    saved = str(tmp_path / "saved")
    run(Shard(0), 1)
    for placement in (Replicate(), None):
        with pytest.raises(CheckpointMismatch, match=r"base/weight.*cannot be resharded"):
            run(placement, 2)
    run(Shard(0), 2)
    assert main(["checkpoint", "export", saved, str(tmp_path / "out"), "--model", "base"]) == 1
    assert "weight is a sharded tensor subclass" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_a_sharded_low_bit_inner_optimizer_is_refused_with_advice_that_lets_it_resume(tmp_path, mesh):
    def run(folder, steps, setup):
        model, optimizer = build("torchao 8-bit", 0)
        optimizer = type(optimizer)(fully_shard(model[1], mesh=mesh).parameters(), lr=0.01)
        setup(optimizer)
        with (
            ftkit.Manager(alone=True, checkpoint_dir=str(folder), state={"optimizer": optimizer}) as manager,
            ftkit.LocalSGD(manager, model, optimizer, sync_every=1) as local,
        ):
            return local.local_step, train(model, optimizer, range(local.local_step, steps))

    with pytest.raises(ConfigError, match="Create the optimizer's state"):
        run(tmp_path / "a", 3, lambda _: None)
    run(tmp_path / "b", 3, materialize_optimizer_state)
    found = run(tmp_path / "b", 5, materialize_optimizer_state)
    torch.testing.assert_close(found, (3, train(*build("torchao 8-bit", 0), range(5))))
