"""Make the torchmetrics of a Fabric script combine the samples of all replicas.

torchmetrics synchronizes over torch's default process group, which does not span the replicas. ftkit cannot
patch each metric, because a script does not pass its metrics to Fabric. It therefore wraps `__setattr__` and
`sync` of `torchmetrics.Metric`. The wrappers have an effect only while a job is running.
"""

from __future__ import annotations

import importlib
import importlib.util
import weakref
from functools import cache, wraps
from typing import Any

import torch
import torch.distributed as dist

from ftkit.frameworks.numbers import gather
from ftkit.frameworks.prepared import Prepared
from ftkit.lightning.metrics import MetricsBefore
from ftkit.manager import engine_of

_IS_DIVIDED = "_ftkit_is_divided"
"""The name of a flag that ftkit sets on a metric.

The flag is True if the last update used training batches, which are split across replicas. Only then is the
metric combined across replicas.
"""


class _Job:
    """Lets torchmetrics communicate with the other replicas.

    A process may create several Fabric strategies. Only the newest one is used.
    """

    latest: weakref.ref[_Job] | None = None

    def __init__(self, prepared: Prepared) -> None:
        self._prepared = prepared
        self._before: dict[int, MetricsBefore] = {}
        """Snapshots of the metrics that the current step has updated, keyed by `id(metric)`.

        Each snapshot holds the totals from before the step. They are restored if the step fails.
        """

    @classmethod
    def running(cls) -> _Job | None:
        job = cls.latest() if cls.latest else None
        if job is None or not job._prepared.manager.quorum_id or engine_of(job._prepared.manager).closed:
            return None
        return job

    def count(self, metric: Any, num_updates: int) -> None:
        """Record that a metric is about to be updated, and snapshot its totals in case the step fails."""
        is_divided = self._prepared.is_dealing and self._prepared.has_model_in_training()
        if is_divided and id(metric) not in self._before:
            self._before[id(metric)] = MetricsBefore([metric], {})
        if num_updates > metric._update_count:
            vars(metric)[_IS_DIVIDED] = is_divided

    def begin_step(self, repeats: bool) -> None:
        """Start a step with no metric snapshots.

        If `repeats` is True, the previous step has failed. Its metric updates are undone first.
        """
        if repeats:
            for before in [*self._before.values()]:
                before.restore()
        self._before = {}

    def gather(self, tensor: torch.Tensor, group: Any = None) -> list[torch.Tensor]:
        """Return a metric's state from each process."""
        manager = self._prepared.manager
        return [tensor] if engine_of(manager).is_left_out() else gather(manager, tensor)


def connect_metrics(prepared: Prepared) -> None:
    """Make torchmetrics combine the training samples of all replicas.

    Nothing happens if the models are sharded, or if torchmetrics is not installed.
    """
    if prepared.manager.settings.group_world_size == 1 and importlib.util.find_spec("torchmetrics"):
        job = _Job(prepared)
        prepared.on_batch, _Job.latest = job.begin_step, weakref.ref(job)
        _wrap_base_class()


@cache
def _wrap_base_class() -> None:
    base = importlib.import_module("torchmetrics").Metric
    set_attribute, sync = base.__setattr__, base.sync

    @wraps(set_attribute)
    def watch_updates(metric: Any, name: str, value: Any) -> None:
        if name == "_update_count" and "_defaults" in vars(metric) and (job := _Job.running()):
            job.count(metric, value)
        set_attribute(metric, name, value)

    @wraps(sync)
    def sync_over_replicas(
        metric: Any,
        dist_sync_fn: Any = None,
        process_group: Any = None,
        should_sync: bool = True,
        distributed_available: Any = None,
    ) -> None:
        job = _Job.running()
        if job and vars(metric).get(_IS_DIVIDED) and dist_sync_fn is None and not dist.is_initialized():
            dist_sync_fn, distributed_available = job.gather, lambda: True
        sync(metric, dist_sync_fn, process_group, should_sync, distributed_available)

    base.__setattr__, base.sync = watch_updates, sync_over_replicas
