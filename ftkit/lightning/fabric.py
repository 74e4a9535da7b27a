"""Run Lightning Fabric on replicas that may fail and rejoin.

    from ftkit.lightning.fabric import FtkitStrategy

    fabric = Fabric(strategy=FtkitStrategy(min_replicas=2))

As in Lightning itself, the strategy has the same name as the one for the `Trainer`, in a separate module.
"""

from __future__ import annotations

import importlib
import logging
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, lru_cache, partialmethod
from typing import Any

import torch
from torch.utils.data import DataLoader

from ftkit.algorithms.clip import clip_grad_norm_
from ftkit.algorithms.gather import all_gather
from ftkit.algorithms.hsdp import shard
from ftkit.algorithms.optimizer import Optimizer
from ftkit.lightning import create_parallel, first_of, register
from ftkit.lightning.checkpoints import is_confirmed, make_atomic
from ftkit.lightning.common import CommonStrategy
from ftkit.lightning.lightning_inside import forward_loader_state, redirect_forward_methods
from ftkit.lightning.loose_metrics import connect_metrics
from ftkit.lightning.objects import broadcast, broadcast_in_setup
from ftkit.lightning.options import refuse_group
from ftkit.lightning.parallel import FabricWithinGroup
from ftkit.lightning.place import host_lock, tell_rank
from ftkit.lightning.ranks import (
    RanksOfGroup,
    load_whole_model,
    tell_first,
    whole_model,
    whole_optimizer,
)
from ftkit.manager import Manager, adapter_interface, is_main_process, refusals_of
from ftkit.preparation.numbers import gather, reduce
from ftkit.preparation.prepared import Prepared, PreparedLoader, is_sharded, place_to_save
from ftkit.process.exit_code import install_exit_code
from ftkit.process.private_names import check_private_names
from ftkit.runtime.state.optimizer_state import load_optimizer_state

__all__ = ["FtkitStrategy", "ModelParallelStrategy", "register_strategy"]

logger = logging.getLogger(__name__)

_PACKAGES = ("lightning.fabric", "lightning_fabric")


class FtkitStrategy:
    """A fault-tolerant replacement for Fabric's `DDPStrategy`, whose replicas may fail and rejoin.

    The script keeps its own loop. A step that fails changes nothing, and its batches are drawn again. Loop
    over `fabric.strategy.epochs(10)` instead of `range(10)`, so that a restarted replica resumes in the job's
    current epoch. See docs/frameworks.md for details.

    Args:
        shard: shard the models over the processes of each replica (HSDP). Start these processes with
            `ftkit launch --nproc-per-group N`.
        settings: the arguments of `ftkit.Manager`, such as `planned_world_size` and `etcd`, and those of
            `DDPStrategy`, such as `find_unused_parameters`.
    """

    def __new__(cls, *, shard: bool = False, **settings: Any) -> Any:
        """Return a strategy for the Fabric package that the script uses."""
        install_exit_code()  # an option may be refused before the manager exists
        return _strategy_of(_fabric(), shard)(**settings)


class ModelParallelStrategy:
    """Fabric's `ModelParallelStrategy` within each replica, with averaging across the replicas.

    Args:
        arguments: the positional arguments of Fabric's class.
        settings: its keyword arguments, and those of `ftkit.Manager`.
    """

    def __new__(cls, *arguments: Any, **settings: Any) -> Any:
        """Return a strategy for the Fabric package that the script uses."""
        install_exit_code()
        return create_parallel(_strategy_of(_fabric(), shard=None), arguments, settings)


def register_strategy(*, shard: bool = False, **settings: Any) -> str:
    """Register Fabric's `FtkitStrategy` with these arguments under the name `"ftkit"`, and return that name.

    Use this if the strategy is named in a configuration file, or if the script imports both of Fabric's
    packages. Call it after Fabric has been imported.
    """
    install_exit_code()
    return register(_PACKAGES, "STRATEGY_REGISTRY", lambda package: _strategy_of(package, shard)(**settings))


