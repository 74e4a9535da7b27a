"""Provide the loader that the Trainer iterates over, with a fixed number of steps per epoch.

The Trainer fixes its schedule before training. However, the number of steps in one pass over the data depends
on how many replicas take part. An epoch of the Trainer is therefore defined as the number of steps that the
planned number of replicas would need. When such an epoch ends, the next one continues from the same position
in the data.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import transformers
from accelerate.utils import send_to_device
from packaging.version import Version
from torch.utils.data import DataLoader

from ftkit.accelerate.processes import Processes
from ftkit.data.batches import Batches
from ftkit.data.drawn import Drawn
from ftkit.data.proxy import LoaderProxy, inner_loader, length_of
from ftkit.data.sources.sharding import sharder_of
from ftkit.errors import ConfigError
from ftkit.manager import Manager, passes_of
from ftkit.transformers.generations import PromptBatches, generates
from ftkit.transformers.lengths import lengths_of, rebalance_as_planned
from ftkit.transformers.parts import DrawnParts
from ftkit.transformers.trainer_inside import batch_size_of

_GATHER_FOR_LOSS = {"KTOTrainer", "BCOTrainer"}
"""TRL's trainers that call `gather_for_metrics` for a value in their loss."""
_STEPS_AT_END_OF_DATA = Version(transformers.__version__) >= Version("5.27.1")
"""Whether the installed Trainer still updates the weights when the loader runs out of batches early.

It does so from transformers 5.27.1 on.
"""


class EpochLoader(LoaderProxy):
    """The training loader that ftkit gives to the Trainer.

    It wraps the real loader and yields only the batches that belong to this replica.
    """

    def __init__(self, manager: Manager, trainer: Any, loader: Any, processes: Processes) -> None:
        self._manager = manager
        self._trainer = trainer
        self._processes = processes
        self._loader = loader
        self.batches: Any
        self.runner = DrawnParts(manager, trainer, processes)
        if generates(trainer) and manager.settings.planned_batch:
            raise ConfigError(
                f"planned_batch does not support {type(trainer).__name__}, which generates batches"
            )
        planned = passes_of(manager).planned
        if not generates(trainer):
            planned.declare_parts()
        if {kind.__name__ for kind in type(trainer).__mro__} & _GATHER_FOR_LOSS:
            planned.refuse(f"{type(trainer).__name__}, whose loss uses the batches of other ranks,")
        if generates(trainer):
            self.batches = PromptBatches(manager, trainer, loader, processes)
        else:
            rebalance_as_planned(loader)
            # A subclass may return a loader that Accelerate has not prepared and that shards itself.
            is_sharded = inner_loader(loader) is loader and sharder_of(loader) is not None
            config = None if is_sharded else trainer.accelerator.dataloader_config
            is_split = inner_loader(loader) is not loader or not isinstance(loader, DataLoader)
            self.batches = Batches(
                manager, loader, self._follow, name="data", splits=config, is_split=is_split
            )
            self.batches.deal_by(lengths_of(trainer, inner_loader(loader)))
        self._num_batches = length_of(self.batches)  # the same on all replicas
        self._num_drawn = 0
        """How many batches the running step has drawn."""
        self._is_at_end = False
        """Whether the most recently drawn batch reached the end of the dataset."""

    @property
    def total_batch_size(self) -> int:
        """The batch size of all replicas together, assuming the expected number of replicas."""
        ranks = 1 if self._trainer.accelerator.split_batches else self._manager.planned_world_size
        return batch_size_of(self._trainer) * ranks

    def set_epoch(self, epoch: int) -> None:
        """Ignore the Trainer's epoch number.

        ftkit counts the passes over the data itself, and gives that count to the sampler and the dataset.
        """

    def _follow(self, drawn: Drawn) -> None:
        self._is_at_end = drawn.steps_left == 0
        self.runner.add(drawn)

    def __len__(self) -> int:
        """Return the number of batches per epoch.

        With newer versions of transformers, the number is rounded up to a multiple of
        `gradient_accumulation_steps`. Otherwise the Trainer would shorten the step that it counts as the last
        of the epoch. A replica that joined in mid-epoch counts differently from its peers, and would shorten
        the wrong step.
        """
        if self._num_batches is None:
            raise TypeError("the dataset has no length")
        per_step: int = self._trainer.args.gradient_accumulation_steps
        return self.steps_per_epoch * per_step if _STEPS_AT_END_OF_DATA else self._num_batches

    @property
    def steps_per_epoch(self) -> int:
        """The number of optimizer steps in an epoch, as the Trainer computes it from the length."""
        per_step: int = self._trainer.args.gradient_accumulation_steps
        most: int = self._trainer.state.max_steps
        return max(1, most if self._num_batches is None else -(-self._num_batches // per_step))

    @property
    def epoch_of_last_step(self) -> int:
        """The epoch to which the last committed step belongs."""
        step: int = self._trainer.state.global_step
        return (step - 1) // self.steps_per_epoch

    @property
    def stream_has_ended(self) -> bool:
        """Whether a dataset without `__len__` has just yielded its last batch.

        The Trainer's epoch ends at that point.
        """
        return self._num_batches is None and self._is_at_end

    def begin_step(self) -> None:
        """Start counting the batches of a new or repeated step."""
        self._num_drawn = 0
        self.runner.begin_step()

    def __iter__(self) -> Iterator[Any]:
        """Return this object, which continues from the job's current data position."""
        return self

    def __next__(self) -> Any:
        """Return a batch. The last step of an epoch may have fewer batches than the other steps."""
        per_step = self._trainer.args.gradient_accumulation_steps
        if self._num_batches and (self._trainer.state.global_step + 1) % self.steps_per_epoch == 0:
            per_step = self._num_batches % per_step or per_step
        if self._num_drawn >= per_step or (self._num_drawn and self.stream_has_ended):
            raise StopIteration
        with self._processes.in_group():  # Accelerate's loader must not split the data a second time
            try:
                batch = next(self.batches)
            except StopIteration:
                batch = next(iter(self.batches))
        self._num_drawn += 1
        accelerator = self._trainer.accelerator
        return send_to_device(batch, accelerator.device, non_blocking=accelerator.non_blocking)
