"""Give a prepared torchmetrics metric the samples of all ranks in each update.

Under DDP, each rank keeps its own totals until `compute()`, so they would be lost with a replica. Here all
ranks hold the job's totals. This module uses private parts of torchmetrics (invariant H7).
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import msgspec
import torch

from ftkit.errors import ConfigError
from ftkit.manager import Manager
from ftkit.preparation import numbers
from ftkit.process.private_names import check_once


def metrics_in(item: object) -> list[Any]:
    """Return the metrics of a `Metric` or a `MetricCollection`, and none for any other object."""
    library = sys.modules.get("torchmetrics")
    if library is None or not isinstance(item, library.Metric | library.MetricCollection):
        return []
    return [part for part in item.modules() if isinstance(part, library.Metric) and part.metric_state]


class SharedMetric:
    """Replaces the `update` method of a metric, and saves and loads its totals."""

    def __init__(self, manager: Manager, metric: Any) -> None:
        check_once("torchmetrics")
        for name, total in metric.metric_state.items():
            reduction = getattr(metric._reductions[name], "__name__", "")
            if not (isinstance(total, list) or reduction.endswith(("sum", "max", "min"))):
                raise ConfigError(
                    f"{type(metric).__name__} cannot be prepared, because its state {name!r} is no sum, "
                    "extreme or list; update it with the rows from ftkit.all_gather instead"
                )
        self._manager = manager
        self._metric = metric
        self._update_own = metric.update
        metric.update = self._update
        metric.distributed_available_fn = bool  # `compute()` must not add up the ranks of this group again.

    def _update(self, *args: Any, **kwargs: Any) -> None:
        metric = self._metric
        before = metric.metric_state
        self._set(metric._defaults)
        try:
            self._update_own(*args, **kwargs)
            own = {name: [*map(numbers.encode, _listed(new))] for name, new in metric.metric_state.items()}
        finally:
            self._set(before)
        ranks = [*map(msgspec.msgpack.decode, numbers.exchange(self._manager, msgspec.msgpack.encode(own)))]
        for name, total in before.items():
            added = [numbers.decode(part, metric.device) for rank in ranks for part in rank[name]]
            if isinstance(total, list):
                setattr(metric, name, total + added)
            else:
                parts = torch.broadcast_tensors(total, *added)  # type: ignore[no-untyped-call]
                setattr(metric, name, metric._reductions[name](torch.stack(parts)))

    def _set(self, totals: Mapping[str, Any]) -> None:
        device = self._metric.device
        for name, total in totals.items():
            setattr(self._metric, name, [*total] if isinstance(total, list) else total.to(device, copy=True))

    def state_dict(self) -> dict[str, Any]:
        """Return the totals. An update replaces them, so they need no copy."""
        return {"totals": self._metric.metric_state, "updates": self._metric.update_count}

    def load_state_dict(self, state: Any) -> None:
        """Load a result of `state_dict`."""
        self._set(state["totals"])
        self._metric.to(self._metric.device)
        self._metric._update_count = state["updates"]
        self._metric._computed = None


def _listed(total: Any) -> list[torch.Tensor]:
    return total if isinstance(total, list) else [total]
