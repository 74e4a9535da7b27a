"""Make torchmetrics combine the samples of all replicas.

Only this module uses private parts of torchmetrics (invariant H7).
`tests/frameworks/test_private_interfaces.py` shows which of them a new release has changed.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from operator import methodcaller
from typing import Any

import torch

from ftkit.loop.savepoint import Savepoint
from ftkit.preparation.torch_inside import map_instances
from ftkit.runtime.state.values import deserialize, serialize


class SharedMetrics:
    """Makes the torchmetrics of a model synchronize over the replicas, by replacing their sync functions.

    The replacement functions are valid only in this process. They are removed while a checkpoint is written,
    because the model's hyperparameters may contain the metrics.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        available: Callable[[], bool],
        gather: Callable[..., list[torch.Tensor]],
    ) -> None:
        """Install `available` as each metric's `distributed_available_fn`, and `gather` as `dist_sync_fn`."""
        found = metrics_of(model)
        self._before = [(m, m.distributed_available_fn, m.dist_sync_fn) for m in found]
        self._ours = [(m, available, gather) for m in found]
        self._set(self._ours)

    def _set(self, functions: list[tuple[Any, Any, Any]]) -> None:
        for metric, available, gather in functions:
            metric.distributed_available_fn = available
            metric.dist_sync_fn = gather

    def end(self) -> None:
        """Give the metrics their original sync functions back."""
        self._set(self._before)

    @contextmanager
    def ended(self) -> Iterator[None]:
        """Give the metrics their original sync functions back for the duration of the context."""
        self._set(self._before)
        try:
            yield
        finally:
            self._set(self._ours)


class ValidatedMetrics:
    """Sends the totals of the metrics that only validations update, such as the best score so far.

    All replicas hold the same totals there. A metric that training updates holds one replica's share instead.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self._counts: dict[str, int] = {}
        """The number of updates of each such metric after the last validation."""

    def _named(self) -> dict[str, Any]:
        return {
            name: one for name, one in self._model.named_modules() if hasattr(one, "distributed_available_fn")
        }

    def validate(self, run: Callable[[], Any]) -> Any:
        """Call Lightning's validation loop `run`, and note which metrics have got all updates from it."""
        metrics = self._named().items()
        pure = {name: one for name, one in metrics if one._update_count in (0, self._counts.get(name))}
        found = run()
        self._counts = {name: one._update_count for name, one in pure.items()}
        return found

    def save(self) -> bytes:
        """Return those totals as bytes, because a joiner's lists of totals have other lengths."""
        metrics = self._named().items()
        kept = {name: one for name, one in metrics if 0 < one._update_count == self._counts.get(name)}
        return serialize({name: [one._update_count, _totals(one)] for name, one in kept.items()})

    def load(self, saved: bytes | None) -> None:
        """Load a result of `save`."""
        metrics = self._named()
        for name, (count, totals) in (deserialize(saved) if saved else {}).items():
            if (metric := metrics.get(name)) is not None:
                moved = map_instances(torch.Tensor, methodcaller("to", metric.device, copy=True), totals)
                _set_totals(metric, {**moved, "_update_count": count, "_computed": None})
                self._counts[name] = count


def save_totals(metrics: list[Any], results: Any) -> Savepoint:
    """Return a savepoint of the running totals of torchmetrics and of `self.log`.

    Restoring it keeps the batches of a failed step from being counted twice.
    """

    def load_logged(totals: dict[str, Any]) -> None:
        for key, logged in results.items():
            if key in totals:
                _set_totals(logged, totals[key])
            elif logged.is_tensor:
                logged.reset()

    # Lightning replaces its totals. torchmetrics changes them in place, except for the tensors in a list.
    found = Savepoint().add({key: _totals(logged) for key, logged in results.items()}, load_logged, below=0)
    for metric in metrics:
        totals = {**_totals(metric), "_update_count": metric._update_count, "_computed": None}
        found.add([total for total in totals.values() if isinstance(total, list)], below=0)
        found.add(totals, partial(_set_totals, metric))
    return found


def wrap_all_metrics(
    before_update: Callable[[Any, bool], None], gather_for: Callable[[Any], Callable[..., Any] | None]
) -> Callable[[], None]:
    """Wrap two methods of `torchmetrics.Metric`, and return a function that removes the wrappers.

    Args:
        before_update: receives a metric whose totals are about to change, and whether samples are added.
        gather_for: returns the function that gathers a metric's totals, or None for torchmetrics' default.
    """
    base = importlib.import_module("torchmetrics").Metric
    set_attribute = base.__setattr__
    sync = base.sync

    @wraps(set_attribute)
    def watch_updates(metric: Any, name: str, value: Any) -> None:
        if name == "_update_count" and "_defaults" in vars(metric):
            before_update(metric, value > vars(metric).get(name, value))
        set_attribute(metric, name, value)

    @wraps(sync)
    def sync_over_replicas(
        metric: Any,
        dist_sync_fn: Any = None,
        process_group: Any = None,
        should_sync: bool = True,
        distributed_available: Any = None,
    ) -> None:
        if dist_sync_fn is None and (gather := gather_for(metric)):
            dist_sync_fn, distributed_available = gather, lambda: True
        sync(metric, dist_sync_fn, process_group, should_sync, distributed_available)

    def unwrap() -> None:
        if (base.__setattr__, base.sync) == (watch_updates, sync_over_replicas):  # not wrapped again since
            base.__setattr__ = set_attribute
            base.sync = sync

    base.__setattr__ = watch_updates
    base.sync = sync_over_replicas
    return unwrap


def metrics_of(model: torch.nn.Module) -> list[Any]:
    """Return the torchmetrics metrics among a model's submodules."""
    return [module for module in model.modules() if hasattr(module, "distributed_available_fn")]


def _totals(metric: Any) -> dict[str, Any]:
    return {name: getattr(metric, name) for name in metric._defaults}


def _set_totals(metric: Any, totals: dict[str, Any]) -> None:
    for name, total in totals.items():
        setattr(metric, name, total)
