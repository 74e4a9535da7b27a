"""Compare this process with the one that has written the checkpoint from which it resumes.

If both have declared their experiments, a difference is refused. Otherwise an edit and another experiment
look alike, so a difference gets only a warning. If the process then trains nothing, it has not done what it
was asked to do, and it exits with an error. That is known only at its exit, because a later loop or manager
may still train.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import msgspec

from ftkit.checkpoint.limits import GLANCE_S, limited
from ftkit.checkpoint.storage import Storage
from ftkit.checkpoint.store import Checkpoint
from ftkit.config import Settings
from ftkit.core.declaration import cure
from ftkit.core.experiment import Experiment, Relation, for_checkpoint, judge_checkpoint, other_options
from ftkit.core.model import Quorum, Record
from ftkit.errors import FINAL_EXIT, CheckpointDirInUse, FtkitError
from ftkit.runtime.exit_code import replace_exit_code
from ftkit.runtime.feature import Feature
from ftkit.telemetry.audible import AboutResult, ResultLogger
from ftkit.telemetry.event_log import ETCD_BYTES, read

logger = ResultLogger(__name__)

EXPERIMENT = "experiment"
_WRITER = "experiment_of"
"""The keys under which a manifest's `info` holds the identity of its writer, and that replica's name."""
_APART = "give it its own job name (FTKIT_JOB) and checkpoint_dir"
_DOUBT = AboutResult(
    "this command resumes from the checkpoint in %s, although %s. If it is another experiment, stop it, "
    f"and {_APART}%s"
)
_UNRECORDED = "the checkpoint in %s is taken to be this command's, because %s%s"
_OF_TRIALS = (
    "Give each trial its own checkpoint_dir, or set that directory only with FTKIT_CHECKPOINT_DIR or "
    "--checkpoint-dir"
)
_OF_CONFIGS = (
    f"To train it from the start, {_APART}. If the change is meant to continue this training, also pass the "
    "old directory as resume_from (--resume-from). If a key does not decide what is trained, name it in "
    "config_exclude_keys"
)

_have_trained: set[int] = set()
"""The processes that have committed a step. A forked child inherits this set."""
_refusals: dict[int, str] = {}
"""The error with which each process exits unless it trains."""


class Ownership(Feature):
    """The identity that one rank writes into checkpoints, and its comparison with a stored one."""

    def __init__(self, settings: Settings, own: Callable[[], Experiment | None]) -> None:
        """`own` returns this replica's identity, which only its first rank knows."""
        self._settings = settings
        self._own = own
        self._records: Mapping[str, Record] = {}
        self._refusal = ""
        """The error for the case that this process trains nothing."""

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Remember the members' records."""
        self._records = records

    def describe(self) -> dict[str, object]:
        """Return the entries for a manifest."""
        if (own := self._own()) is None:
            return {}
        return {EXPERIMENT: msgspec.to_builtins(for_checkpoint(own)), _WRITER: own.replica_id}

    def check(self, checkpoint: Checkpoint, url: str) -> None:
        """Warn if a checkpoint may belong to another experiment, and raise CheckpointDirInUse if it does."""
        own = self._own()
        if own is None or (own.config is None and self._is_left_to(str(checkpoint.info.get(_WRITER)))):
            return
        stored = None
        with suppress(msgspec.ValidationError):
            stored = msgspec.convert(checkpoint.info.get(EXPERIMENT), Experiment)
        verdict = judge_checkpoint(own, stored)
        if verdict.relation is Relation.OTHER:
            raise CheckpointDirInUse(
                f"{url} holds the checkpoints of another experiment: {verdict.why}. "
                f"{_OF_TRIALS if own.config is None else _OF_CONFIGS}{cure(own.config)}"
            )
        if stored is None:  # A rerun of a finished job of that release has always exited with 0.
            logger.warning(_UNRECORDED, url, verdict.why, cure(own.config))
        elif verdict.relation is Relation.UNKNOWN:
            logger.warning(_DOUBT, url, verdict.why, cure(own.config))
            if other_options(for_checkpoint(own), stored) or not self._lacks_its_end(checkpoint):
                self._refusal = (
                    f"this command has trained nothing, because the checkpoint in {url} already has all its "
                    f"steps, but {verdict.why}. To train it from the start, {_APART}. To run only the rest "
                    "of the script, also pass the old directory as resume_from (--resume-from)"
                    f"{cure(own.config)}"
                )

    def _is_left_to(self, writer: str) -> bool:
        """Return whether the checkpoint's writer is a peer with other arguments, which compares its own."""
        own = self._records.get(self._settings.replica_id)
        theirs = self._records.get(writer)
        return own is not None and theirs is not None and theirs.command not in ("", own.command)

    def _lacks_its_end(self, checkpoint: Checkpoint) -> bool:
        """Return whether the script has failed after its final checkpoint, so that its repair is due."""
        events = []
        with suppress(FtkitError), limited(GLANCE_S):
            events = read(Storage(self._settings.checkpoint_dir or ""), ETCD_BYTES)[0]
        ends = {one.incarnation for one in events if one.kind == "finished" and one.step == checkpoint.step}
        failures = {one.incarnation for one in events if one.kind == "exit"}
        return checkpoint.info.get("reason") == "final" and bool(events) and ends <= failures

    def on_commit(self) -> None:
        """Record that this process has trained."""
        _have_trained.add(os.getpid())

    @property
    def lacks_result(self) -> bool:
        """Whether this replica must not record an end, because the stored result may not be its own."""
        return bool(self._refusal) and os.getpid() not in _have_trained

    def before_exit(self, *, ended: bool) -> None:
        """Make the process fail at its exit, unless it trains before that."""
        if ended and self.lacks_result:
            _refusals[os.getpid()] = self._refusal


@atexit.register  # An import precedes every manager, so this runs after their exit handlers.
def _fail_if_untrained() -> None:
    if (refusal := _refusals.get(os.getpid())) and os.getpid() not in _have_trained:
        logger.error("%s", refusal)
        replace_exit_code(FINAL_EXIT)
