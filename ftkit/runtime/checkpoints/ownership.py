"""Refuse a checkpoint that another experiment has written, before anything is loaded, saved or deleted."""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec

from ftkit.checkpoint.store import Checkpoint
from ftkit.config import Settings
from ftkit.core.declaration import cure
from ftkit.core.experiment import Experiment, for_checkpoint, judge_checkpoint
from ftkit.errors import CheckpointDirInUse
from ftkit.runtime.feature import Feature

logger = logging.getLogger(__name__)

EXPERIMENT = "experiment"
"""The key under which a manifest's `info` holds the identity of its writer."""
_UNRECORDED = (
    "the checkpoint in %s is taken to be this command's, because an earlier release of ftkit has not "
    "recorded the experiment"
)
_OF_TRIALS = (
    "Give each trial its own checkpoint_dir, or set that directory only with FTKIT_CHECKPOINT_DIR or "
    "--checkpoint-dir"
)
_OF_CHANGES = (
    "To train it from the start, give it its own job name (FTKIT_JOB) and checkpoint_dir. To continue the "
    "stored training with this change, "
)
_OF_KEYS = ". If a key does not decide what is trained, name it in config_exclude_keys"


class Ownership(Feature):
    """The identity that one rank writes into checkpoints, and its comparison with a stored one."""

    def __init__(self, settings: Settings, own: Callable[[], Experiment | None]) -> None:
        """`own` returns this replica's identity, which only its first rank knows."""
        self.accepts_changes = settings.accept_changes
        self._own = own

    def describe(self) -> dict[str, object]:
        """Return the entries for a manifest."""
        own = self._own()
        return {} if own is None else {EXPERIMENT: msgspec.to_builtins(for_checkpoint(own))}

    def check(self, checkpoint: Checkpoint, url: str) -> None:
        """Raise CheckpointDirInUse if a checkpoint belongs to another experiment."""
        if (own := self._own()) is None:
            return
        try:
            stored = msgspec.convert(checkpoint.info.get(EXPERIMENT), Experiment)
        except msgspec.ValidationError:
            logger.warning(_UNRECORDED, url)
            return
        verdict = judge_checkpoint(own, stored)
        if not verdict.is_same:
            advice = _OF_CHANGES + verdict.remedy + (cure(own.config) or _OF_KEYS)
            advice = advice if verdict.remedy else _OF_TRIALS
            raise CheckpointDirInUse(
                f"{url} holds the checkpoints of another experiment: {verdict.why}. {advice}"
            )
        if verdict.why:
            logger.info("this command continues the training in %s with a change: %s", url, verdict.why)
