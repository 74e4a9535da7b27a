"""Divide Lightning's validations, tests and predictions among the replicas.

A batch's result is the list of its calls of `self.log` and of the module's torchmetrics, and its prediction.
Those calls have no effect at first. Lightning's own loop then runs over all batches on every replica, and
makes the calls.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import torch
from torch import nn

from ftkit.algorithms.torch_inside import outside_compiler
from ftkit.data.proxy import LoaderProxy, length_of, patched
from ftkit.lightning import lightning_inside as inside
from ftkit.preparation.evaluation.effects import MOST_VALUES, effects_on
from ftkit.preparation.evaluation.passes import EvaluationPass
from ftkit.preparation.torch_inside import map_instances

_METRIC = b"\0ftkit metric\0"
"""The prefix of a byte string that stands for one of the module's metrics."""
_READERS = "on_before_batch_transfer on_{0}_batch_start on_{0}_batch_end on_{0}_epoch_end on_{0}_end"
"""These hooks need the batches, or may read outputs from a place that ftkit does not see, such as a file."""
_STOCK_READERS = (".throughput_monitor", ".prediction_writer")
"""The modules of Lightning's own callbacks that need the batches."""


class Evaluated:
    """Stands for a batch that some replica has evaluated. `replay` stands for its step."""

    def __init__(self, replay: Callable[[], Any]) -> None:
        self.replay = replay


