"""A savepoint restores values of every kind and size in place, and names those that it cannot restore."""

from __future__ import annotations

import copy
import dataclasses
import enum
import random
import threading
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ftkit
from ftkit.loop import repeats, small_state
from ftkit.loop.savepoint import Savepoint
from ftkit.manager import state_of
from ftkit.runtime.checkpoints.contents import Reason
from tests.support.validating import reasons

Pair = namedtuple("Pair", "name value")


@dataclasses.dataclass
class Meter:
    value: Any


def add_in_the_middle(value: Any) -> None:
    value[len(value) // 2] += 1


LEAVES = [
    (lambda n: torch.zeros(n), add_in_the_middle),
    (lambda n: torch.zeros(n, 2, dtype=torch.int64).T[0], lambda value: value.data.add_(1)),
    (lambda n: torch.full((n,), torch.nan), lambda value: value.numpy().fill(len(value) + value[0].isnan())),
    (lambda n: torch.zeros(n), lambda value: value.resize_(len(value) + 1).fill_(1)),
    (lambda n: torch.eye(3).to_sparse(), lambda value: value.add_(torch.ones(3, 3).to_sparse())),
    (lambda n: np.zeros(n), add_in_the_middle),
    (lambda n: [0.0] * n, add_in_the_middle),
    (lambda n: [[0] for _ in range(n)], lambda value: value[-1].append(1)),
    (lambda n: deque(range(n), maxlen=n), lambda value: value.append(-1)),
    (lambda n: set(range(n)), lambda value: value.add(len(value))),
    (lambda n: Counter(range(n)), lambda value: value.update([0])),
    (lambda n: bytearray(n), add_in_the_middle),
]
"""For each kind of value, a function that creates one of a given size, and one that changes it in place."""

WRAPPERS = [
    lambda value: {"a": 1, "b": value},
    lambda value: OrderedDict(a=value),
    lambda value: defaultdict(list, a=value),
    lambda value: [*[0] * 1100, value],
    lambda value: (value, value),
    lambda value: deque([value]),
    lambda value: Pair("a", value),
    lambda value: Meter(value),
    lambda value: SimpleNamespace(value=value),
]


def as_text(value: Any) -> str:
    if torch.is_tensor(value) or isinstance(value, np.ndarray):
        return repr((value.to_dense() if torch.is_tensor(value) else value).tolist())
    return repr(sorted(value) if isinstance(value, set) else value)


@pytest.mark.parametrize("kind", range(len(LEAVES)))
def test_a_savepoint_sees_and_undoes_any_change(kind: int, caplog: Any) -> None:
    """The script's own reference to the value stays valid, however deep and large the value is."""
    rng, (create, change) = random.Random(kind), LEAVES[kind]
    for size in (1, 7, 1025, 3000):
        state = leaf = create(size)
        for wrap in rng.choices(WRAPPERS, k=rng.randrange(5)):
            state = wrap(state)
        before, savepoint = as_text(leaf), Savepoint().add(state)
        for _ in range(2):
            assert savepoint.equals(state)
            change(leaf)
            assert not savepoint.equals(state)
            savepoint.restore()
            assert as_text(leaf) == before
        assert savepoint.equals(copy.deepcopy(state))
    assert not caplog.text


def test_replaced_values_return_and_a_state_may_contain_itself() -> None:
    first = torch.zeros(2)
    state: dict[str, Any] = {"first": first, "gone": 1}
    state["self"] = state
    savepoint = Savepoint().add(state)
    state["first"], state["new"] = torch.ones(3), state.pop("gone")
    assert not savepoint.equals(state)
    savepoint.restore()
    assert [*state] == ["first", "gone", "self"]
    assert state["first"] is first
    assert savepoint.equals(state)


def test_only_values_that_cannot_be_restored_get_a_warning(caplog: Any) -> None:
    class Slotted:
        __slots__ = ("count",)

    class Layer(torch.nn.Module):
        pass

    constants = [Path(), Decimal(1), enum.Enum("Phase", "WARM").WARM, len, lambda: 0, int, range(2), b"", 1j]
    constants += [torch.device("cpu"), torch.Size([1]), np.bool_(1), np.broadcast_to(1, 3), slice(1)]
    Savepoint().add([*constants, torch.zeros(1).expand(3), frozenset([1])]).restore()
    assert Savepoint().add([None, torch.float32]).equals([None, torch.float32])
    assert not caplog.text
    for _ in range(2):
        Savepoint().add({"a": [Slotted()], "b": Layer(), "c": Meter(threading.Barrier(1))}).restore()
    assert [caplog.text.count(name) for name in ("Slotted", "Layer", "Barrier")] == [1, 1, 1]


class Crash(Exception):
    pass


def count(*, fails: bool = False, crash_at: object = None, **settings: Any) -> dict[str, str]:
    """Change each kind of value at the head, in the steps and at the tail of each epoch."""
    kinds = {str(kind): pair for kind, pair in enumerate(LEAVES) if kind not in (2, 3)}
    stats = {name: create(1500) for name, (create, _) in kinds.items()}
    matrix = stats["matrix"] = torch.zeros(40, 40)

    def change(point: object) -> None:
        for name, (_, in_place) in kinds.items():
            in_place(stats[name])
        matrix.add_(1)
        if point == crash_at:
            assert manager._engine.checkpoints.save(Reason.VALIDATION)
            raise Crash

    with ftkit.Manager(state={"stats": stats}, alone=True, **settings) as manager:
        for epoch in manager.epochs(2):
            change(("head", epoch))
            for step in manager.steps(2 * epoch + 2):
                change(None if crash_at else step)
                if fails and step == 1:
                    fails = False
                    manager.report_error(RuntimeError("on purpose"))
                manager.should_commit()
                manager.finish_step()
            change(("tail", epoch))
    return {name: as_text(value) for name, value in stats.items()}


def test_a_failed_step_changes_no_value_in_a_dict() -> None:
    assert count(fails=True) == count()


def test_a_resume_at_the_tail_of_an_epoch_changes_each_value_once(tmp_path: Path) -> None:
    with pytest.raises(Crash):
        count(crash_at=("tail", 0), checkpoint_dir=tmp_path)
    assert count(checkpoint_dir=tmp_path) == count()


class Curriculum:
    def __init__(self) -> None:
        self.state = {"array": np.zeros(5000), "small": torch.zeros(2), "large": torch.zeros(5000)}

    def state_dict(self) -> dict[str, Any]:
        return dict(self.state)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.state = state


@pytest.mark.parametrize("most_bytes", [1000, repeats.MOST_BYTES])
@pytest.mark.parametrize("name", ["array", "small", "large"])
def test_repeated_code_is_undone_or_the_state_is_loaded_again(
    name: str, most_bytes: int, monkeypatch: Any
) -> None:
    """NumPy abbreviates the text of this array, and no digest covers such an object."""
    monkeypatch.setattr(repeats, "MOST_BYTES", most_bytes)
    item, loads = Curriculum(), []
    with (
        ftkit.Manager(state={"item": item}, alone=True) as manager,
        repeats.undone(state_of(manager), lambda: loads.append(1)),
    ):
        add_in_the_middle(item.state[name])
    assert item.state[name].any() == bool(loads) == (name == "large" and most_bytes == 1000)


@pytest.mark.parametrize("dim", [0, 1])
def test_a_permutation_that_is_too_large_to_undo_is_noticed(dim: int, monkeypatch: Any) -> None:
    """It leaves the sum of the memory unchanged."""
    monkeypatch.setattr(repeats, "MOST_BYTES", 0)
    model, loads = torch.nn.Linear(64, 64).double(), []
    with (
        ftkit.Manager(state={"model": model}, alone=True) as manager,
        repeats.undone(state_of(manager), lambda: loads.append(1)),
    ):
        model.weight.data.copy_(model.weight.data.flip(dim))
    assert loads


@pytest.mark.parametrize("changes", [False, True])
def test_any_change_after_save_checkpoint_is_saved_too(changes: bool, tmp_path: Path) -> None:
    stats = {"counts": np.zeros(5000), "best": float("nan")}
    with ftkit.Manager(state={"stats": stats}, alone=True, checkpoint_dir=tmp_path) as manager:
        for epoch in manager.epochs(2):
            if epoch:
                assert len(reasons(tmp_path)) == 1 + changes
            for _ in manager.steps(epoch + 1):
                manager.should_commit()
            manager.save_checkpoint()
            stats["counts"][2500] += changes


def test_a_dict_that_is_slow_to_copy_gets_one_warning(monkeypatch: Any, caplog: Any) -> None:
    monkeypatch.setattr(small_state, "_MANY_COPIES", 6)
    stats: dict[str, Any] = {"losses": []}
    with ftkit.Manager(state={"stats": stats}, alone=True) as manager:
        for step in manager.steps(8):
            assert step > 1 or not caplog.text
            stats["losses"].append(torch.zeros(()))
            manager.should_commit()
    assert caplog.text.count("each step copies the dicts") == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_live", [False, True])
def test_sharded_weights_and_their_moments_are_restored(is_live: bool, tmp_path: Path) -> None:
    """A closure's step is undone in the live objects, and a repeated head in their state dicts."""
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        model = fully_shard(torch.nn.Linear(4, 4), mesh=init_device_mesh("cpu", (1,)))
        optimizer = torch.optim.Adam(model.parameters())

        def step() -> list[Any]:
            optimizer.zero_grad()
            model(torch.ones(1, 4)).square().sum().backward()
            optimizer.step()
            return [parameter.to_local().tolist() for parameter in model.parameters()]

        def state() -> Any:
            return (
                (optimizer.state, optimizer.param_groups)
                if is_live
                else (model.state_dict(), optimizer.state_dict())
            )

        step()
        savepoint = Savepoint(on_host=True).add(state())
        wanted = step()
        assert is_live or not savepoint.equals(state())
        savepoint.restore()
        assert savepoint.equals(state())
        assert step() == wanted
    finally:
        dist.destroy_process_group()
