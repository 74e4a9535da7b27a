"""Run a generated script unchanged in this process, record its steps, and inject the planned faults.

The script knows nothing of this module. The records come from torch's global hooks and the manager's public
hooks, and a fault may strike before any line of the script. Local training has no hooks for its rounds, so
`LocalReplica` wraps private methods.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
import traceback
import types
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch._dynamo.utils import counters
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.optim.optimizer import register_optimizer_step_post_hook

from tests.generated.spec import PHASES, Fault, Spec
from tests.generated.writers import WRITTEN
from tests.support import alarms


class Host:
    """Records what a script trains on, and what it ends with."""

    def __init__(self, order: dict) -> None:
        self.order = order
        self.spec = Spec(**order["spec"] | {"faults": [Fault(**fault) for fault in order["spec"]["faults"]]})
        self._module = types.ModuleType("__main__")
        self.script: dict = vars(self._module)
        """The script's global variables."""
        self.batches: list[list[int]] = []
        """The samples whose gradients the model holds."""
        self.fillers: list[bool] = []
        """Which of those batches have got no gradient."""
        self.update: dict = {}

    def run(self) -> None:
        register_module_forward_hook(self._after_forward)
        register_optimizer_step_post_hook(self._after_step)
        # Each process starts with other random numbers, as it does without a seed, but a failure repeats.
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(self.order["seed"])
        torch.set_default_dtype(torch.float64)
        path = str(Path(self.order["script"]).resolve())
        if self.spec.compiles != "none":  # The compiler finds a function's globals by their module's name.
            self.script["__file__"] = path
            sys.modules["host"] = sys.modules["__main__"]
            sys.modules["__main__"] = self._module
        exec(compile(Path(path).read_text(), path, "exec", dont_inherit=True), self.script)
        found = {name: self.script.get(name, {}) for name in ("ema", "stats", "own", "smoothing", "scaler")}
        found["net"] = {name: self.part_of(value) for name, value in self.script["net"].state_dict().items()}
        self.note("end", values=dict(_flatten(found, "")), graphs=counters["aot_autograd"]["ok"])

    def part_of(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return what this rank holds of a tensor in the ported script."""
        if isinstance(tensor, DTensor):
            return tensor.to_local()
        return tensor.chunk(self.spec.ranks)[self.order["rank"]] if self.spec.shards else tensor

    def note(self, kind: str, **what: object) -> None:
        with Path(f"{self.order['name']}.jsonl").open("a") as file:
            file.write(json.dumps({"kind": kind, "time": time.monotonic(), **what}) + "\n")

    def _after_forward(self, module: torch.nn.Module, inputs: tuple, output: torch.Tensor) -> None:
        if module is getattr(self.script.get("net"), "first", None) and output.requires_grad:
            self._watch(inputs[0], output)

    @torch.compiler.disable
    def _watch(self, samples: torch.Tensor, output: torch.Tensor) -> None:
        rows = torch.cdist(samples.cpu(), self.script["features"]).argmin(1).tolist()
        output.register_hook(lambda gradient: self.on_backward(rows, is_filler=not gradient.any()))

    def on_backward(self, rows: list[int], *, is_filler: bool) -> None:
        gradient = self.script["net"].first.weight.grad
        is_hidden = (self.spec.shards or self.spec.loader == "lanes") and self.spec.accumulate > 1
        if not is_hidden and (gradient is None or not gradient.any()):
            self.forget_batches()
        self.batches.append(rows)
        self.fillers.append(is_filler)

    def forget_batches(self) -> None:
        self.batches, self.fillers = [], []

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not _is_second(optimizer):
            self.update = {"rate": optimizer.param_groups[0]["lr"], "usage": [*self.script.get("usage", ())]}
        if _is_second(optimizer) or self.spec.second_optimizer == "none":
            weights = map(self.part_of, self.script["net"].parameters())
            self.update["weights"] = sum(weight.norm().item() for weight in weights)
            self.on_update(optimizer)

    def on_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Act after the last update of a step. Optimizers that take turns count as one step here."""


class Oracle(Host):
    """One rank of plain torch."""

    def __init__(self, order: dict) -> None:
        super().__init__(order)
        self._step = 0
        self._groups: list[object] = []
        self._batches_before = 0
        register_module_forward_pre_hook(self._swap_batch)
        if lost := order["lost_plateaus"]:
            step = ReduceLROnPlateau.step
            ReduceLROnPlateau.step = lambda *arguments: None if self._step in lost else step(*arguments)

    def _swap_batch(self, module: torch.nn.Module, _: tuple) -> tuple | None:
        """Give the second turn a survivor's batch, if the job has lost a replica after the first turn."""
        rows = self.order["second_turns"].get(str(self._step))
        if rows and module is self.script.get("net") and self.update and "weights" not in self.update:
            return self.script["features"][rows], self.script["labels"][rows]
        return None

    def _weigh(self, gradient: torch.Tensor) -> torch.Tensor:
        return gradient * self._factor

    def _after_forward(self, module: torch.nn.Module, inputs: tuple, output: torch.Tensor) -> None:
        super()._after_forward(module, inputs, output)
        if self.order["factors"] and module is self.script.get("net") and torch.is_grad_enabled():
            for weight in () if self._groups else module.parameters():
                weight.register_hook(self._weigh)
            micro = len(self.batches) if self.spec.accumulate > 1 else 0
            self._factor = self.order["factors"][self._batches_before + micro]

    def on_backward(self, rows: list[int], *, is_filler: bool) -> None:
        super().on_backward(rows, is_filler=is_filler)
        # DDP's reducer can deadlock if it drops the last reference to a group that the script has destroyed.
        self._groups.append(dist.group.WORLD)

    def on_update(self, optimizer: torch.optim.Optimizer) -> None:
        self.note("update", batches=self.batches, **self.update)
        self._step += 1
        self._batches_before += len(self.batches)
        self.forget_batches()


class Replica(Host):
    """One rank of a replica. It talks to the job's supervisor through empty files; see `Job`."""

    _PHASES: tuple[str, ...] = ()
    """The points that count only for a fault that names them."""

    def __init__(self, order: dict) -> None:
        super().__init__(order)
        self._faults = self.spec.faults
        self._size = self.spec.replicas_after(order["after"])
        self._armed: int | None = None
        """The number of the fault that this process is about to suffer."""
        self._delay = self._steps_alone = self._done = 0

    def run(self) -> None:
        import ftkit

        create = ftkit.Manager.__init__

        def create_and_observe(manager: ftkit.Manager, *arguments: object, **settings: object) -> None:
            create(manager, *arguments, **settings)
            self._manager = manager
            self.observe()
            Path(f"ready-{self.order['after']}").touch()

        ftkit.Manager.__init__ = create_and_observe
        self._observe_writes()
        # A loader's worker would inherit an armed fault, and strike it again in the dataset's lines.
        os.register_at_fork(after_in_child=partial(sys.settrace, None))
        super().run()

    def _observe_writes(self) -> None:
        """Record each line of the log, and each file that the script or its framework writes."""
        save = torch.save

        def note_file(path: object) -> None:
            name = os.path.relpath(path) if isinstance(path, str | Path) else ""
            if WRITTEN.fullmatch(name):
                self.note("write", name=name)

        def on_event(event: str, arguments: tuple) -> None:
            if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
                note_file(arguments[0])

        def print_and_note(*words: object, **options: object) -> None:
            self.note("write", name=f"line {words[0]}")
            print(*words, **options)

        def save_and_note(state: object, f: object, *arguments: object, **options: object) -> None:
            note_file(f)  # torch opens a path without Python.
            save(state, f, *arguments, **options)

        sys.addaudithook(on_event)
        self.script["print"], torch.save = print_and_note, save_and_note

    def observe(self) -> None:
        self._manager.on_vote(self._on_vote)
        self._manager.on_commit(self._on_commit)
        self._manager.on_abort(self.forget_batches)

    def _arm(self, number: int) -> None:
        """Count the points from here on. Tracing slows all calls down, so it begins only now."""
        self._armed, self._delay = number, self._faults[number].delay
        sys.settrace(self._trace)
        for frame, _ in traceback.walk_stack(sys._getframe()):
            frame.f_trace = self._trace(frame, "call", None)

    @torch.compiler.disable
    def _trace(self, frame, event: str, _: object) -> Callable | None:
        if frame.f_globals is not self.script:
            return None
        if event == "line":
            self._pass(f"line {frame.f_lineno}", is_in_step=False)
        return self._trace

    def on_backward(self, rows: list[int], *, is_filler: bool) -> None:
        super().on_backward(rows, is_filler=is_filler)
        self._pass("the backward pass", is_in_step=True)

    def _on_vote(self) -> None:
        manager, script = self._manager, self.script
        if manager.is_participating():
            epoch = getattr(script.get("trainer"), "current_epoch", script.get("epoch"))
            self.note(
                "vote", version=manager.version.step, epoch=epoch, batches=self.batches, fillers=self.fillers
            )
        self._pass("the vote", is_in_step=True)

    def on_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Count in the optimizer's state where the job's step includes undone updates, or starts again."""
        if self.spec.second_optimizer == "turns" or (self.spec.own_resume and self.spec.front == "plain"):
            state = optimizer.state[optimizer.param_groups[0]["params"][0]]
            self.update["done"] = state["updates"] = state.get("updates", 0) + 1

    def _on_commit(self) -> None:
        if "weights" not in self.update:  # The second optimizer's turn follows.
            self.update["first_members"] = self._manager.members()
            return
        self.forget_batches()
        if not self._manager.is_participating():
            return
        version, members = self._manager.version.step, self._manager.members()
        done = self.update.get("done", version)
        place = {"step": done - 1, "version": version - 1, "quorum": self._manager.version.epoch}
        self.note("commit", **place, members=members, **self.update)
        self.follow_plan(done, members)

    def follow_plan(self, done: int, members: tuple[str, ...]) -> None:
        """Prepare the next fault, or wait for the end of the last one."""
        self._done = done
        number = len([*Path().glob("struck-*")])
        if self.spec.snapshots:  # A snapshot must be able to finish between two faults.
            time.sleep(0.04)
        if len(members) < self._size:
            self._await_victim(number - 1)
        elif self.spec.notices and number and not Path(f"back-{number - 1}").exists():
            time.sleep(0.25)  # The job must outlast the notice.
        elif number < len(self._faults) and self._armed is None:
            self._steps_alone = 0
            fault, back = self._faults[number], Path(f"back-{number - 1}")
            is_victim = fault.victim == self.order["replica"] and self.order["rank"] == self.spec.ranks - 1
            has_recovered = not number or (back.exists() and done >= _struck_at(number - 1) + 2)
            if is_victim and has_recovered and done >= fault.step:
                self._arm(number)

    def _await_victim(self, number: int) -> None:
        """Slow down when the victim is due, or this tiny job would end before its return."""
        if number > self.order["after"] and self._faults[number].hits_all:
            return  # This process is a victim too, and the next ones start only after its exit.
        self._steps_alone += 1
        if number >= 0 and (overdue := self._steps_alone - self._faults[number].absence) >= 0:
            Path(f"due-{number}").touch()
            _wait(Path(f"ready-{number}").exists)
            time.sleep(min(0.15 * (overdue + 1), 1))

    def _pass(self, place: str, *, is_in_step: bool) -> None:
        """Pass a point at which a fault may strike."""
        if (number := self._armed) is None:
            return
        fault = self._faults[number]
        if place != f"the {fault.phase}" if fault.phase else place.removeprefix("the ") in self._PHASES:
            return
        self._delay -= 1
        if self._delay >= 0 or (fault.kind == "error" and not is_in_step):
            return
        self._armed = None
        sys.settrace(None)
        self._strike(number, place)

    def _strike(self, number: int, place: str) -> None:
        fault = self._faults[number]
        self.note("fault", number=number, place=place, step=self._done)
        Path("striking").write_text(str(self._done))
        Path("striking").rename(f"struck-{number}")
        if fault.kind == "error":
            self._manager.report_error(RuntimeError("a planned fault"))
            Path(f"back-{number}").touch()
        elif fault.kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        else:
            _wait(Path(f"signalled-{number}").exists)


class LocalReplica(Replica):
    """One rank in local training. It records its inner steps and its part in the rounds for `rounds.py`."""

    _PHASES = PHASES

    def run(self) -> None:
        first = self._faults[0] if self._faults and self.order["after"] < 0 else None
        if first and (first.kind, first.victim) == ("late start", self.order["replica"]):
            if self.order["rank"] == 0:
                self._strike(0, "the start")
            _wait(Path("signalled-0").exists)
        super().run()

    def observe(self) -> None:
        from ftkit import DiLoCo
        from ftkit.local.rounds import FragmentRound
        from ftkit.runtime.drivers.peers import Peers

        _wrap(DiLoCo, "_after_step", before=self._note_step)
        _wrap(DiLoCo, "_offer", before=self._note_offer)  # The peers may merge it before the call returns.
        _wrap(DiLoCo, "_adopt", after=partial(self._note_result, "adopt"))
        _wrap(DiLoCo, "_merge", before=self._note_reason, after=partial(self._note_result, "merge"))
        _wrap(FragmentRound, "apply", before=self._note_round)
        for phase, (owner, method, when) in {
            "snapshot": (FragmentRound, "copy", "before"),
            "meeting": (FragmentRound, "meet", "after"),
            "all-reduce": (Peers, "reduce", "before"),
            "vote": (FragmentRound, "reduce", "after"),
            "outer step": (FragmentRound, "apply", "before"),
            "merge": (DiLoCo, "_merge", "before"),
        }.items():
            _wrap(owner, method, **{when: lambda _, phase=phase: self._pass(f"the {phase}", is_in_step=True)})

    def _note_step(self, _: object) -> None:
        is_dry = self.script["net"].last.weight.grad is None
        self.note("step", batches=self.batches, values=self._values, is_dry=is_dry, epoch=self._epoch)
        self.forget_batches()

    def _note_offer(self, local) -> None:
        self._note_reason(local)
        number = local.last_round.number + 1
        self.note("offer", round=number, is_early=self._is_early, values=values_of(self.script))

    def _note_reason(self, local) -> None:
        """Remember whether a lack of samples, a call of `sync` or a peer has asked for this round."""
        self._is_early = local._blocked or local._rounds.wanted > 0 or not local._rounds.in_quorum

    def _note_round(self, part) -> None:
        self.note("round", round=part.number + 1, members=part._members)

    def _note_result(self, kind: str, local) -> None:
        place, script = local.last_round, self.script
        self.note(
            kind,
            round=place.number,
            members=place.members,
            inner_steps=place.inner_steps,
            since=local._round.since,
            quorum=self._manager.quorum_id if kind == "adopt" else place.version.epoch,
            is_early=kind == "merge" and self._is_early,
            weights=torch.cat([self.part_of(one).flatten() for one in script["net"].parameters()]).tolist(),
            values=values_of(script),
            state=fingerprint_of(script, self.part_of),
            step=script.get("progress", {}).get("step", 0),
        )

    def on_backward(self, rows: list[int], *, is_filler: bool) -> None:
        self._values = values_of(self.script)
        self._epoch = self.script["loader"].epoch if self.spec.loader == "ftkit" else None
        self.batches.append(rows)
        self._pass("the backward pass", is_in_step=True)

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if optimizer is not self.script.get("second", self.script["optimizer"]):
            return
        local, number = self.script["local"], len([*Path().glob("struck-*")])
        # Without a fixed delay, a replica would use up the whole job while its peers connect or hang.
        time.sleep(min(0.03 * max(local._round.since - 2 * local._interval, 0), 1))
        members, is_whole = local.last_round.members, len(local._peers.members()) == self.spec.replicas
        if is_whole and number and self._faults[number - 1].kind == "sigterm":
            # The victim trains until the next quorum is ready, and this tiny job must outlast that.
            time.sleep(0.05 * (not Path(f"back-{number - 1}").exists()))
        is_unsaved = any(fault.hits_all for fault in self._faults[number : number + 1]) and not any(
            Path().glob("checkpoints/step-*/manifest.json")
        )
        if len(members) == self.spec.replicas and is_unsaved:
            time.sleep(0.05)
        elif len(members) == self.spec.replicas or (members and not is_whole):
            self.follow_plan(local.last_round.inner_steps, members)


def _wrap(owner: type, name: str, *, before: Callable = bool, after: Callable = bool) -> None:
    """Call two functions with the object, before and after each call of its method."""
    method = getattr(owner, name)

    def call(this: object, *arguments: object, **options: object) -> None:
        before(this)
        method(this, *arguments, **options)
        after(this)

    setattr(owner, name, call)


def values_of(script: dict) -> dict[str, list[float]]:
    """Return the rates and counters of a script for local training."""
    found = {"rate": [script["optimizer"].param_groups[0]["lr"]]}
    if "outers" in script:
        found["outer rates"] = [outer.param_groups[0]["lr"] for outer in script["outers"]]
    if "smoothing" in script:
        found["smoothing"] = [script["smoothing"].value]
    if progress := script.get("progress"):
        found |= {
            "counter": [progress["step"]],
            "marks": [*progress["marks"]],
            "total": progress["total"].tolist(),
        }
    return found


def fingerprint_of(script: dict, part_of: Callable[[torch.Tensor], torch.Tensor]) -> float:
    """Return a number that identifies the state of the inner optimizer."""
    state = script["optimizer"].state.get(script["net"].first.weight, {})
    return sum(part_of(one).abs().sum().item() for one in state.values() if one is not None and one.dim())


def _is_second(optimizer: torch.optim.Optimizer) -> bool:
    return isinstance(optimizer, torch.optim.Adamax)


def _struck_at(number: int) -> int:
    return int(Path(f"struck-{number}").read_text())


def _wait(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.01)


def _flatten(value: object, name: str):
    """Yield the name, and the type and the content, of each tensor, number and text."""
    if hasattr(value, "state_dict"):
        value = value.state_dict()
    if isinstance(value, dict | list | tuple):
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _flatten(part, f"{name}.{key}" if name else key)
    elif isinstance(value, torch.Tensor | np.ndarray):
        yield name, (f"{value.dtype}{[*value.shape]}", value.flatten().tolist())
    else:
        yield name, (type(value).__name__, [value])


def main() -> None:
    order = json.loads(sys.argv.pop())  # The arguments that remain describe the experiment.
    os.chdir(order["folder"])
    alarms.mark()
    # gloo's I/O thread spins if it preempts the script, which wastes most of a busy machine's time.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    if "GENERATED_BUG" in os.environ:
        from tests.generated.local_bugs import plant

        plant(os.environ["GENERATED_BUG"])
    kind = Replica if order["spec"]["local"] == "none" else LocalReplica
    (kind if "replica" in order else Oracle)(order).run()


if __name__ == "__main__":
    main()