def _fabric() -> Any:
    """Return the Fabric package that the script has imported, or otherwise the first one installed."""
    return first_of(sorted(_PACKAGES, key=lambda name: name not in sys.modules))


@lru_cache(maxsize=4)
def _strategy_of(package: Any, shard: bool | None) -> Any:
    """Return the strategy's class. If `shard` is None, Fabric's `ModelParallelStrategy` shards."""
    check_private_names("lightning.fabric", package.__name__)
    strategies = importlib.import_module(f"{package.__name__}.strategies")
    package.Fabric.rank_zero_first = partialmethod(_rank_zero_first, package.Fabric.rank_zero_first)
    forward_loader_state(package)
    if shard is None:
        bases = (_GroupStrategy, FabricWithinGroup, strategies.ModelParallelStrategy)
        # Fabric's class has no checkpoint plugin, and moves a model only after sharding it.
        members = {"checkpoint_io": None, "module_to_device": bases[-1].module_to_device}
        return type("ModelParallelStrategy", bases, members)
    ours = _ShardedStrategy if shard else _ReplicaStrategy
    kind = type("FtkitStrategy", (ours, strategies.Strategy), {})
    redirect_forward_methods(package, kind)
    return kind


@contextmanager
def _rank_zero_first(fabric: Any, original: Any, local: bool = False) -> Iterator[None]:
    """Replace `Fabric.rank_zero_first`, which bypasses the strategy and waits only within a replica."""
    strategy = fabric.strategy
    if not isinstance(strategy, _ReplicaStrategy) or adapter_interface(strategy.manager).closed:
        with original(fabric, local):
            yield
        return
    is_first = strategy.is_global_zero
    if not is_first:
        strategy.barrier()
    with host_lock(strategy.manager.settings.job) if local else nullcontext():
        yield
    if is_first:
        strategy.barrier()
    strategy.barrier()


def _saved(loader: PreparedLoader) -> object:
    """Return what a checkpoint holds for a loader. Without a `state_dict`, Fabric would pickle it whole."""
    return loader if hasattr(loader, "state_dict") else None


