"""Settle a job's plan, which is its `planned_world_size`, before anything is sized by it.

A script reads the length of its loader, and builds its schedule, long before its job loads a checkpoint. The
plan of a checkpoint must therefore be known when the manager is created.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ftkit.checkpoint.limits import limited
from ftkit.checkpoint.store import CheckpointStore
from ftkit.config.settings import Settings, is_set
from ftkit.core.declaration import Declaration
from ftkit.core.model import Quorum, Record
from ftkit.errors import ConfigError, StorageError
from ftkit.runtime.checkpoints.contents import PLAN
from ftkit.runtime.feature import Feature
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.trainings import Training
from ftkit.runtime.step.planned import PlannedBatch, read_takes_over

logger = logging.getLogger(__name__)

_LOOK_S = 10.0
"""How long each request may take. A replica that joins a running job needs no storage."""
_NAMES_A_JOB = ("alone", "etcd", "job", "replica_id")
_ALONE = (
    "no launcher has started this script, and no etcd is set, so it trains the batches of all %d planned "
    "ranks by itself. To use several replicas, start it with `ftkit launch` or `ftkit run`"
)
_KEPT = (
    "the job keeps the planned batch of its checkpoint, which is that of %d ranks, although this start has "
    "%d. It trains the same model as before. To change the global batch instead, set planned_world_size"
)
_CHANGED = (
    "the loaded state was trained with the batches of %d planned ranks, but the plan now has %d. "
    "The global batch and the length of an epoch change, so the job trains another model from here on"
)
_UNSETTLED = (
    "the loaded state was trained with the batches of {0} planned ranks, but this start has planned for {1}. "
    "Set planned_world_size={0} to train the same model on these machines, or planned_world_size={1} to "
    "change the global batch"
)
_OTHER_SIZE = (
    "the loaded state was trained with the batches of {0} ranks, but this start has {1}, so the global batch "
    "would change. Start {0} ranks{2}. To change the batch, pass --accept-changes (FTKIT_ACCEPT_CHANGES=1), "
    "or set planned_batch=False to let it follow the replicas that are present"
)
_REPLICAS = "planned_replicas"


def settings_with_plan(given: Mapping[str, object], declaration: Declaration | None) -> Settings:
    """Resolve a manager's settings. A job that sets no plan keeps the plan of its checkpoints."""
    settings = Settings.resolve(None, **given)
    if settings.planned_world_size is not None:
        is_named = any(given.get(name) is not None or is_set(name) for name in _NAMES_A_JOB)
        if is_named or settings.awaited_replicas > 1:
            return settings
        if not settings.group_rank:
            logger.warning(_ALONE, settings.planned_world_size)
        return Settings.resolve(None, **{**given, "alone": True})
    stored = _stored_plan(settings, Training(settings, declaration)) if settings.planned_batch else 0
    if stored in (0, settings.plan):
        return settings
    try:
        kept = Settings.resolve(None, **{**given, "planned_world_size": stored})
    except ConfigError as error:
        raise ConfigError(
            f"the checkpoint's planned batch is that of {stored} ranks, which this start cannot keep: "
            f"{error}. To change the global batch instead, set planned_world_size={settings.plan}"
        ) from None
    if not settings.group_rank:
        logger.warning(_KEPT, stored, settings.plan)
    return kept


def kept_replicas(settings: Settings, training: Training) -> int:
    """Return how many replicas of this size the checkpoint's plan has, if the user has set none, or 0."""
    if settings.planned_batch is not None or settings.accept_changes:
        return 0
    replicas, rest = divmod(_stored_plan(settings, training), settings.group_world_size)
    return 0 if rest else replicas


def _stored_plan(settings: Settings, training: Training) -> int:
    """Return the plan of the checkpoint that the job will resume from, or 0.

    The resume reports a storage that does not answer, and refuses a plan that this look has missed.
    """
    urls = [training.directory(settings.checkpoint_dir)] if settings.checkpoint_dir else []
    if settings.resume_from and not (training.index and is_set("resume_from")):
        urls.append(settings.resume_from)
    with suppress(StorageError), limited(_LOOK_S):
        for url in urls:
            if (manifest := CheckpointStore.for_reading(url).latest_intact()) is not None:
                return int(manifest.info.get(PLAN, 0))
    return 0


class StoredPlan(Feature):
    """Stores the plan with the state, and compares it with that of a state that is loaded."""

    def __init__(self, quorums: Quorums, planned: PlannedBatch, num_started: Callable[[], int]) -> None:
        self._quorums = quorums
        self._settings = quorums.settings
        self._planned = planned
        self._num_started = num_started
        self._earlier = 0
        self._has_told = False
        self._has_equal_groups = True
        self._is_fixed = bool(self._settings.planned_batch)
        """Whether the state has a plan. The default one needs a commit by groups with equally many ranks."""

    @property
    def _own(self) -> int:
        return self._planned.num_planned() * self._settings.group_world_size

    @property
    def to_keep(self) -> int:
        """The plan that a start with fewer ranks tries to keep, or 0."""
        return self._own if self._is_fixed and self._planned.is_on else 0

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Compare the sizes of the members."""
        self._has_equal_groups = len({len(record.transports) for record in records.values()}) < 2

    def on_update(self) -> None:
        """Fix the default plan."""
        self._is_fixed = self._has_equal_groups and not self._planned.shrinks

    def save_entries(self) -> Mapping[str, int]:
        """Return the plan, if the job has one."""
        return {PLAN: self._own, _REPLICAS: self._planned.num_planned()} if self._is_fixed else {}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Refuse another plan unless the user has set it. The script may have used this one already."""
        if self._planned.shrinks or not (stored := int(entries.get(PLAN, 0))):
            return
        self._is_fixed = True
        if self._planned.is_default:
            self._check_default(stored, entries)
        elif stored != self._own:
            if self._settings.planned_world_size is None:
                raise ConfigError(_UNSETTLED.format(stored, self._own))
            self._earlier = stored

    def _check_default(self, stored: int, entries: Mapping[str, Any]) -> None:
        """Refuse a start that cannot train the stored batch. One replica may change its number of ranks."""
        started = self._num_started() * self._settings.group_world_size
        takes_over = read_takes_over(entries) > 0
        if stored == started or entries.get(_REPLICAS) == 1 == self._planned.num_planned():
            return
        if stored == self._own and takes_over:
            if not (self._has_told or self._settings.group_rank):
                logger.warning(_KEPT, stored, started)
            self._has_told = True
        elif self._settings.accept_changes:
            self._earlier = stored
        else:
            other = f", or set planned_world_size={stored}" if takes_over else ""
            raise ConfigError(_OTHER_SIZE.format(stored, started, other))

    def on_begin(self) -> None:
        """Let the job's first rank say that the plan has changed."""
        settings = self._settings
        if self._earlier and self._quorums.members()[0] == settings.replica_id and not settings.group_rank:
            logger.warning(_CHANGED, self._earlier, self._own)
        self._earlier = 0
