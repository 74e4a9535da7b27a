"""Let the Trainer's `training_step` run all of a rank's batches under the setting `planned_batch`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from ftkit.accelerate.processes import Processes
from ftkit.data.parts import Parts, PlannedPart
from ftkit.data.proxy import patched
from ftkit.manager import Manager, passes_of

_IGNORED = -100
"""The label that the Trainer does not count."""


class DrawnParts:
    """The parts that one step has drawn and not run yet."""

    def __init__(self, manager: Manager, trainer: Any, processes: Processes) -> None:
        self._trainer = trainer
        self._processes = processes
        self._passes = passes_of(manager)
        self.drawn: list[Parts] = []

    def count_items(
        self, method: Callable[..., Any], batch_samples: Sequence[Any], device: torch.device
    ) -> Any:
        """Count the labels of all planned ranks' batches, by which the Trainer divides the loss."""
        if not self.drawn:
            return method(batch_samples, device)
        found = method([_counted(part) for parts in self.drawn for part in parts.members], device)
        if found is not None and not self._trainer.args.average_tokens_across_devices:
            self._passes.planned.refuse("average_tokens_across_devices=False")
        return found

    def run(self, method: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Call `training_step` for the parts of the next draw, and return this rank's share of the loss."""
        if not self.drawn:
            return method(model, inputs, *args, **kwargs)
        parts = self.drawn.pop(0)
        accelerator = self._trainer.accelerator
        losses = []
        parts.members[-1].batch = inputs
        gather = partial(self._gather_own, accelerator.gather_for_metrics)
        # The Trainer multiplies a loss per token by the number of processes.
        size = round(accelerator.num_processes / parts.share)
        with self._processes.counting(size), patched(accelerator, gather_for_metrics=gather):
            for part in parts.run():
                losses.append(method(model, part.batch, *args, **kwargs) * (not part.is_filler))
        return sum(losses) * parts.share

    def _gather_own(self, gather: Callable[..., Any], data: Any, *args: Any, **kwargs: Any) -> Any:
        """Gather the metrics of the ranks' own batches, as TRL's trainers do within `compute_loss`."""
        if self._passes.more_follow:
            return data
        with self._passes.planned.allowing_collectives():
            return gather(data, *args, **kwargs)


def _counted(part: PlannedPart) -> Any:
    """Return a part's batch, without its labels if it is a filler."""
    if not part.is_filler:
        return part.batch
    labels = part.batch.keys() & {"labels", "shift_labels"}
    return {**part.batch, **{name: torch.full_like(part.batch[name], _IGNORED) for name in labels}}
