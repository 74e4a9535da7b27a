"""Make the torchmetrics of a Fabric script combine the samples of all replicas.

torchmetrics synchronizes over torch's default process group, which does not span the replicas. ftkit cannot
patch each metric, because a script does not pass its metrics to Fabric. It therefore wraps `__setattr__` and
`sync` of `torchmetrics.Metric`. The wrappers are removed when the job has ended.
"""

from __future__ import annotations

import importlib.util
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar

import torch

from ftkit.lightning.metrics import save_totals, wrap_all_metrics
from ftkit.loop.savepoint import Savepoint
from ftkit.manager import adapter_interface, loops_of, undo_at_shutdown
from ftkit.preparation.numbers import gather
from ftkit.preparation.prepared import Prepared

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
    unwrap: ClassVar[Callable[[], None] | None] = None
    """Removes the wrappers from torchmetrics. It is None while there are none."""

    def __init__(self, prepared: Prepared) -> None:
        self._prepared = prepared
        self._before: dict[int, Savepoint] = {}
        """Savepoints of the metrics that the current step has updated, keyed by `id(metric)`.

        Each savepoint holds the totals from before the step. They are restored if the step fails.
        """

    @property
    def has_ended(self) -> bool:
        return adapter_interface(self._prepared.manager).closed

    @classmethod
    def running(cls) -> _Job | None:
        job = cls.latest() if cls.latest else None
        return job if job is not None and not job.has_ended and job._prepared.manager.quorum_id else None

    def count(self, metric: Any, is_added: bool) -> None:
        """Record that a metric is about to be updated, and save its totals in case the step fails."""
        is_divided = self._prepared.is_dealing and self._prepared.has_model_in_training()
        if is_divided and id(metric) not in self._before:
            self._before[id(metric)] = save_totals([metric], {})
        if is_added:
            vars(metric)[_IS_DIVIDED] = is_divided

    def begin_iteration(self) -> Callable[[], None]:
        """Forget the savepoints, and return the function that undoes the new iteration's metric updates."""
        self._before = {}
        return self._take_back

    def _take_back(self) -> None:
        for before in [*self._before.values()]:
            before.restore()

    def gather(self, tensor: torch.Tensor, group: Any = None) -> list[torch.Tensor]:
        """Return a metric's state from each process."""
        manager = self._prepared.manager
        is_alone = adapter_interface(manager).is_left_out(on_all_ranks=True)
        return [tensor] if is_alone else gather(manager, tensor)


def connect_metrics(prepared: Prepared) -> None:
    """Make torchmetrics combine the training samples of all replicas.

    Nothing happens if torchmetrics is not installed.
    """
    if importlib.util.find_spec("torchmetrics"):
        job = _Job(prepared)
        loops_of(prepared.manager).on_iteration.append(job.begin_iteration)
        _Job.latest = weakref.ref(job)
        _Job.unwrap = _Job.unwrap or wrap_all_metrics(_before_update, _gather_for)
        undo_at_shutdown(prepared.manager, partial(_disconnect, _Job.latest))


def _disconnect(job: weakref.ref[_Job]) -> None:
    """Give torchmetrics its own methods back, unless a later job is using the wrappers."""
    if _Job.unwrap is not None and _Job.latest is job:
        _Job.unwrap()
        _Job.unwrap = None


def _before_update(metric: Any, is_added: bool) -> None:
    if job := _Job.running():
        job.count(metric, is_added)


def _gather_for(metric: Any) -> Callable[..., list[torch.Tensor]] | None:
    job = _Job.running()
    if job is None:
        return None
    # In evaluation each process has seen all samples, so the ranks of a sharded replica must not add them up.
    return job.gather if vars(metric).get(_IS_DIVIDED) else lambda tensor, group=None: [tensor]
