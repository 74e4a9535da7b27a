"""Log the updates of a process through torch's global hooks, and control its random numbers.

This module knows no `Manager`, so it treats an unported script and its port alike. The seeds depend only on
the position in the training, so a restarted process draws the numbers of an undisturbed one.
"""

from __future__ import annotations

import ctypes
import math
import random
import sys
import threading
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from types import ModuleType
from typing import Any

import msgspec
import torch
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ftkit.lab.port.records import Kind, Plan, Update
from ftkit.lab.port.torch_inside import control_loaders, seed_from, surround
from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.tree import tensors_in


class Recorder:
    """Appends one `Update` per optimizer step to the file `log`, and blocks at the plan's limit."""

    def __init__(self, plan: Plan, process: int, log: Path) -> None:
        self.plan = plan
        self.update = Update(process=process)
        """The record of the next update."""
        self._log = log
        self._depth = 0
        """How many `step` calls are running. An optimizer may contain other optimizers."""
        self._seeded: dict[ModuleType, object] = {}
        """The states of `random` and `numpy.random` after their last seeds, or None if replaced since."""

    def install(self) -> None:
        """Add the hooks, which are never removed."""
        torch.compiler.set_stance("force_eager")  # The hooks cannot be compiled.
        torch.use_deterministic_algorithms(True, warn_only=True)
        register_module_forward_pre_hook(self._before_forward)
        register_optimizer_step_pre_hook(self._before_update)
        register_optimizer_step_post_hook(self._after_update)
        if self.plan.kind is not Kind.ABSENCE:
            seed_from(self.update.process)
            control_loaders(self._on_batch)
        else:
            self._follow_seeds(random, random.getstate, "setstate")
            if numpy := sys.modules.get("numpy"):
                self._follow_seeds(numpy.random, lambda: numpy.random.get_state()[1].tolist(), "set_state")

    def _follow_seeds(self, module: ModuleType, get_state: Callable[[], object], setter: str) -> None:
        """Record the seeds of a generator that has nothing like `torch.initial_seed`."""

        def record(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            original(*args, **kwargs)
            self._seeded[module] = get_state() if original.__name__ == "seed" else None

        for name in ("seed", setter):
            surround(module, name, record)
        # A loader may pickle this function as its `worker_init_fn`.
        module.seed.__module__, module.seed.__qualname__ = module.__name__, "seed"

    def begin(self, index: int) -> None:
        """Begin the record of the update `index`, or begin it again after a fault."""
        self.update = Update(process=self.update.process, index=index, step=index)
        self._depth = 0
        self._seed()

    def complete(self) -> bool:
        """Add to the record of an update that was just applied, and return whether that update counts."""
        return True

    def _seed(self) -> None:
        if self.plan.kind is not Kind.ABSENCE:
            seed_from(self.update.index, len(self.update.batch))

    def _on_batch(self) -> None:
        self.update.is_indexed |= torch.is_grad_enabled()
        self._seed()

    def _before_forward(self, module: torch.nn.Module, args: object) -> None:
        # Only layers count, because the wrappers around a model differ between a script and its port.
        if module.training and torch.is_grad_enabled() and (weights := [*module.parameters(recurse=False)]):
            for tensor in plain_tensors(one for one in tensors_in(args) if not one.requires_grad):
                data = tensor.cpu().contiguous()
                self.update.batch.append(zlib.crc32(ctypes.string_at(data.data_ptr(), data.nbytes)))
                if len(self.update.batch) == 1 and weights[0].requires_grad:
                    self._seed()

    def _before_update(self, *_: object) -> None:
        self._depth += 1

    def _after_update(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._depth -= 1
        if self._depth > 0 or not self.complete():
            return
        update = self.update
        for number, group in enumerate(optimizer.param_groups):
            size = sum(parameter.numel() for parameter in group["params"])
            name = f"the learning rate of {type(optimizer).__name__}'s group {number} ({size:,} weights)"
            update.rates[name] = f"{float(group.get('lr') or 0):.9g}"
        if self.plan.measures_norms:
            weights = parameters_of(optimizer)
            gradients = [weight.grad for weight in weights if weight.grad is not None]
            update.norms = {"gradients": _norm(gradients), "weights": _norm(weights)}
        with self._log.open("ab") as file:
            file.write(msgspec.json.encode(update) + b"\n")
        if update.index + 1 >= self.plan.limit:
            threading.Event().wait()
        if self.plan.kind is Kind.ABSENCE:
            # This run tests the script's own seeds. Equal seeds now give equal batches, even if one process
            # has drawn more numbers than the other, for example in an evaluation.
            torch.manual_seed(zlib.crc32(str(torch.initial_seed()).encode()))
            for module, state in self._seeded.copy().items():
                if state is not None:
                    module.seed(zlib.crc32(str(state).encode()))
        self.begin(update.index + 1)


@torch.no_grad()
def _norm(tensors: Iterable[torch.Tensor]) -> float:
    """Return the Euclidean norm of all tensors together, or -1 if it is not finite, which JSON lacks."""
    whole = plain_tensors(one.full_tensor() if isinstance(one, DTensor) else one for one in tensors)
    norm = math.hypot(*(float(torch.linalg.vector_norm(one.float())) for one in whole))
    return norm if math.isfinite(norm) else -1.0
