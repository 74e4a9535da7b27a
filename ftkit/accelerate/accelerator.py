"""Hugging Face's Accelerate over replicas that come and go.

    from ftkit.accelerate import Accelerator  # instead of: from accelerate import Accelerator

The script keeps its loop, and all that it prepares is prepared for replicas any of which may be lost.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import accelerate
import torch
from accelerate.data_loader import DataLoaderStateMixin
from accelerate.state import GradientState, PartialState
from accelerate.utils import DistributedType, recursively_apply, send_to_device

from ftkit.errors import ConfigError
from ftkit.frameworks import numbers
from ftkit.frameworks.prepared import Prepared, PreparedLoader, place_of, place_to_save
from ftkit.manager import Manager, engine_of

__all__ = ["Accelerator"]


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]  # accelerate has no types that mypy could follow
    """Accelerate's own, where each process is one replica, and any of them may be lost.

    A step that fails changes nothing, and its samples come with the next batch. To let a lost replica come
    back into the running epoch, count them by `accelerator.epochs(3)` instead of `range(3)`. `num_processes`
    is the number of replicas that are there. docs/transformers.md says more.

    Args:
        arguments: what Accelerate's own takes.
        settings: the same by name, and what `ftkit.Manager` takes: `min_replicas`, `job`, `etcd` …
    """

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        known = inspect.signature(accelerate.Accelerator).parameters
        own = {name: settings.pop(name) for name in [*settings] if name in known}
        super().__init__(*arguments, **own)
        if self.distributed_type != DistributedType.NO:
            raise ConfigError(
                "each process is a replica here; start them by `ftkit launch --groups N`, without torchrun "
                "or accelerate launch"
            )
        self._prepared = Prepared(**settings)
        self.register_for_checkpointing(self._prepared)
        scaler: Any = getattr(self, "scaler", None)
        if scaler is not None:
            self.scaler = self._prepared.scaler(scaler)
        self._trackers_wanted: tuple[Any, Any] | None = None
        self._take_place()
        engine_of(self.manager).on_quorum(self._take_place)

    @property
    def manager(self) -> Manager:
        """The manager of this replica."""
        return self._prepared.manager

    def epochs(self, number: int) -> Iterator[int]:
        """Count passes over the data as the job does: who joins in the third one begins with that."""
        try:
            yield from self._prepared.epochs(number)
        finally:  # also where the script breaks off
            self._take_place()

    def _take_place(self, saves: bool = False) -> None:
        """Let Accelerate know which of the processes this one is: one of them prints, logs and saves."""
        rank, number = place_of(self.manager)
        if saves:
            rank = place_to_save(self.manager)
        for state in (PartialState(), self.state):
            state.process_index = state.local_process_index = rank
            state.num_processes = number

    @property
    def is_main_process(self) -> bool:
        """Whether this replica prints, logs and saves: not while the others have gone on without it."""
        own = self.__dict__.get("_prepared")  # Accelerate asks while it is being made
        return bool(super().is_main_process) and not (
            own is not None and engine_of(own.manager).is_left_out()
        )

    # -- what is prepared --------------------------------------------------------------------------------

    def prepare_model(self, model: Any, device_placement: Any = None, evaluation_mode: bool = False) -> Any:
        """Average the model's gradients from now on."""
        model = super().prepare_model(model, device_placement, evaluation_mode)
        if not evaluation_mode:
            self._prepared.model(model)
        return model

    def prepare_optimizer(self, optimizer: torch.optim.Optimizer, device_placement: Any = None) -> Any:
        """Let the optimizer vote before it updates."""
        if not getattr(optimizer, "_is_accelerate_prepared", False):
            optimizer, device_placement = self._prepared.optimizer(optimizer), False
        return super().prepare_optimizer(optimizer, device_placement)

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Heal the schedule."""
        if not getattr(scheduler, "_is_accelerate_prepared", False):
            self._prepared.schedule(scheduler)
        return super().prepare_scheduler(scheduler)

    def prepare_data_loader(
        self, data_loader: Any, device_placement: bool | None = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        """Deal the samples out in training."""
        if isinstance(data_loader, _Loader):
            return data_loader
        placed = self.device_placement if device_placement is None else device_placement
        return self._prepared.loader(data_loader, _Loader, device=self.device if placed else None)

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """After `load_state` the data goes on by itself."""
        return (
            dataloader
            if isinstance(dataloader, _Loader)
            else super().skip_first_batches(dataloader, num_batches)
        )

    def no_sync(self, model: Any) -> AbstractContextManager[None]:
        """Accumulate the gradients of backward passes in here."""
        return self._prepared.no_sync(model)

    def save_state(self, output_dir: Any = None, **more: Any) -> Any:
        """Write a checkpoint; one with an automatic name is written by one replica, under the next number."""
        if engine_of(self.manager).is_left_out():
            return None  # what it has is old
        self._take_place(saves=True)
        names = self.project_configuration
        if names.automatic_checkpoint_naming:
            if not self.is_main_process:  # it would find the other one's folder in its way
                return None
            folders = Path(self.project_dir, "checkpoints").glob("checkpoint_*")
            taken = [int(folder.name.rpartition("_")[2]) for folder in folders]
            names.iteration = max(names.iteration, max(taken, default=-1) + 1)
        return super().save_state(output_dir, **more)

    # -- what replicas tell each other -------------------------------------------------------------------

    def gather(self, tensor: Any) -> Any:
        """Return the rows of all replicas in training; in `eval()` each of them has all of the data."""
        return self._ask(
            lambda own: torch.cat(numbers.gather(self.manager, own if own.dim() else own[None])), tensor
        )

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Reduce numbers over the replicas in training; in `eval()` each of them has all of the data."""
        if reduction == "none":
            return tensor
        return self._ask(lambda own: numbers.reduce(self.manager, own, reduction), tensor)

    def _ask(self, question: Callable[[torch.Tensor], torch.Tensor], tensors: Any) -> Any:
        if not self._prepared.is_training():
            return tensors
        if not self.manager.quorum_id:  # before the first step nobody knows how many replicas there are
            self.manager.join()
        answers = recursively_apply(question, tensors, error_on_other_type=True)
        self._take_place()  # others may have been lost
        return answers

    # -- logs, and the end -------------------------------------------------------------------------------

    def init_trackers(self, *arguments: Any, **settings: Any) -> None:
        """Remember them until this replica is the one that logs."""
        self._trackers_wanted = arguments, settings

    def log(self, values: dict[str, Any], step: int | None = None, log_kwargs: Any = None) -> None:
        """Log on one replica; when it is lost, another one does."""
        if self.is_main_process:
            if self._trackers_wanted is not None:
                (arguments, settings), self._trackers_wanted = self._trackers_wanted, None
                super().init_trackers(*arguments, **settings)
            super().log(values, step, log_kwargs)

    def end_training(self) -> None:
        """Leave the job."""
        super().end_training()
        self.manager.shutdown()


class _Loader(PreparedLoader, DataLoaderStateMixin):  # type: ignore[misc]  # as above
    """Tells Accelerate when a pass ends, for gradients that are accumulated."""

    _is_accelerate_prepared = True
    _splits = True

    def __init__(self, prepared: Prepared, loader: Any, name: str, device: torch.device | None) -> None:
        super().__init__(prepared, loader, name)
        self._device = device
        self.gradient_state = GradientState()

    def __iter__(self) -> Iterator[Any]:
        self.begin()
        try:
            for batch in super().__iter__():
                self.end_of_dataloader = self.is_at_end
                yield batch if self._device is None else send_to_device(batch, self._device)
        finally:
            self.end()
