"""Prepare the objects of a plain torch script with the code that prepares those of Fabric and Accelerate."""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Iterable
from typing import Any

import numpy.typing as npt
import torch
import torch.distributed as dist
from torch import nn

from ftkit.algorithms.amp import GradScaler
from ftkit.algorithms.ddp import DistributedDataParallel
from ftkit.algorithms.optimizer import Optimizer
from ftkit.data.costs import Lengths
from ftkit.data.positions import parts_of
from ftkit.data.proxy import length_of
from ftkit.data.samples.loader import DataLoader
from ftkit.data.sources.indexed import has_order
from ftkit.data.sources.sharding import sharder_of
from ftkit.errors import ConfigError
from ftkit.loop.small_state import is_scheduler
from ftkit.manager import Manager, adapter_interface, holds_shards, loops_of, passes_of, refusals_of
from ftkit.preparation.metrics import SharedMetric, metrics_in
from ftkit.preparation.plain_loader import PlainLoader
from ftkit.preparation.prepared import Prepared, is_sharded
from ftkit.runtime.feature import Feature

_LATE_OPTIMIZER = (
    "an optimizer is prepared too late: this replica has already joined the job. Prepare it before the "
    "loop, and before any call to join() or average_metrics(). To reset an optimizer during training, call "
    "optimizer.state.clear() instead of creating a new one"
)
_OWN_METRIC = (
    "training updates the torchmetrics object state[%r], which sees only this replica's batches. Pass it "
    "to ftkit.prepare instead, so that it covers all ranks and survives their faults"
)
_HOLDER = (
    "ftkit.prepare cannot take a {holder}, but that object holds {kind}. Prepare that part with "
    "`holder.{name} = ftkit.prepare(manager, holder.{name})`, unless it is prepared already. Pass the "
    "{holder} itself to Manager(state=...) or manager.register_state if it has further state"
)

_PREPARED: weakref.WeakKeyDictionary[Manager, weakref.ref[Prepared]] = weakref.WeakKeyDictionary()
"""The objects of each manager. The manager's hooks keep them alive."""


def prepare(
    manager: Manager,
    *objects: Any,
    tensor_parallel: int = 1,
    divided: bool | None = None,
    lengths: npt.ArrayLike | None = None,
    **ddp_options: Any,
) -> Any:
    """Make the objects of a training script fault tolerant, and return them in the same order.

    A joining replica receives the state of all objects. Call this on all ranks, before the first step::

        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)

    A model is wrapped in `ftkit.DistributedDataParallel`, unless it is sharded or frozen, and an optimizer in
    `ftkit.Optimizer`. A `GradScaler` is replaced with ftkit's, also inside another object. The script keeps
    stepping its schedulers. All ranks must update a prepared torchmetrics metric together.

    A prepared loader yields this rank's batches from the job's position in the data, and yields those of a
    failed step again. Under `torch.no_grad()`, every rank gets all batches, and no step begins. A loader that
    is prepared within `manager.epochs` serves for that epoch only. See docs/data.md.

    Args:
        manager: the manager of this replica.
        objects: models, optimizers, schedulers, gradient scalers, metrics, and training loaders or other
            iterables of batches. None is returned unchanged, and a single object is returned without a tuple.
        tensor_parallel: the number of consecutive ranks of a replica that read the same batches.
        divided: whether the script has already divided these loaders among the replica's ranks. By default,
            ftkit compares the ranks' batches, and asks for this argument if it cannot tell.
        lengths: the cost of each sample of the loader's dataset, such as its tokens. The parts of a step are
            then dealt so that all ranks have about equal work. Pass it on all ranks, with only one loader.
        ddp_options: the keyword arguments of `ftkit.DistributedDataParallel`.

    Raises:
        ConfigError: an object is of another kind, a model is wrapped in torch's DDP, or `lengths` does not
            fit the loader.
    """
    if not isinstance(manager, Manager):
        raise ConfigError(f"ftkit.prepare takes the manager first, but got {type(manager).__name__}")
    if ddp_options and not any(isinstance(item, nn.Module) for item in objects):
        raise ConfigError(f"the options {sorted(ddp_options)} are for a model, but no model was passed")
    if not isinstance(divided, bool | None):
        raise ConfigError(f"divided must be True, False or None, but is {divided!r}")
    checked = None if lengths is None else _check_lengths(manager, objects, lengths)
    prepared = _PREPARED[manager]() if manager in _PREPARED else None
    if prepared is None:
        prepared = _Plain(manager)
        _PREPARED[manager] = weakref.ref(prepared)
        adapter_interface(manager).add_feature(_MetricCheck(manager))
    prepared.tensor_parallel = tensor_parallel
    found = [_prepare_one(prepared, item, ddp_options, divided) for item in objects]
    if divided is not None and not any(
        isinstance(item, PlainLoader) and item is not given
        for item, given in zip(found, objects, strict=True)
    ):
        raise ConfigError("the option `divided` is for a loader, but no unprepared loader was passed")
    for before, loader in zip(objects, found, strict=True):
        if isinstance(loader, PlainLoader) and loader is not before:
            loader.batches.deal_by(checked)
        if isinstance(loader, PlainLoader) and any(map(is_scheduler, objects)):
            loader.note_whole_length(length_of(before) or 0, [*filter(is_scheduler, objects)])
    return found[0] if len(found) == 1 else tuple(found)


