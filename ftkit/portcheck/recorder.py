"""Log the updates of a process through torch's global hooks, and control its random numbers.

This module knows no `Manager`, so it treats an unported script and its port alike. The seeds depend only on
the position in the training, so a restarted process draws the numbers of an undisturbed one.
"""

from __future__ import annotations

import ctypes
import random
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any
from weakref import WeakSet, ref

import msgspec
import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.nn.modules.module import (
    register_module_forward_pre_hook,
    register_module_parameter_registration_hook,
)
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ftkit.portcheck.generators import GENERATORS
from ftkit.portcheck.logs import OpenFiles
from ftkit.portcheck.records import GRADIENTS, WEIGHTS, Fingerprint, RunKind, RunPlan, Update
from ftkit.portcheck.state import describe
from ftkit.portcheck.torch_inside import control_loaders, surround
from ftkit.portcheck.variables import attributes_of, script_objects, script_variables
from ftkit.portcheck.wrappers import Wrappers
from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.tree import tensors_in

COLLECTIVES = [
    name
    for name, function in vars(dist).items()
    if name.startswith(("all_reduce", "all_gather", "reduce")) and callable(function)
]
"""The names of torch's collectives that combine the values of all ranks."""
_LOGGED = 8
"""How many numbers a collective may combine only for a log."""