def run_or_replay(step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a step, or replay it if its batch is already evaluated."""
    return args[0].replay() if args and isinstance(args[0], Evaluated) else step(*args, **kwargs)


class _StandIn(LoaderProxy):
    def __init__(self, loader: Any, batches: Callable[[], Iterator[Any]]) -> None:
        self._loader = loader
        self._batches = batches

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self._batches()


def _script_hooks(trainer: Any) -> Iterator[str]:
    """Yield the names of the script's hooks, and of Lightning's hooks that read batches."""
    for owner in (trainer.lightning_module, trainer.datamodule, *trainer.callbacks):
        for scope in (owner, *type(owner).__mro__):
            for name, hook in getattr(scope, "__dict__", {}).items():
                source = str(getattr(hook, "__module__", ""))
                is_stock = source.startswith(("lightning.", "pytorch_lightning.", "ftkit."))
                if (
                    name.startswith("on_")
                    and callable(hook)
                    and (not is_stock or source.endswith(_STOCK_READERS))
                ):
                    yield name


class LoopRun:
    """One run of a loop that validates, tests or predicts.

    Args:
        loop: Lightning's loop.
        stage: the word in the names of the loop's hooks, such as "test" in `test_step`.
        create_pass: returns a pass for a loader, a function that describes effects, and a `limit`.
        step: runs the module's step.
        pause: runs before each batch.
        regroup: runs after the exchanges, in which the writer may have changed.
    """

    def __init__(
        self,
        loop: Any,
        stage: str,
        create_pass: Callable[..., EvaluationPass],
        *,
        step: Callable[..., Any],
        pause: Callable[[], None] = lambda: None,
        regroup: Callable[[], None] = lambda: None,
    ) -> None:
        self._loop = loop
        self._trainer = loop.trainer
        self._stage = stage
        self._create_pass = create_pass
        self._step = step
        self._pause = pause
        self._regroup = regroup
        self._metrics: dict[str, Any] = {}
        self._copies: dict[str, Any] = {}
        """The metrics that answer the steps' calls, so that the real ones get each batch once, in order."""
        self._calls: list[Any] = []
        self._num_computes = 0
        self._is_silent = False
        """Whether a first batch had no result, so that the step must have put its outputs elsewhere."""
        self._untraced = outside_compiler(self._call)

    def reset(self, reset: Callable[[], None]) -> None:
        """Call the loop's `reset`, and let it iterate over stand-ins for the loaders."""
        combined = inside.evaluation_loaders(self._loop)
        loaders = [] if combined is None else combined.flattened
        # Lightning reads ahead if a length is unknown, and would do so before the hooks of the start.
        if not loaders or any(length_of(loader) is None for loader in loaders):
            return reset()
        combined.flattened = [
            _StandIn(one, partial(self._batches, one, at)) for at, one in enumerate(loaders)
        ]
        try:
            return reset()
        finally:
            combined.flattened = loaders

    def _batches(self, loader: Any, number: int) -> Iterator[Any]:
        trainer = self._trainer
        self._metrics = {
            name: module
            for name, module in trainer.lightning_module.named_modules()
            if any(kind.__module__.startswith("torchmetrics.") for kind in type(module).__mro__)
        }
        self._is_silent = False
        hooks = {*_script_hooks(trainer)}
        limit = self._loop.max_batches[number]
        effects = partial(self._effects, has_hooks=bool(hooks))
        takes = inspect.signature(getattr(trainer.lightning_module, f"{self._stage}_step")).parameters
        needs_batches = "dataloader_iter" in takes or hooks & {*_READERS.format(self._stage).split()}
        divisible = loader if not needs_batches and self._copy_metrics() else None
        division = self._create_pass(inside.without_index_tracking(divisible), effects, limit=int(limit))
        is_divided = division.begin(self._stage, number)
        for position, batch in division.batches() if is_divided else ():
            self._pause()
            division.results[position] = self._record(batch, position, number)
        self._copies = {}
        self._regroup()
        if not is_divided:
            yield from loader
            return
        for result, batch in division.in_order():
            yield batch if result is None else Evaluated(partial(self._replay, *result))

    def _copy_metrics(self) -> bool:
        with suppress(Exception):  # A script's metric may hold anything.
            self._copies = copy.deepcopy(self._metrics)
            return True
        return False

    def _effects(self, *, has_hooks: bool) -> object:
        trainer = self._trainer
        module = trainer.lightning_module
        roots = [module, trainer.datamodule, *trainer.callbacks, self._num_computes, self._is_silent]
        # A layer may count its calls. That matters only if the script has a hook that can report the number.
        uncounted = () if has_hooks else [*module.modules()][1:]
        return effects_on(roots, skipped=self._metrics.values(), uncounted=uncounted, most=MOST_VALUES)

    def _record(self, batch: Any, position: int, number: int) -> tuple[list[Any], Any] | None:
        """Run one step, and return its calls and its prediction, or None if it needs the earlier batches."""
        module = self._trainer.lightning_module
        batch = inside.transfer(self._trainer, batch, number)
        computes = self._num_computes
        calls = self._calls = []
        with ExitStack() as stack:
            for name, owner in {"": module, **self._metrics}.items():
                methods = ("forward", "update", "reset", "compute") if name else ("log", "log_dict")
                stack.enter_context(patched(owner, **{m: partial(self._untraced, name, m) for m in methods}))
            hook = f"{self._stage}_step"
            output = inside.run_evaluation_step(self._loop, hook, self._step, batch, position, number)
        prediction = (
            map_instances(torch.Tensor, torch.Tensor.cpu, output) if self._stage == "predict" else None
        )
        self._is_silent |= not (position or calls) and prediction is None
        for name, _, _, options in calls:
            if not name and options.get("batch_size") is None:
                with suppress(Exception):  # Lightning raises this error again if it needs the size.
                    options["batch_size"] = inside.batch_size_of(self._trainer, batch)
            if not name and callable(reduction := options.get("reduce_fx")):
                options["reduce_fx"] = reduction.__name__
        return None if position and computes != self._num_computes else (calls, prediction)

    def _call(self, name: str, method: str, /, *args: Any, **options: Any) -> Any:
        """Record a call of a metric's method, or of the module's if `name` is empty."""
        if method == "compute":
            self._num_computes += 1
        else:
            names = {id(metric): _METRIC + key.encode() for key, metric in self._metrics.items()}
            call = map_instances(
                nn.Module, lambda one: names.get(id(one), one), (name, method, args, options)
            )
            self._calls.append(map_instances(torch.Tensor, lambda one: one.detach().clone(), call))
        return getattr(self._copies[name], method)(*args, **options) if name else None

    def _replay(self, calls: list[Any], prediction: Any) -> Any:
        module = self._trainer.lightning_module
        metrics = {_METRIC + name.encode(): metric for name, metric in self._metrics.items()}
        calls = map_instances(torch.Tensor, lambda tensor: tensor.to(module.device), calls)
        for name, method, args, options in map_instances(bytes, lambda one: metrics.get(one, one), calls):
            getattr(self._metrics[name] if name else module, method)(*args, **options)
        return prediction