class _ReplicaStrategy(CommonStrategy):
    """Fabric's strategy for replicas whose processes each hold the whole model."""

    def __init__(self, *, precision: Any = None, **settings: Any) -> None:
        super().__init__(**settings)
        self.precision = precision
        self._num_nodes = 1  # Fabric fills this in from `num_nodes`.
        self._num_frozen = 0
        self.global_rank = self.local_rank = 0
        self.world_size = 1
        self._backward_sync_control = self

    @cached_property
    def _prepared(self) -> Prepared:
        """The object that holds ftkit's manager and everything that the script has set up.

        That includes the models, optimizers and loaders. The object is created when Fabric launches.
        """
        prepared = Prepared(tensor_parallel=self.tensor_parallel, **self._options.manager)
        if not self.shards:
            adapter_interface(prepared.manager).replicate_ranks()
        adapter_interface(prepared.manager).on_quorum(self._update_rank)
        adapter_interface(prepared.manager).on_quorum(self._check_recovery)
        return prepared

    @property
    def manager(self) -> Manager:
        """The manager of this replica."""
        return self._prepared.manager

    @property
    def num_nodes(self) -> int:
        """The `num_nodes` argument that the script has passed to Fabric."""
        return self._num_nodes

    def epochs(self, number: int) -> Iterator[int]:
        """Yield the numbers of the remaining epochs, starting with the one that the job is in."""
        try:
            yield from self._prepared.epochs(number)
        finally:  # this also runs if the script leaves the loop early
            self._update_rank()

    def setup_environment(self) -> None:
        """Check the options and create the manager.

        This replica does not join the job yet. It joins when the script reads the first batch.
        """
        self._choose_device(self.manager)
        if self.checkpoint_io is not None:
            make_atomic(self.checkpoint_io)
        connect_metrics(self._prepared)
        super().setup_environment()
        self._update_rank()

    def _update_rank(self) -> None:
        self._take_place(self.manager)
        self.local_rank = self.global_rank  # `fabric.print` checks the local rank
        tell_rank(self.global_rank)

    @property
    def is_global_zero(self) -> bool:
        """Whether this replica writes logs and checkpoints."""
        return is_main_process(self.manager, has_rank_zero=self.global_rank == 0)

    def _unscale(self, optimizer: Any) -> None:
        """Unscale the gradients.

        Fabric normally unscales before clipping. It does not do so for ftkit's optimizer wrapper, which
        declares that it handles loss scaling.
        """
        scaler = getattr(self.precision, "scaler", None)
        if scaler is not None:
            scaler.unscale_(optimizer)

    def clip_gradients_norm(
        self,
        module: torch.nn.Module,
        optimizer: Any,
        max_norm: float,
        norm_type: float = 2.0,
        error_if_nonfinite: bool = True,
    ) -> torch.Tensor:
        """Clip the averaged gradients by their norm."""
        self._unscale(optimizer)
        own = self.precision.main_params(optimizer)
        return self._clip(own, max_norm, norm_type, error_if_nonfinite=error_if_nonfinite)

    def _clip(self, *args: Any, **options: Any) -> torch.Tensor:
        return torch.nn.utils.clip_grad_norm_(*args, **options)

    def clip_gradients_value(self, module: torch.nn.Module, optimizer: Any, clip_val: float) -> None:
        """Clip the averaged gradients by value."""
        self._unscale(optimizer)
        torch.nn.utils.clip_grad_value_(self.precision.main_params(optimizer), clip_val)

    # -- setting up objects ------------------------------------------------------------------------------

    def module_to_device(self, module: torch.nn.Module) -> None:
        """Move a module to the device of this process, unless the script has already sharded the module."""
        if not is_sharded(module):
            module.to(self.root_device)

    def setup_module(self, module: Any) -> Any:
        """Set up the module so that its gradients are averaged across the replicas."""
        module = super().setup_module(module)
        scaler = getattr(self.precision, "scaler", None)
        if scaler is not None and not self._has_scaler:
            self.precision.scaler = self._prepared.scaler(scaler)
            self._has_scaler = True
        replica = self._prepared.model(module, **self._options.ddp)
        if replica is not None:
            self._options.register_hook(replica)
        elif not self.manager.quorum_id:  # the script may update a frozen model itself, as a moving average
            self._num_frozen += 1
            name = f"frozen{self._num_frozen}"
            self.manager.register_state_dict_fn(name, module.load_state_dict, module.state_dict)
            self._prepared.backed_up.append(module)
        return module

    _has_scaler = False
    """Whether ftkit has already replaced Fabric's GradScaler.

    The replacement does not update the loss scale after a failed step.
    """

    def setup_optimizer(self, optimizer: Any) -> Optimizer:
        """Wrap the optimizer, so that a failed step does not change the weights.

        The replicas vote on whether each step has succeeded. The wrapper updates the weights only if it has.
        """
        return self._prepared.optimizer(super().setup_optimizer(optimizer))

    def setup_module_and_optimizers(self, module: Any, optimizers: Any, scheduler: Any = None) -> Any:
        """Set up the module, the optimizers and the scheduler.

        A replica that joins receives the state of all of these from a running replica.
        """
        if scheduler is not None:
            self.setup_scheduler(scheduler)
        return super().setup_module_and_optimizers(module, optimizers, scheduler)

    def setup_scheduler(self, scheduler: Any) -> None:
        """Replicate a scheduler that is not passed to `fabric.setup`. Its step after a failure is undone."""
        self._prepared.schedule(scheduler)

    def process_dataloader(self, dataloader: Any) -> Any:
        """Wrap the loader so that its training batches are split across the current replicas."""
        found = self._prepared.loader(super().process_dataloader(dataloader))
        found.move_parts_with(_fabric().utilities.move_data_to_device)
        return found

    def no_backward_sync(self, module: Any, enabled: bool) -> AbstractContextManager[None]:
        """Return a context in which gradients are not averaged across replicas, if `enabled` is True.

        Fabric calls this method to implement `fabric.no_backward_sync`.
        """
        return self._prepared.no_sync(module) if enabled else nullcontext()

    # -- collectives -------------------------------------------------------------------------------------

    def all_reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a small tensor over the replicas.

        In evaluation, a sum counts each sample once, although each replica reads all samples.
        """
        refuse_group(group)
        if not isinstance(tensor, torch.Tensor):
            return tensor
        operation = str(reduce_op or "sum")
        is_evaluation = not (self._prepared.is_training() or adapter_interface(self.manager).in_step)
        if is_evaluation and operation.lower().endswith("sum"):
            if not tensor.is_floating_point():
                return tensor
            operation = "mean"
        reduced = reduce(self.manager, tensor, operation)
        self._update_rank()  # a peer may have died
        return reduced

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        """Stack the tensors of all replicas.

        In evaluation, the result holds only this replica's tensor, because each replica reads all samples.
        """
        refuse_group(group)
        own = (tensor if sync_grads else tensor.detach())[None]
        if not self._prepared.is_training():
            return own
        if adapter_interface(self.manager).in_step or sync_grads or self.shards:
            return all_gather(self.manager, own, mesh=self._mesh).rows
        if not self.manager.quorum_id:
            self.manager.join()
        return torch.stack(gather(self.manager, tensor))

    def barrier(self, name: str | None = None) -> None:
        """Wait for the other replicas, except in the middle of a training step."""
        runtime = adapter_interface(self.manager)
        if not (runtime.closed or runtime.in_step):
            self.manager.barrier()
            self._update_rank()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the value that the replica with rank `src` has passed.

        Before the loop, a replica that starts into a running job gets the value from that job's start.
        """
        if adapter_interface(self.manager).closed:
            logger.warning("fabric.broadcast() returns its argument, because this replica has left the job")
            return obj
        if src and not self.manager.quorum_id:
            refusals_of(self.manager).add(
                "fabric.broadcast() knows only rank 0 before the training loop. Pass src=0"
            )
            return obj
        if not self.manager.quorum_id:
            if not self.manager.settings.group_rank:
                obj = broadcast_in_setup(self.manager, obj, is_source=self.is_global_zero)
            return tell_first(obj)
        value = broadcast(self.manager, obj, src)
        self._update_rank()
        return value

    # -- checkpoints -------------------------------------------------------------------------------------

    def save_checkpoint(
        self,
        path: Any,
        state: dict[str, Any],
        storage_options: Any = None,
        filter: dict[str, Callable[[str, Any], bool]] | None = None,
    ) -> None:
        """Write a checkpoint. All replicas call this method, but normally only one writes.

        ftkit adds the step number and the read position of the loaders to the checkpoint.
        """
        from lightning_utilities import apply_to_collection  # all Lightning packages use this

        self.global_rank = place_to_save(self.manager)
        state = {**apply_to_collection(state, PreparedLoader, _saved), "ftkit": self._prepared.state_dict()}
        super().save_checkpoint(path, state, storage_options, filter)
        if not is_confirmed(self.manager, wrote=self.is_global_zero):
            self.global_rank = self.manager.settings.group_rank  # the writer may have died during the save
            super().save_checkpoint(path, state, storage_options, filter)

    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load a checkpoint.

        The job's step and data position are restored too if `state` holds an optimizer and this replica has
        not joined the job yet.
        """
        parts = dict(state) if isinstance(state, dict) else {}
        has_optimizer = any(isinstance(part, torch.optim.Optimizer) for part in parts.values())
        resumes = has_optimizer and not self.manager.quorum_id
        try:
            found: dict[str, Any] = super().load_checkpoint(path, state, *args, **kwargs)
        except Exception as error:  # a damaged file raises errors of many types
            if not resumes or isinstance(error, FileNotFoundError):  # scripts catch this on their first run
                raise
            self._unreadable.defer(self.manager, path, error)
            return {}
        for name, part in parts.items():
            if isinstance(part, DataLoader) and state[name] is None:  # See `_saved`.
                state[name] = part
        place = found.pop("ftkit", None)
        if place is not None and resumes:
            self._prepared.load_state_dict(place)
        return found

    def _check_recovery(self, step: int) -> None:
        self._unreadable.settle(recovered=step > 0)

    def teardown(self) -> None:
        """Leave the job."""
        self.manager.shutdown()
        super().teardown()


class _GroupStrategy(RanksOfGroup, _ReplicaStrategy):
    """Fabric's strategy for replica groups in which each process holds a shard of each model."""

    def _clip(self, *args: Any, **options: Any) -> torch.Tensor:
        """Clip by the norm of the full gradient instead of this rank's shard."""
        return clip_grad_norm_(self.manager, *args, **options)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Broadcast a value from rank `src`, or within this replica if it has left the job."""
        return tell_first(obj) if adapter_interface(self.manager).closed else super().broadcast(obj, src)


class _ShardedStrategy(_GroupStrategy):
    """The `_GroupStrategy` for `shard=True`, which shards the models itself."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self._parts: dict[int, tuple[Callable[[], torch.Tensor | None], torch.Tensor]] = {}
        """A map from each original parameter to the sharded parameter that has replaced it.

        The key is `id(original)`. The value is the pair `(weakref.ref(original), sharded)`. The weak
        reference detects when Python has reused the id for another object.
        """
        self._optimizers: list[torch.optim.Optimizer] = []

    def setup_module(self, module: Any) -> Any:
        """Shard a module if it is not sharded yet, and set up gradient averaging across the replicas."""
        if not is_sharded(module):
            before = dict(module.named_parameters())
            shard(module, mesh=self._mesh)
            for name, part in module.named_parameters():
                self._parts[id(before[name])] = weakref.ref(before[name]), part
            for optimizer in self._optimizers:
                self._take_parts(optimizer)
        return super().setup_module(module)

    def setup_optimizer(self, optimizer: Any) -> Optimizer:
        """Wrap the optimizer, which may have been created before the model was sharded."""
        self._take_parts(optimizer)
        self._optimizers.append(optimizer)
        return super().setup_optimizer(optimizer)

    def _take_parts(self, optimizer: torch.optim.Optimizer) -> None:
        """Make an optimizer use the sharded parameters.

        Sharding creates new parameter objects. An optimizer that was created earlier still holds the old
        ones.
        """
        state = optimizer.state_dict()
        for group in optimizer.param_groups:
            group["params"] = [self._part_of(parameter) for parameter in group["params"]]
        load_optimizer_state(optimizer, state)

    def _part_of(self, parameter: torch.Tensor) -> torch.Tensor:
        known, part = self._parts.get(id(parameter), (lambda: None, parameter))
        return part if known() is parameter else parameter

    # -- checkpoints hold the full model -------------------------------------------------------------------

    def get_module_state_dict(self, module: torch.nn.Module) -> dict[str, Any]:
        """Gather the module's unsharded state dict. All processes of this replica must call this method."""
        return whole_model(module)

    def load_module_state_dict(
        self, module: torch.nn.Module, state_dict: dict[str, Any], strict: bool = True
    ) -> None:
        """Load this process's shard of a module."""
        load_whole_model(module, state_dict, strict)

    def get_optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        """Gather an optimizer's full state."""
        return whole_optimizer(optimizer)
