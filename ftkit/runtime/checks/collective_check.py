"""Warn of each collective of `torch.distributed` that covers only one replica in a job of several.

Such a call still runs, so a loss would silently miss the other replicas' samples. These calls are right, and
get no warning: those that shard a model within its group, those within an update or a state's callback, and
those of an evaluation, in which each group reads all samples.

Barriers outside the loop and calls in local training get none either. Nor does a group whose ranks hold
neither copies of the model nor `DTensor` shards, because the script then divides the model itself.
"""

from __future__ import annotations

from contextlib import ExitStack

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from ftkit.core.script import Script
from ftkit.runtime.checks.group_calls import REPLACEMENTS, Call, watch
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.telemetry.audible import AboutResult, ResultLogger

logger = ResultLogger(__name__)

_ONE_REPLICA = (
    "torch.distributed.%s at %s:%d cannot reach the other replicas, because torch.distributed covers only "
    "this replica group. Use %s (docs/porting.md#calls-that-cover-one-replica)"
)


class CollectiveCheck(Feature):
    """Collects the script's calls, and judges them after a step, when the model's layout is known."""

    in_local_training = False  # An inner step is meant to cover one replica.

    def __init__(self, step: TrainingStep, state: StateRegistry, script: Script, opened: ExitStack) -> None:
        self._step = step
        self._state = state
        self._script = script
        self._seen: set[tuple[str, int]] = set()
        self._new: list[tuple[Call, bool, bool]] = []
        """The calls that wait for a verdict, whether each names the default group, and whether it has run."""
        watch(self._note, opened)

    def _note(self, call: Call, group: object, runs: bool) -> None:
        step = self._step
        state = self._state
        if (call.file, call.line) in self._seen or group not in (None, dist.group.WORLD):
            return
        # A script may evaluate only one of its models, such as a moving average, and leave the others alone.
        trains = torch.is_grad_enabled() and all(model.training for model in state.models())
        is_in_loop = (
            step.started
            or self._script.is_running
            or (step.passes.has_framework and step.rank.version.step > 0)
        )
        if step.committing or state.in_callback or not (step.started or trains):
            return
        if is_in_loop or (
            runs and not call.name.endswith("barrier")
        ):  # A group's setup may wait for its first rank.
            self._seen.add((call.file, call.line))
            self._new.append((call, group is not None, runs))

    def on_commit(self) -> None:
        """Warn of the new calls, once the job is known to have several replicas."""
        settings = self._step.quorums.settings
        if not self._new or max(settings.planned_replicas, self._step.num_replicas()) < 2:
            return
        calls = self._new
        self._new = []
        is_sharded = settings.group_world_size > 1 and not self._state.has_copies
        if is_sharded and not any(isinstance(one, DTensor) for one in self._state.declared_parameters()):
            return  # The script divides its model by hand, or averages within its group itself.
        for call, has_group, has_run in calls:
            # A script that only asks for its rank may name ftkit's own `all_gather`, or a framework's.
            is_ported = not has_run and "gather" in call.name and self._step.passes.gathered[0] > 0
            if not (is_ported or (is_sharded and has_group)):
                text = _ONE_REPLICA if call.name.endswith("barrier") else AboutResult(_ONE_REPLICA)
                logger.warning(text, *call, REPLACEMENTS[call.name])

    def before_exit(self, *, ended: bool) -> None:
        """Warn of the calls that have followed the last step."""
        self.on_commit()
