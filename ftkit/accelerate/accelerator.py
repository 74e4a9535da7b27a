"""Provide an `Accelerator` whose processes are the ranks of all replicas of a fault tolerant job.

The script keeps its own training loop. A replica that joins receives from its peers the state of every object
that the script has prepared or registered for checkpointing.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import accelerate
import torch
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.state import GradientState
from accelerate.utils import DistributedType, InitProcessGroupKwargs, send_to_device

from ftkit.accelerate import options
from ftkit.accelerate.processes import Processes
from ftkit.accelerate.saving import Checkpoints
from ftkit.accelerate.trackers import Trackers
from ftkit.algorithms.optimizer import Optimizer
from ftkit.data.proxy import patched
from ftkit.data.sources.accelerated import LoaderState, is_prepared, without_models, without_wrappers
from ftkit.manager import Manager, adapter_interface, is_main_process, refusals_of, state_of
from ftkit.preparation.group import any_in_group
from ftkit.preparation.prepared import Prepared, PreparedLoader, place_to_save
from ftkit.process.exit_code import install_exit_code
from ftkit.process.private_names import check_private_names
from ftkit.runtime.state.objects import load_object
from ftkit.runtime.state.registry import can_be_sent


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]  # accelerate has no types that mypy could follow
    """Accelerate's `Accelerator`, whose processes form replicas that may fail and rejoin.

    A step that fails changes nothing, and its batches are drawn again. Count epochs with
    `accelerator.epochs(3)` instead of `range(3)`, so that a restarted replica continues in the job's current
    epoch. With the planned batch, `num_processes` is the planned number of ranks. Without it, `num_processes`
    counts the ranks of all replicas that are training. See docs/frameworks.md.

    Args:
        arguments: the positional arguments of Accelerate's class.
        settings: its keyword arguments, and those of `ftkit.Manager`, such as `min_replicas` and `etcd`.

    Raises:
        ConfigError: ftkit does not support one of the options.
    """

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        install_exit_code()  # an option may be refused before the manager exists
        check_private_names("accelerate")
        signature = inspect.signature(accelerate.Accelerator)
        own = {name: settings.pop(name) for name in [*settings] if name in signature.parameters}
        options.check_arguments(signature.bind(*arguments, **own).arguments)
        if "parallelism_config" in own:
            own["parallelism_config"] = options.within_group(own["parallelism_config"])
        super().__init__(*arguments, **own)
        options.check_accelerator(self)
        handler = self.init_handler
        if isinstance(handler, InitProcessGroupKwargs):
            if handler.backend != InitProcessGroupKwargs.backend:  # the default does not depend on the device
                options.check_backend("InitProcessGroupKwargs.backend", handler.backend, self.device)
            settings = options.with_timeout(settings, handler.timeout)
        self._prepared = Prepared(**settings)
        self._prepared.needs_equal_ranks = True
        self._checkpoints = Checkpoints(self._prepared, self.project_configuration)
        super().register_for_checkpointing(self._checkpoints)
        scaler: Any = getattr(self, "scaler", None)
        if scaler is not None:
            self.scaler = self._prepared.scaler(scaler)
        self._processes = Processes(self.manager, self.state, distributed=True)
        self._trackers = Trackers(self, self._processes, super().init_trackers)
        self._companions: list[Any] = []
        """Extra objects whose state is copied to a replica that joins.

        These are the models that are not trained, and objects passed to `register_for_checkpointing`.
        """
        self.manager.register_state_dict_fn("companions", self._load_companions, self._save_companions)

    @property
    def manager(self) -> Manager:
        """The manager of this replica."""
        return self._prepared.manager

    def epochs(self, number: int) -> Iterator[int]:
        """Yield the epoch numbers below `number`, starting with the epoch that the job is currently in."""
        try:
            for epoch in self._prepared.epochs(number):
                self._checkpoints.check_loaded()
                self._processes.refresh()
                yield epoch
        finally:  # also when the script breaks out of the loop
            self._processes.refresh()

    @property
    def is_main_process(self) -> bool:
        """Whether this replica prints, logs and saves.

        The value is False while this replica is excluded from the quorum, because its state is then outdated.
        """
        processes = self.__dict__.get("_processes")  # Accelerate reads this property in its constructor
        is_main = bool(super().is_main_process)
        if processes and processes.is_distributed:
            return is_main_process(self.manager, has_rank_zero=is_main)
        return is_main

    @contextmanager
    def main_process_first(self) -> Iterator[None]:
        """Run the block on the main process, and then on the other processes of all replicas."""
        is_main = self.is_main_process
        if not is_main:
            self.wait_for_everyone()
        yield
        if is_main:
            self.wait_for_everyone()

    # -- preparing ---------------------------------------------------------------------------------------

    @property
    def _shards(self) -> bool:
        return bool(self.distributed_type == DistributedType.FSDP)

    def prepare(self, *objects: Any, **more: Any) -> Any:
        """Prepare models, optimizers, schedulers and loaders. FSDP2 shards a model within this replica."""
        if not self._shards:
            return super().prepare(*objects, **more)
        # Sharding replaces the parameters, so ftkit wraps the optimizers afterwards.
        with self._processes.in_group(), patched(self, prepare_optimizer=super().prepare_optimizer):
            found = super().prepare(*objects, **more)
        for part in found if len(objects) > 1 else [found]:
            if isinstance(part, torch.nn.Module) and self._prepared.model(part) is None:
                self._heal(part)
            if isinstance(part, AcceleratedOptimizer) and not isinstance(part.optimizer, Optimizer):
                AcceleratedOptimizer.__init__(
                    part, self._prepared.optimizer(part.optimizer), False, self.scaler
                )
        return found

    def prepare_model(self, model: Any, device_placement: Any = None, evaluation_mode: bool = False) -> Any:
        """Set up the model so that its gradients are averaged and joining replicas receive its weights.

        Gradients are not averaged if the model is frozen or is used only for evaluation.
        """
        # The evaluation mode only keeps Accelerate from wrapping the model in DDP.
        model = super().prepare_model(model, device_placement, evaluation_mode or not self._shards)
        if evaluation_mode or self._prepared.model(model, **options.ddp_options(self)) is None:
            self._heal(model)
        return model

    def prepare_optimizer(self, optimizer: torch.optim.Optimizer, device_placement: Any = None) -> Any:
        """Wrap the optimizer, so that a failed step does not change the weights.

        The replicas vote on whether each step has succeeded. The wrapper updates the weights only if it has.
        """
        if not is_prepared(optimizer):
            optimizer = self._prepared.optimizer(optimizer)
            device_placement = False
        wrapper = super().prepare_optimizer(optimizer, device_placement)
        state_of(self.manager).declare_wrapper(wrapper)
        return wrapper

    def prepare_scheduler(self, scheduler: Any) -> Any:
        """Register the scheduler, so that a replica that joins receives the scheduler's state.

        If the script calls `scheduler.step()` after a training step that failed, ftkit undoes that call.
        """
        if is_prepared(scheduler):
            return super().prepare_scheduler(scheduler)
        self._prepared.schedule(scheduler)
        prepared = super().prepare_scheduler(scheduler)
        prepared.step = self._processes.as_planned()(prepared.step)
        return prepared

    def prepare_data_loader(
        self, data_loader: Any, device_placement: bool | None = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        """Wrap the data loader so that its training batches are divided among the replicas."""
        if slice_fn_for_dispatch is not None:
            raise options.refuse("slice_fn_for_dispatch", "use dispatch_batches=False")
        if isinstance(data_loader, _Loader):
            return data_loader
        placed = self.device_placement if device_placement is None else device_placement
        device = self.device if placed else None
        return self._prepared.loader(data_loader, _Loader, config=self.dataloader_config, device=device)

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Include these objects in checkpoints and in the state that a joining replica receives.

        An EMA of the weights is an example of such an object.
        """
        super().register_for_checkpointing(*objects)
        for found in objects:
            if isinstance(found, torch.optim.lr_scheduler.LRScheduler) and not self.manager.quorum_id:
                self._prepared.schedule(found)
            elif can_be_sent(found.state_dict()):
                self._heal(found)
            else:
                refusals_of(self.manager).add_unsendable(f"the state_dict() of {type(found).__name__}")

    def _heal(self, companion: Any) -> None:
        if not any(companion is known for known in self._companions):
            self._companions.append(companion)
            self._prepared.backed_up.append(companion)

    def _save_companions(self) -> list[Any]:
        return [companion.state_dict() for companion in self._companions]

    def _load_companions(self, states: Any) -> None:
        # The peers may have prepared more since they began, for example a model to evaluate.
        for companion, state in zip(self._companions, states, strict=False):
            load_object(companion, state)

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Skip batches only if the loader was not prepared by this `Accelerator`.

        A prepared loader is returned unchanged. `load_state` has already moved it to the saved position.
        """
        if isinstance(dataloader, _Loader):
            return dataloader
        return super().skip_first_batches(dataloader, num_batches)

    def no_sync(self, model: Any) -> AbstractContextManager[None]:
        """Return a context in which gradients accumulate locally, without being averaged over replicas."""
        return super().no_sync(model) if self._shards else self._prepared.no_sync(model)

    def clip_grad_norm_(self, *arguments: Any, **more: Any) -> Any:
        """Clip the averaged gradients by their norm, which is the same on all replicas."""
        clip = super().clip_grad_norm_
        return self._processes.clip(clip, *arguments, **more) if self._shards else clip(*arguments, **more)

    def join_uneven_inputs(self, joinables: Any, even_batches: Any = None) -> AbstractContextManager[Any]:
        """Return a context manager that does nothing.

        DDP needs this method when some ranks run out of batches early. Prepared loaders give all replicas the
        same number of steps.
        """
        if even_batches not in (None, self.even_batches):
            raise options.refuse("join_uneven_inputs(even_batches=...)", "set it in DataLoaderConfiguration")
        return nullcontext(joinables)

    # -- checkpoints -------------------------------------------------------------------------------------

    def save_state(self, output_dir: Any = None, safe_serialization: bool = True, **more: Any) -> Any:
        """Write a checkpoint atomically, so that a crash leaves either the old files or the new ones.

        With `automatic_checkpoint_naming`, only the main process writes, using the next free checkpoint
        number. The other replicas return None. With FSDP2, all ranks must call this method.
        """
        agree = any_in_group if self._shards else bool
        if agree(adapter_interface(self.manager).is_left_out()):
            return None  # its state is out of date
        rank = place_to_save(self.manager)
        writes = agree(rank == 0)
        self._processes.refresh(self.manager.settings.group_rank if writes else max(rank, 1))
        if self.project_configuration.automatic_checkpoint_naming and not writes:
            return None
        save = super().save_state
        with (without_wrappers if writes else without_models)(self) if self._shards else nullcontext():
            return self._checkpoints.save(
                lambda folder: save(folder, safe_serialization, **more),
                output_dir,
                is_main=self.process_index == 0,
                shards=self._shards,
            )

    def load_state(self, input_dir: Any = None, *arguments: Any, **more: Any) -> None:
        """Load a checkpoint.

        If the checkpoint is damaged, an older one is tried. If none can be loaded, an error is raised later,
        when this replica joins the job and finds no peer with a trained state.
        """
        load = super().load_state

        def read(folder: str | None) -> None:
            if self._shards:
                with self._processes.in_group(), without_wrappers(self):
                    load(folder, *arguments, **more)
            # Each process reads the random states of its rank in the whole job.
            with without_models(self) if self._shards else nullcontext():
                load(folder, *arguments, **more)

        self._checkpoints.load(read, input_dir)

    # -- collectives -------------------------------------------------------------------------------------

    def _scope(self) -> AbstractContextManager[None]:
        """Return a context manager that decides who takes part in a collective.

        In training, all replicas take part. In evaluation, this process acts alone, because it reads all
        samples itself.
        """
        loader = self.gradient_state.active_dataloader
        with torch.set_grad_enabled(torch.is_grad_enabled() or getattr(loader, "trains", False)):
            return nullcontext() if self._prepared.is_training() else self._processes.alone()

    def gather(self, tensor: Any) -> Any:
        """Concatenate the tensors of all replicas.

        In evaluation, the input is returned unchanged, because each replica reads all samples.
        """
        with self._scope():
            return self._processes.gather(tensor)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Gather tensors or lists as `gather` does, and remove the padding.

        The last batch of an epoch may be filled up with repeated samples. A metric should not count those.
        """
        with self._scope():
            return self._processes.gather_for_metrics(
                super().gather_for_metrics, input_data, use_gather_object
            )

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Reduce tensors over the replicas.

        In evaluation, only this replica's values are used, because each replica reads all samples.
        """
        with self._scope():
            return self._processes.reduce(tensor, reduction, scale)

    def pad_across_processes(
        self, tensor: Any, dim: int = 0, pad_index: float = 0, pad_first: bool = False
    ) -> Any:
        """Pad tensors to the same size on all replicas, so that they can be gathered.

        In evaluation, nothing is padded.
        """
        with self._scope():
            return self._processes.pad_across_processes(tensor, dim, pad_index, pad_first)

    def check_trigger(self) -> bool:
        """Return whether any replica has called `set_trigger`.

        The check covers all replicas, even during evaluation.
        """
        flag: Any = self.__dict__.get("flag_tensor")
        self.flag_tensor = None
        return bool(self._processes.reduce(torch.tensor(0 if flag is None else int(flag))))

    def wait_for_everyone(self) -> None:
        """Wait for the other processes. A replica that starts into a running job passes its setup alone."""
        self._processes.wait_for_everyone()

    # -- logging and shutdown ----------------------------------------------------------------------------

    @property
    def trackers(self) -> list[Any]:
        """The experiment trackers, which only the main process has. It opens them on first use."""
        return self._trackers.current()

    @trackers.setter
    def trackers(self, trackers: list[Any]) -> None:
        if hasattr(self, "log_with"):  # Accelerate begins its constructor with an empty list.
            self._trackers.opened = trackers

    def init_trackers(self, project_name: str, config: Any = None, init_kwargs: Any = None) -> None:
        """Create the experiment trackers on the main process, and on each replica that later takes its place.

        Call this method before the loop, on the main process or on all processes.
        """
        self._trackers.want(project_name=project_name, config=config, init_kwargs=init_kwargs)

    def log(self, values: dict[str, Any], step: int | None = None, log_kwargs: Any = None) -> None:
        """Log on the main process. If that replica is lost, another one takes over."""
        if self.is_main_process:
            super().log(values, step, log_kwargs)

    def end_training(self) -> None:
        """Finish the trackers and leave the job."""
        self.manager.shutdown()  # first, because Accelerate destroys the process group
        super().end_training()


class _Loader(PreparedLoader, LoaderState):
    """The data loader that `prepare` returns.

    It tells Accelerate which batch is the last of an epoch. Gradient accumulation needs to know that.
    """

    remainder: int
    trains = False
    """Whether the current iteration over this loader is for training rather than evaluation."""

    def __init__(
        self, prepared: Prepared, loader: Any, name: str, config: Any, device: torch.device | None
    ) -> None:
        super().__init__(prepared, loader, name, splits=config)
        self._device = device
        self._non_blocking = config.non_blocking
        self.move_parts_with(send_to_device)
        self.gradient_state = GradientState()

    @property
    def device(self) -> torch.device | None:
        """The device to which the batches are moved."""
        return self._device

    def __iter__(self) -> Iterator[Any]:
        self.begin()
        manager = self._prepared.manager
        padded_at = self.remainder
        self.trains = self._prepared.is_training()
        try:
            for batch in super().__iter__():
                self.end_of_dataloader = self.is_at_end
                if self.trains and self.is_at_end:
                    # `gather_for_metrics` drops the padding, which is laid out for the planned replicas.
                    is_planned = len(manager.members()) == manager.planned_replicas()
                    self.remainder = padded_at if is_planned else 0
                if self._device is not None:
                    batch = send_to_device(batch, self._device, non_blocking=self._non_blocking)
                yield batch
        finally:
            self.end()