def _check_lengths(manager: Manager, objects: Iterable[Any], lengths: npt.ArrayLike) -> Lengths:
    """Return the lengths of the samples of the one loader among `objects`."""
    loaders = [item for item in objects if isinstance(item, Iterable) and not isinstance(item, nn.Module)]
    if len(loaders) != 1 or isinstance(loaders[0], PlainLoader):
        raise ConfigError(
            "the option `lengths` is for one unprepared loader; prepare any other one separately"
        )
    planned = passes_of(manager).planned
    if not planned.is_on:
        raise ConfigError(
            "`lengths` needs the planned batch, because a rank otherwise has one batch per step"
        )
    return Lengths(lengths, loaders[0])


def _prepare_one(prepared: Prepared, item: Any, ddp_options: dict[str, Any], divided: bool | None) -> Any:
    manager = prepared.manager
    if isinstance(item, GradScaler):
        prepared.backed_up.append(item)
    if isinstance(item, PlainLoader | DataLoader | GradScaler | None):
        return item
    if metrics := metrics_in(item):
        for metric in metrics:
            shared = SharedMetric(manager, metric)
            _register(prepared, "metric", shared)
            loops_of(manager).small.add(shared)
        return item
    if isinstance(item, nn.Module):
        _register(prepared, "model", item.module if isinstance(item, DistributedDataParallel) else item)
        return _wrap_model(manager, item, ddp_options)
    if isinstance(item, torch.optim.Optimizer):
        _register(prepared, "optimizer", item.optimizer if isinstance(item, Optimizer) else item)
        return item if isinstance(item, Optimizer) else Optimizer(manager, item)
    if isinstance(item, torch.amp.GradScaler):
        return prepared.scaler(item)
    if is_scheduler(item):
        _register(prepared, "scheduler", item)
        loops_of(manager).note_scheduler()
        return item
    if isinstance(item, Iterable) and not isinstance(item, str | dict | torch.Tensor):
        size = getattr(sharder_of(item), "num_replicas", 0)
        ranks = manager.settings.group_world_size
        readers = ranks // prepared.tensor_parallel
        if dist.is_initialized() and size % readers:
            adapter_interface(manager).on_quorum(lambda: _check_sampler(manager, size, readers))
        _check_wrapped(item, readers if divided is None else 1, is_whole=bool(divided))
        return prepared.loader(item, PlainLoader, divided=divided)
    return _prepare_holder(prepared, item)


def _prepare_holder(prepared: Prepared, item: Any) -> Any:
    """Replace the gradient scaler within an object without other state, or say what to prepare instead."""
    attributes = getattr(item, "__dict__", {})
    for name, part in attributes.items():
        if isinstance(part, torch.optim.Optimizer):
            raise ConfigError(_HOLDER.format(holder=type(item).__name__, kind="an optimizer", name=name))
    scalers = {name: part for name, part in attributes.items() if isinstance(part, torch.amp.GradScaler)}
    for name, scaler in scalers.items():
        saved = item.state_dict() if hasattr(item, "state_dict") else None
        if len(scalers) > 1 or saved != scaler.state_dict():
            raise ConfigError(_HOLDER.format(holder=type(item).__name__, kind="a GradScaler", name=name))
        setattr(item, name, _prepare_one(prepared, scaler, {}, None))
        return item
    raise ConfigError(
        "ftkit.prepare takes models, optimizers, schedulers, gradient scalers and loaders, but got "
        f"{type(item).__name__}; pass other objects and plain dicts as Manager(state=...)"
    )


