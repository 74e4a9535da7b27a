"""Settle a job's plan, which is its `planned_world_size`, before anything is sized by it.

A script reads the length of its loader, and builds its schedule, long before its job loads a checkpoint. The
plan of a checkpoint must therefore be known when the manager is created.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from ftkit.checkpoint.limits import limited
from ftkit.checkpoint.store import CheckpointStore
from ftkit.config.settings import Settings, is_set
from ftkit.core.declaration import Declaration
from ftkit.errors import ConfigError, StorageError
from ftkit.runtime.checkpoints.contents import PLAN
from ftkit.runtime.feature import Feature
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.trainings import Training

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
    "the loaded state was trained with the batches of %d planned ranks, but planned_world_size is now %d. "
    "The global batch and the length of an epoch change, so the job trains another model from here on"
)
_UNSETTLED = (
    "the loaded state was trained with the batches of {0} planned ranks, but this start has planned for {1}. "
    "Set planned_world_size={0} to train the same model on these machines, or planned_world_size={1} to "
    "change the global batch"
)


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

    def __init__(self, quorums: Quorums) -> None:
        self._quorums = quorums
        self._settings = quorums.settings
        self._earlier = 0

    def save_entries(self) -> Mapping[str, int]:
        """Return the plan, if the job has one."""
        return {PLAN: self._settings.plan} if self._settings.planned_batch else {}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Refuse another plan unless the user has set it. The script may have used this one already."""
        stored = int(entries.get(PLAN, 0))
        if self._settings.planned_batch and stored not in (0, self._settings.plan):
            if self._settings.planned_world_size is None:
                raise ConfigError(_UNSETTLED.format(stored, self._settings.plan))
            self._earlier = stored

    def on_begin(self) -> None:
        """Let the job's first rank say that the plan has changed."""
        settings = self._settings
        if self._earlier and self._quorums.members()[0] == settings.replica_id and not settings.group_rank:
            logger.warning(_CHANGED, self._earlier, settings.plan)
        self._earlier = 0
