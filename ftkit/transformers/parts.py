"""Let the Trainer's `training_step` run all of a rank's batches under the setting `planned_batch`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from ftkit.accelerate.processes import Processes
from ftkit.data.copying import copy_of
from ftkit.data.drawn import Drawn, LoadedPart
from ftkit.data.proxy import patched
from ftkit.manager import Manager, adapter_interface, passes_of
from ftkit.preparation.parts.running import Parts
from ftkit.preparation.parts.traces import Traces
from ftkit.preparation.prepared import place_of
from ftkit.transformers import trainer_inside as inside

_IGNORED = -100
"""The label that the Trainer does not count."""
_LABELS = ("labels", "shift_labels")
_HELD_BYTES = 1 << 30
"""How much of a draw a rank holds from counting its labels to training. The rest is loaded twice."""


class _Counted(Sequence[Any]):
    """The batches of some parts, which are loaded one at a time. A filler's labels do not count."""

    def __init__(self, parts: Sequence[LoadedPart]) -> None:
        self._parts = parts

    def __len__(self) -> int:
        return len(self._parts)

    def __getitem__(self, index: Any) -> Any:
        part = self._parts[index]
        batch = part.loaded()
        if not part.is_filler:
            return batch
        return {**batch, **{name: torch.full_like(batch[name], _IGNORED) for name in batch.keys() & _LABELS}}


class DrawnParts:
    """The parts that one step has drawn and not run yet."""

    def __init__(self, manager: Manager, trainer: Any, processes: Processes) -> None:
        self._manager = manager
        self._trainer = trainer
        self._processes = processes
        self._passes = passes_of(manager)
        self._traces = Traces(manager)
        self._traces.include([trainer], constants=("train_dataset", "eval_dataset"))
        self._drawn: deque[Drawn] = deque()
        self._loss: Any = 0.0
        self._num_tokens = 0
        """This rank's shares of the running step's loss, and of its input tokens."""
        self._gathered: list[list[Any]] = []
        """For each extra part of the running draw, the arguments of its calls of `gather_for_metrics`."""

    @property
    def shares_logs(self) -> bool:
        """Whether the ranks add up their losses and tokens in each step."""
        return self._passes.planned.may_lack

    def begin_step(self) -> None:
        """Forget the draws and the sums of the previous step."""
        self._drawn.clear()
        self._loss = 0.0
        self._num_tokens = 0

    def add(self, drawn: Drawn) -> None:
        """Keep a draw until `training_step` runs for it, unless its one part needs no seed."""
        if drawn.key:
            drawn.load_ahead(_HELD_BYTES)
            self._traces.note_draw()
            self._drawn.append(drawn)

    def count_items(
        self, method: Callable[..., Any], batch_samples: Sequence[Any], device: torch.device
    ) -> Any:
        """Count the labels of all planned ranks' batches, by which the Trainer divides the loss."""
        if not self._drawn:
            return method(batch_samples, device)
        in_order = (part for draw in self._drawn for part in sorted(draw.parts, key=lambda one: one.slot))
        found = method(_Counted([part for part in in_order if not part.is_trial]), device)
        if found is not None and not self._trainer.args.average_tokens_across_devices:
            self._passes.planned.refuse("average_tokens_across_devices=False")
        return found

    def run(self, method: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Call `training_step` for the parts of the next draw, and return the loss that the Trainer logs."""
        if not self._drawn:
            return method(model, inputs, *args, **kwargs)
        drawn = self._drawn.popleft()
        drawn.parts[-1].batch = inputs
        accelerator = self._trainer.accelerator
        present = place_of(self._manager)[1]
        # Another loss than TRL's may depend on what `gather` returns, so that call is refused.
        is_trl = type(self._trainer).compute_loss.__module__.startswith("trl.")
        names = ("gather_for_metrics", "gather") if is_trl else ("gather_for_metrics",)
        # `training_step` makes this call too. After an evaluation, it moves a schedule-free model's weights.
        if callable(train := getattr(self._trainer.optimizer, "train", None)):
            train()
        self._gathered = []
        losses: list[Any] = []
        # The Trainer multiplies a loss per token by the number of processes.
        with self._processes.counting(round(present / drawn.draw.scale)):
            for part, batch in Parts(self._manager, drawn, self._traces).run():
                if part.counts and self.shares_logs:
                    self._num_tokens += inside.count_tokens(self._trainer, batch)
                calls: list[Any] = []
                gathers = {name: partial(self._gather, getattr(accelerator, name), calls) for name in names}
                with patched(accelerator, **gathers):
                    loss = method(model, batch, *args, **kwargs)
                # The next part would overwrite the output of a CUDA graph.
                losses.append(loss.clone() if part.counts else torch.zeros_like(loss))
                if part.counts:
                    self._gathered.append(calls)
        loss = sum(losses[1:], losses[0]) * drawn.draw.scale
        return self._share(loss, present) if self.shares_logs else loss

    def _share(self, loss: torch.Tensor, present: int) -> torch.Tensor:
        """After the step's last batch, return its loss over all planned ranks, and count their tokens."""
        self._loss = self._loss + loss.double()
        if self._drawn:  # An exchange would make the ranks wait for each other.
            return torch.zeros_like(loss)
        if present == 1:  # Reading the loss would wait for the GPU.
            self._trainer.state.num_input_tokens_seen += self._num_tokens
            return torch.zeros_like(loss).copy_(self._loss)
        with adapter_interface(self._manager).channel() as channel:
            found = channel.sum([float(self._loss) / present, self._num_tokens])
        mean, num_tokens = found or (float(self._loss), self._num_tokens)
        self._trainer.state.num_input_tokens_seen += round(num_tokens)
        return torch.full_like(loss, mean)

    def _gather(
        self, gather: Callable[..., Any], calls: list[Any], data: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Gather a metric within `compute_loss`, as TRL's trainers do. The own part sends those of all."""
        if not self._passes.planned.in_part:  # `gather_for_metrics` calls `gather`.
            return gather(data, *args, **kwargs)
        earlier = [others[len(calls)] for others in self._gathered if len(calls) < len(others)]
        calls.append(copy_of(data))
        if self._passes.more_follow:
            return data
        if (
            earlier
            and isinstance(data, torch.Tensor)
            and len({one.shape[1:] for one in (data, *earlier)}) == 1
        ):
            data = torch.cat([one.detach().reshape(-1, *one.shape[1:]) for one in (data, *earlier)])
        with self._passes.planned.own_collectives():
            return gather(data, *args, **kwargs)