def _check_sampler(manager: Manager, size: int, readers: int) -> None:
    """Refuse a sampler for fewer ranks than the group's `readers`, if those may need the same batches.

    Copies of a model need batches of their own. So do the ranks of FSDP2, if the sampler has all data.
    """
    shards = max((replica.num_shards for replica in passes_of(manager).replicas), default=1)
    if holds_shards(manager) and not (size == 1 and shards == readers):
        raise ConfigError(
            f"the DistributedSampler has num_replicas={size}, but this replica has "
            f"{manager.settings.group_world_size} ranks; if several ranks read the same batches, pass their "
            "number as tensor_parallel, and otherwise omit num_replicas and rank"
        )


class _MetricCheck(Feature):
    """Refuses a torchmetrics metric that is in `state` instead of being prepared, if the steps update it."""

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._counts: list[dict[str, int]] = []
        """The number of updates of each such metric, after each of this process's first steps."""

    def on_commit(self) -> None:
        """Refuse a metric that has grown in two steps in a row. A single change may be an evaluation."""
        counts = self._counts
        if len(counts) == 3:
            return
        own = {
            name: sum(
                one.update_count
                for one in metrics_in(item)
                if one.update.__module__ != SharedMetric.__module__
            )
            for name, item in adapter_interface(self._manager).objects().items()
        }
        counts.append(own)
        for name in own if len(counts) == 3 and refusals_of(self._manager).has_several_replicas else ():
            if counts[0].get(name, 0) < counts[1].get(name, 0) < own[name]:
                refusals_of(self._manager).add(_OWN_METRIC % name)


def _check_wrapped(wrapper: Any, ranks: int, *, is_whole: bool) -> None:
    """Refuse a wrapper whose loader is divided already, unless that gives each of `ranks` its share."""
    for inner in parts_of(wrapper)[has_order(wrapper) :]:
        if isinstance(inner, PlainLoader):
            raise ConfigError(f"{type(wrapper).__name__} wraps a prepared loader; prepare only the wrapper")
        if getattr(sharder_of(inner), "num_replicas", 1) not in (1, ranks) and not is_whole:
            raise ConfigError(
                f"ftkit divides the batches of {type(wrapper).__name__} among the ranks, so its loader must "
                "read all data; pass num_replicas=1 and rank=0 to the DistributedSampler"
            )


def _register(prepared: Prepared, kind: str, item: Any) -> None:
    """Add an object to the replicated state under the first free name, unless it is there already."""
    known = adapter_interface(prepared.manager).objects()
    prepared.backed_up.append(item)
    if not any(item is other for other in known.values()):
        if kind == "optimizer" and adapter_interface(prepared.manager).joined:
            raise ConfigError(_LATE_OPTIMIZER)
        names = (f"{kind}{number or ''}" for number in itertools.count())
        prepared.manager.register_state({next(name for name in names if name not in known): item})


def _wrap_model(manager: Manager, model: nn.Module, ddp_options: dict[str, Any]) -> nn.Module:
    trained = [p for p in model.parameters() if p.requires_grad]
    if not trained or any(
        replica.parameters >= set(trained) for replica in passes_of(manager).current_replicas()
    ):
        return model
    if any(isinstance(part, nn.parallel.DistributedDataParallel) for part in model.modules()):
        raise ConfigError(
            "the model is wrapped in torch's DistributedDataParallel; remove that wrapper, and pass its "
            "options to ftkit.prepare"
        )
    if is_sharded(model):
        raise ConfigError("the model is sharded; call ftkit.replicate(manager, model) before ftkit.prepare")
    if manager.settings.replicated_ranks is None:
        adapter_interface(manager).replicate_ranks()
    return DistributedDataParallel(manager, model, **ddp_options)


class _Plain(Prepared):
    """The prepared objects of a script without a framework."""

    def is_training(self) -> bool:
        """Return whether gradients are enabled. A script may call `model.train()` inside its data loop."""
        return torch.is_grad_enabled()
