"""A fault inside a trainer is injected once, in the requested phase, and is logged before it takes effect."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import safetensors
import torch

from ftkit.lab.faults.inside import Injected, Saboteur, flip
from ftkit.lab.faults.kinds import TABLE
from ftkit.lab.faults.orders import ACTS, PHASES, Order, Orders, order_for
from ftkit.lab.faults.plan import plan

SCRIPT = """
import sys, torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(int(sys.argv[1])):
    optimizer.zero_grad()
    try:
        loss = model(torch.ones(1, 2)).sum()
    except RuntimeError as error:
        print(type(error).__name__, flush=True)
        continue
    loss.backward()
    optimizer.step()
    finite = all(torch.isfinite(p).all() for p in model.parameters())
    print("step", step, __name__, bool(finite), flush=True)
"""


def run(folder: Path, order: Order | None) -> tuple[int, list[str], list[dict]]:
    """Run the script with a pending order. Return its exit code, output lines and logged faults."""
    script, journal, orders = folder / "train.py", folder / "chaos.jsonl", folder / "orders"
    script.write_text(SCRIPT)
    orders.mkdir()
    words = [
        sys.executable,
        "-m",
        "ftkit.lab.faults.inside",
        "--orders",
        orders,
        "--journal",
        journal,
        script,
    ]
    if order is not None:
        Orders(orders).give("a", order)
    env = {"FTKIT_REPLICA_ID": "a", "PATH": "", "OMP_NUM_THREADS": "1"}
    done = subprocess.run([*words, "2000"], env=env, capture_output=True, text=True, check=False, timeout=90)
    rows = [json.loads(x) for x in journal.read_text().splitlines()] if journal.exists() else []
    assert not Orders(orders).waiting(), done.stderr
    return done.returncode, done.stdout.splitlines(), rows


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_kill_is_logged_and_then_injected_in_its_phase(tmp_path: Path) -> None:
    code, lines, [row] = run(tmp_path, Order(act="kill", phase="update"))
    assert code == -signal.SIGKILL
    assert len(lines) < 2000
    assert all("__main__ True" in line for line in lines), "the script runs as it would without the injector"
    assert (row["type"], row["kind"], row["phase"], row["replica"]) == ("fault", "SIGKILL", "update", "a")


class Model:
    """A model with one parameter and the fault injector's hooks."""

    def __init__(self, folder: Path) -> None:
        self.orders = Orders(folder)
        self.module = torch.nn.Linear(2, 1, bias=False)
        self.saboteur = Saboteur(self.orders, "a", folder / "chaos.jsonl")
        self.module.register_forward_pre_hook(self.saboteur._forward)
        self.module.register_forward_hook(self.saboteur._hook_parameters)
        self.optimizer = torch.optim.SGD(self.module.parameters(), lr=0.1)
        self.optimizer.register_step_pre_hook(self.saboteur._update)
        self.optimizer.register_step_post_hook(self.saboteur._updated)

    def step(self, act: str, phase: str, **more: float) -> torch.Tensor:
        """Write an order, run one step, and return the gradient."""
        self.orders.give("a", Order(act=act, phase=phase, **more))
        self.module.zero_grad()
        self.module(torch.ones(1, 2)).sum().backward()
        self.optimizer.step()
        assert not self.orders.waiting()
        assert self.module.weight.grad is not None
        return self.module.weight.grad


@pytest.fixture
def model(tmp_path: Path) -> Model:
    return Model(tmp_path)


@pytest.mark.parametrize(("act", "value"), [("nan-gradients", float("nan")), ("huge-gradients", 1e6)])
def test_a_sick_process_stays_sick(model: Model, act: str, value: float) -> None:
    """A fault that passes would look like a bad batch, and exclude nobody."""
    model.step(act, "backward")
    model.module.zero_grad()
    model.module(torch.ones(1, 2)).sum().backward()
    torch.testing.assert_close(model.module.weight.grad, torch.full([1, 2], value), equal_nan=True)


