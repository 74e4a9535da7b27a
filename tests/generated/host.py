"""Run a generated script unchanged in this process, record its steps, and inject the planned faults.

The script knows nothing of this module. The records come from torch's global hooks and the manager's public
hooks, and a fault may strike before any line of the script.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.modules.module import register_module_forward_hook
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from tests.generated.spec import Fault


class Host:
    """Records what a script trains on, and what it ends with."""

    def __init__(self, order: dict) -> None:
        self.order = order
        self.script: dict = {"__name__": "__main__"}
        """The script's global variables."""
        self.batches: list[list[int]] = []
        """The samples whose gradients the model holds."""
        self.update: dict = {}

    def run(self) -> None:
        register_module_forward_hook(self._after_forward)
        register_optimizer_step_post_hook(self.on_update)
        # Each process starts with other random numbers, as it does without a seed, but a failure repeats.
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(self.order["seed"])
        torch.set_default_dtype(torch.float64)
        path = str(Path(self.order["script"]).resolve())
        exec(compile(Path(path).read_text(), path, "exec", dont_inherit=True), self.script)
        found = {name: self.script.get(name, {}) for name in ("net", "ema", "stats")}
        self.note("end", values=dict(_flatten(found, "")))

    def note(self, kind: str, **what: object) -> None:
        with Path(f"{self.order['name']}.jsonl").open("a") as file:
            file.write(json.dumps({"kind": kind, "time": time.monotonic(), **what}) + "\n")

    def _after_forward(self, module: torch.nn.Module, inputs: tuple, output: torch.Tensor) -> None:
        if module is getattr(self.script.get("net"), "first", None) and output.requires_grad:
            rows = torch.cdist(inputs[0], self.script["features"]).argmin(1).tolist()
            output.register_hook(lambda _: self.on_backward(module.weight.grad, rows))

    def on_backward(self, gradient: torch.Tensor | None, rows: list[int]) -> None:
        self.batches = [*(self.batches if gradient is not None and gradient.any() else []), rows]

    def on_update(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self.update = {
            "rate": optimizer.param_groups[0]["lr"],
            "weights": sum(weight.norm().item() for weight in self.script["net"].parameters()),
            "usage": [*self.script.get("usage", ())],
        }


class Oracle(Host):
    """One rank of plain torch."""

    def __init__(self, order: dict) -> None:
        super().__init__(order)
        self._step = 0
        self._groups: list[object] = []
        self._planned_rate = None
        register_optimizer_step_pre_hook(self._impose_rate)

    def on_backward(self, gradient: torch.Tensor | None, rows: list[int]) -> None:
        super().on_backward(gradient, rows)
        # DDP's reducer can deadlock if it drops the last reference to a group that the script has destroyed.
        self._groups.append(dist.group.WORLD)

    def _impose_rate(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._step < len(self.order["rates"]):
            self._planned_rate = optimizer.param_groups[0]["lr"]
            optimizer.param_groups[0]["lr"] = self.order["rates"][self._step]

    def on_update(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        super().on_update(optimizer)
        self.note("update", batches=self.batches, planned_rate=self._planned_rate, **self.update)
        self._step += 1


class Replica(Host):
    """One rank of a replica. It talks to the job's supervisor through empty files; see `Job`."""

    def __init__(self, order: dict) -> None:
        super().__init__(order)
        self._faults = [Fault(**fault) for fault in order["faults"]]
        self._armed: int | None = None
        """The number of the fault that this process is about to suffer."""
        self._delay = self._steps_alone = 0

    def run(self) -> None:
        import ftkit

        create = ftkit.Manager.__init__

        def create_and_observe(manager: ftkit.Manager, *arguments: object, **settings: object) -> None:
            create(manager, *arguments, **settings)
            self._manager = manager
            manager.on_vote(self._on_vote)
            manager.on_commit(self._on_commit)
            Path(f"ready-{self.order['after']}").touch()

        ftkit.Manager.__init__ = create_and_observe
        super().run()

    def _arm(self, number: int) -> None:
        """Count the points from here on. Tracing slows all calls down, so it begins only now."""
        self._armed, self._delay = number, self._faults[number].delay
        sys.settrace(self._trace)
        for frame, _ in traceback.walk_stack(sys._getframe()):
            frame.f_trace = self._trace(frame, "call", None)

    def _trace(self, frame, event: str, _: object) -> Callable | None:
        if frame.f_globals is not self.script:
            return None
        if event == "line":
            self._pass(f"line {frame.f_lineno}", is_in_step=False)
        return self._trace

    def on_backward(self, gradient: torch.Tensor | None, rows: list[int]) -> None:
        super().on_backward(gradient, rows)
        self._pass("the backward pass", is_in_step=True)

    def _on_vote(self) -> None:
        manager, script = self._manager, self.script
        if manager.is_participating():
            epoch = getattr(script.get("trainer"), "current_epoch", script.get("epoch"))
            self.note("vote", step=manager.version.step, epoch=epoch, batches=self.batches)
        self._pass("the vote", is_in_step=True)

    def _on_commit(self) -> None:
        if not self._manager.is_participating():
            return
        done, members = self._manager.version.step, self._manager.members()
        self.note("commit", step=done - 1, members=members, **self.update)
        number = len([*Path().glob("struck-*")])
        if len(members) < self.order["replicas"]:
            self._await_victim(number - 1)
        elif number < len(self._faults) and self._armed is None:
            self._steps_alone = 0
            fault, back = self._faults[number], Path(f"back-{number - 1}")
            is_victim = fault.victim == self.order["replica"] and self.order["is_last_rank"]
            has_recovered = not number or (back.exists() and done >= _struck_at(number - 1) + 2)
            if is_victim and has_recovered and done >= fault.step:
                self._arm(number)

    def _await_victim(self, number: int) -> None:
        """Slow down when the victim is due, or this tiny job would end before its return."""
        self._steps_alone += 1
        if number >= 0 and (overdue := self._steps_alone - self._faults[number].absence) >= 0:
            Path(f"due-{number}").touch()
            _wait(Path(f"ready-{number}").exists)
            time.sleep(min(0.15 * (overdue + 1), 1))

    def _pass(self, place: str, *, is_in_step: bool) -> None:
        """Pass a point at which a fault may strike."""
        if (number := self._armed) is None:
            return
        self._delay -= 1
        fault = self._faults[number]
        if self._delay >= 0 or (fault.kind == "error" and not is_in_step):
            return
        self._armed = None
        sys.settrace(None)
        self.note("fault", number=number, place=place, step=self._manager.version.step)
        Path("striking").write_text(str(self._manager.version.step))
        Path("striking").rename(f"struck-{number}")
        if fault.kind == "error":
            self._manager.report_error(RuntimeError("a planned fault"))
            Path(f"back-{number}").touch()
        elif fault.kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        else:
            _wait(Path(f"signalled-{number}").exists)


def _struck_at(number: int) -> int:
    return int(Path(f"struck-{number}").read_text())


def _wait(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.01)


def _flatten(value: object, name: str):
    """Yield the name, and the type and the content, of each tensor, number and text."""
    if isinstance(value, torch.nn.Module):
        value = value.state_dict()
    if isinstance(value, dict | list | tuple):
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _flatten(part, f"{name}.{key}" if name else key)
    elif isinstance(value, torch.Tensor | np.ndarray):
        yield name, (f"{value.dtype}{[*value.shape]}", value.flatten().tolist())
    else:
        yield name, (type(value).__name__, [value])


if __name__ == "__main__":
    _order = json.loads(sys.argv[1])
    os.chdir(_order["folder"])
    (Replica if "faults" in _order else Oracle)(_order).run()