class UpdateRecorder:
    """Appends one `Update` per optimizer step to the file `log`, and blocks at the plan's limit."""

    def __init__(self, plan: RunPlan, process: int, log: Path) -> None:
        self.plan = plan
        self.update = Update(process=process)
        """The record of the next update."""
        self.open_files = OpenFiles()
        self._wrappers = Wrappers(samples_of, self._seed)
        self.num_indexed = 0
        """How many batches of map-style datasets torch's loaders have yielded."""
        self._indexed: WeakSet[object] = WeakSet()
        """The prepared loaders that have read such batches."""
        self._log = log
        self._depth = 0
        """How many `step` calls are running. An optimizer may contain other optimizers."""
        self._delivered: list[torch.Tensor] = []
        """The latest batch of any loader, until a training forward pass follows."""
        self._first_evaluated: torch.nn.Module | None = None
        self._begins_with_positions = False
        self._lasting: set[str] = set()
        """The variables from before the first forward pass. Later ones hold only a step's results."""
        self._objects: list[ref[object]] | None = None
        self._unoptimized = torch.jit.optimized_execution(False)  # type: ignore[attr-defined]
        """TorchScript optimizes a function after its first calls, so a restarted process rounds otherwise."""
        self._has_optimizer = self._has_scheduler = False
        self._group: object = None
        """Keeps the process group alive. DDP can deadlock if it drops the last reference to a gloo group."""
        self._seeded: dict[ModuleType, object] = {}
        """The states of `random` and `numpy.random` after their last seeds, or None if replaced since."""

    def install(self) -> None:
        """Add the hooks, which are never removed."""
        torch.compiler.set_stance("force_eager")  # The hooks cannot be compiled.
        self._unoptimized.__enter__()
        register_module_forward_pre_hook(self._before_forward)
        register_module_parameter_registration_hook(self._create_parameter)
        register_optimizer_step_pre_hook(self._before_update)
        register_optimizer_step_post_hook(self._after_update)
        surround(torch.optim.lr_scheduler.LRScheduler, "__init__", self._create_scheduler)
        if self.plan.kind is not RunKind.ABSENCE:
            GENERATORS.seed(self.update.process)  # Without a seed of the script, the processes differ.
        if not self.plan.has_own_seeds:
            control_loaders(self._on_batch)
        elif self.plan.kind is RunKind.ABSENCE:
            self._follow_seeds(random, random.getstate, "setstate")
            self._follow_seeds(
                np.random, lambda: np.random.get_state(legacy=False)["state"]["key"].tolist(), "set_state"
            )
        if self.plan.kind is RunKind.REFERENCE:
            for name in COLLECTIVES:
                surround(dist, name, self._communicate)
        if self.plan.kind in (RunKind.UNDISTURBED, RunKind.REFERENCE):
            for name in ("backward", "grad"):
                self.count(torch.autograd, name, "num_backwards")
        if self.plan.seeds:
            surround(torch.optim.Optimizer, "__init__", self._replay_seed)
            for module, name in ((torch, "manual_seed"), (random, "seed"), (np.random, "seed")):
                surround(module, name, self._replay_seed)

    def count(self, owner: object, name: str, field: str) -> None:
        """Count the calls of a function in a field of `Update`."""

        def call(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            setattr(self.update, field, getattr(self.update, field) + 1)
            return original(*args, **kwargs)

        surround(owner, name, call)

    def _communicate(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.update.reduces_in_optimizer |= self._depth > 0
        self.update.num_collectives += 1
        self.update.combines_tensors |= any(one.ndim > 1 or one.numel() > _LOGGED for one in tensors_in(args))
        return original(*args, **kwargs)

    def _create_parameter(self, *_: object) -> None:
        if self.update.model_seed is None:
            self.update.model_seed = torch.initial_seed()

    def _create_scheduler(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._has_scheduler = True
        original(*args, **kwargs)

    def _replay_seed(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Let the reference draw the port's batches. The seeds before the optimizer are for the model."""
        result = original(*args, **kwargs)
        self._has_optimizer |= original.__name__ == "__init__"
        if self._has_optimizer and not self.update.batch:
            self._seed()
        return result

    def _follow_seeds(self, module: ModuleType, get_state: Callable[[], object], setter: str) -> None:
        """Record the seeds of a generator that has nothing like `torch.initial_seed`."""

        def record(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            original(*args, **kwargs)
            self._seeded[module] = get_state() if original.__name__ == "seed" else None

        for name in ("seed", setter):
            surround(module, name, record)
        # A loader may pickle this function as its `worker_init_fn`.
        module.seed.__module__ = module.__name__
        module.seed.__qualname__ = "seed"

    def begin(self, index: int) -> None:
        """Begin the record of the update `index`, or begin it again after a fault."""
        self.update = Update(process=self.update.process, index=index, step=index)
        self._depth = 0
        self._seed()

    def complete(self) -> bool:
        """Add to the record of an update that was just applied, and return whether that update counts."""
        return True

    def end(self) -> None:
        """Log what has happened since the last update."""
        self._write(is_end=True)

    def _write(self, **changes: object) -> None:
        self.update.extended |= self.open_files.extended()
        with self._log.open("ab") as file:
            file.write(msgspec.json.encode(msgspec.structs.replace(self.update, **changes)) + b"\n")

    def _seed(self) -> None:
        update = self.update
        if not self.plan.has_own_seeds:
            replayed = None if update.batch else self.plan.seeds.get(update.index, {}).get(update.process)
            GENERATORS.seed((update.index, len(update.batch)), exactly=replayed)

    def note_prepared(self, loader: object, batch: object, before: int) -> None:
        """Seed the generators after a prepared loader's draw, as after a draw of the unported script.

        ftkit may have loaded the batch earlier, or with a private copy of the generators. `before` is the
        value of `num_indexed` before the draw.
        """
        if self.num_indexed > before:
            self._indexed.add(loader)
        if loader in self._indexed:
            self._seed()
            self._wrappers.seed(batch)

    def _on_batch(self, batch: object, is_indexed: bool) -> None:
        if batch is not None:
            self._delivered = [*tensors_in(batch)]
        if is_indexed:
            self.update.is_indexed |= torch.is_grad_enabled()
            self._seed()
            if batch is not None:
                self.num_indexed += 1
                self._wrappers.seed(batch)

    @contextmanager
    def reading(self, what: str) -> Iterator[None]:
        """Read the script's values. Some cannot be read, as within `torch.vmap`, which is not its mistake."""
        try:
            yield
        except (RuntimeError, TypeError, ValueError):
            self.update.unrecorded.add(what)

    def _before_forward(self, module: torch.nn.Module, args: object) -> None:
        with self.reading("the inputs of some layers"):
            self._note_inputs(module, args)

    def _note_inputs(self, module: torch.nn.Module, args: object) -> None:
        # Only layers count, because the wrappers around a model differ between a script and its port.
        if not (weights := [*module.parameters(recurse=False)]):
            return
        self.update.num_layers += 1
        if not torch.is_grad_enabled():
            if not self.update.evaluated or module is self._first_evaluated:
                self._first_evaluated = module
                self.update.evaluated.update(map(_hash, plain_tensors(tensors_in(args))))
        elif module.training:
            # The script or its framework may have changed these since the start.
            torch.use_deterministic_algorithms(True, warn_only=not self.plan.is_strict)
            torch.backends.cudnn.benchmark = False
            if not self.update.variables and self.plan.kind not in (
                RunKind.REFERENCE,
                RunKind.ABSENCE,
                RunKind.AWAY,
            ):
                with self.reading("the script's variables"):
                    self._note_variables()
            self.update.samples += samples_of(self._delivered)
            self._delivered = []
            for tensor in plain_tensors(one for one in tensors_in(args) if not one.requires_grad):
                self.update.batch.append(_hash(tensor))
                if len(self.update.batch) == 2 and self._begins_with_positions:
                    self.update.batch.reverse()
                if self.plan.has_reference and len(self.update.batch) == 1 + self._begins_with_positions:
                    self.update.rows = samples_of(tensor)
                if len(self.update.batch) == 1:
                    self._begins_with_positions = _are_positions(module, tensor)
                    self.update.seed = GENERATORS.seed_of_script()
                    if weights[0].requires_grad:
                        self._seed()

    def _note_variables(self) -> None:
        found = script_variables()
        self._lasting = self._lasting or {*found}
        self.update.variables = {name: found[name] for name in self._lasting & found.keys()}
        self._objects = script_objects() if self._objects is None else self._objects
        self.update.attributes = attributes_of(self._objects)

    def _before_update(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._depth += 1
        is_compared = self.plan.has_reference and self.plan.kind in (RunKind.UNDISTURBED, RunKind.REFERENCE)
        if is_compared and self._depth == 1:
            self.update.incoming = _gradients(optimizer).sketch

    def _after_update(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._depth -= 1
        if self._depth > 0 or not self.complete():
            return
        update = self.update
        for number, group in enumerate(optimizer.param_groups):
            size = sum(parameter.numel() for parameter in group["params"])
            name = f"the learning rate of {type(optimizer).__name__}'s group {number} ({size:,} weights)"
            update.rates[name] = f"{float(group.get('lr') or 0):.9g}"
            update.has_scheduler |= self._has_scheduler and "initial_lr" in group
        weights = parameters_of(optimizer)
        update.trained = {GRADIENTS: _gradients(optimizer), WEIGHTS: describe(_whole(weights))}
        update.epsilon = max(
            torch.finfo(one.dtype).eps for one in weights if one.requires_grad or one.is_floating_point()
        )
        update.is_on_gpu = any(weight.is_cuda for weight in weights)
        self._group = dist.group.WORLD
        update.world_size = dist.get_world_size() if dist.is_initialized() else 1
        update.streams, update.drawn = GENERATORS.report()
        self._write()
        if update.index + 1 >= self.plan.limit:
            threading.Event().wait()
        if self.plan.kind is RunKind.ABSENCE:
            # This run tests the script's own seeds. Equal seeds now give equal batches, even if one process
            # has drawn more numbers than the other, for example in an evaluation.
            torch.manual_seed(zlib.crc32(str(torch.initial_seed()).encode()))
            for module, state in self._seeded.copy().items():
                if state is not None:
                    module.seed(zlib.crc32(str(state).encode()))
        self.begin(update.index + 1)


def samples_of(batch: object) -> list[int]:
    """Return a hash of each row of a batch."""
    columns = (one.cpu() for one in plain_tensors(tensors_in(batch)) if one.ndim)
    return [hash(tuple(map(_hash, row))) for row in zip(*columns, strict=False)]


def _are_positions(layer: torch.nn.Module, tensor: torch.Tensor) -> bool:
    """Return whether a layer embeds the positions of a sequence, which are equal in all batches."""
    if not (isinstance(layer, torch.nn.Embedding) and tensor.ndim):
        return False
    return bool((tensor.diff() == 1).all()) and tensor.shape[-1] > 1


def _gradients(optimizer: torch.optim.Optimizer) -> Fingerprint:
    return describe(_whole(weight.grad for weight in parameters_of(optimizer) if weight.grad is not None))


def _hash(tensor: torch.Tensor) -> int:
    data = tensor.cpu().contiguous()
    return zlib.crc32(ctypes.string_at(data.data_ptr(), data.nbytes))


def _whole(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield the tensors one by one, in a layout that is equal in a script and in its port."""
    for tensor in (one.detach() for one in tensors):
        whole = tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
        yield whole.to_dense() if whole.is_sparse else whole