def test_gradients_and_weights_are_corrupted_as_ordered(model: Model, tmp_path: Path) -> None:
    assert model.step("nan", "backward").isnan().tolist() == [[True, False]]
    assert model.step("flip-bit", "backward", chance=1.0).tolist() == [[1.5, 1.0]]
    before = torch.zeros_like(model.module.weight)
    with torch.no_grad():
        model.module.weight.zero_()
    model.step("corrupt", "updated", chance=1.0)
    assert (model.module.weight - before).flatten().tolist() == pytest.approx([-0.06875, -0.1])
    kinds = [json.loads(x)["kind"] for x in (tmp_path / "chaos.jsonl").read_text().splitlines()]
    assert kinds == ["nan", "flip-bit", "corrupt"]


@pytest.mark.parametrize("phase", ["forward", "update"])
def test_an_injected_exception_is_raised_in_the_users_code(model: Model, phase: str) -> None:
    with pytest.raises(Injected, match=phase):
        model.step("raise", phase)
    assert not model.orders.waiting(), "the order is consumed"


def test_one_bit_is_flipped_and_flipped_back() -> None:
    tensor = torch.tensor([1.0, 2.0])
    flip(tensor, 0)
    assert tensor[0] != 1.0
    assert tensor[1] == 2.0
    flip(tensor, 0)
    assert tensor.tolist() == [1.0, 2.0]


def test_every_kind_with_a_phase_produces_a_valid_order(tmp_path: Path) -> None:
    kinds = [name for name, kind in TABLE.items() if kind.phase]
    orders = Orders(tmp_path)
    seen = set()
    for fault in plan(4, seconds=1000.0, kinds=kinds):
        order = order_for(fault)
        seen.add((order.act, order.phase))
        orders.give("a", order)
        assert orders.waiting() == {"a"}
        assert orders.take("a", "") is None, "another phase"
        assert orders.take("a", order.phase) == order
        assert orders.take("a", order.phase) is None, "another process was faster"
        assert orders.waiting() == {"a"}, "it is not carried out yet"
        orders.done("a")
        assert orders.waiting() == set()
    assert {act for act, _ in seen} == set(ACTS) - {"stop"}
    assert {phase for _, phase in seen} == set(PHASES) - {"want"}
    with pytest.raises(ValueError, match="dance"):
        Order(act="dance", phase="vote")


SAVES = """
import sys, torch
from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import CheckpointStore, checkpoint_name
state = {"a": torch.ones(1000), "b": torch.ones(1000)}
if sys.argv[1] == "torch":
    torch.save(state, "saved/model.pt")
else:
    share = Share(state, writer=0, writers=1, rank=0, ranks=1)
    CheckpointStore("saved").write(checkpoint_name(1, "x"), share)
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["ftkit", pytest.param("torch", marks=pytest.mark.extended)])
@pytest.mark.usefixtures("fork_server")
def test_a_kill_during_a_save_leaves_an_incomplete_file(tmp_path: Path, how: str) -> None:
    (tmp_path / "saves.py").write_text(SAVES)
    (tmp_path / "saved").mkdir()
    Orders(tmp_path).give("a", Order(act="kill", phase="save", chance=0.99))
    command = [sys.executable, "-m", "ftkit.lab.faults.inside", "--orders", ".", "-m", "saves", how]
    done = subprocess.run(command, cwd=tmp_path, env={"FTKIT_REPLICA_ID": "a"}, check=False, timeout=90)
    assert done.returncode == -signal.SIGKILL
    (file,) = (path for path in (tmp_path / "saved").rglob("*") if path.is_file())
    if how == "torch":
        assert not zipfile.is_zipfile(file)
    else:
        with pytest.raises(safetensors.SafetensorError, match="incomplete"):
            safetensors.safe_open(file, "pt")
