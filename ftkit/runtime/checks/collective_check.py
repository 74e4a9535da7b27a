"""Refuse a collective of `torch.distributed` that covers only one replica in a job of several.

Such a call still runs, so a loss would silently miss the other replicas' samples. These calls are right:
those that shard a model within its group, those within a state's callback or in local training, and those of
an evaluation, in which each group reads all samples. So are all calls of a group whose ranks hold neither
copies of the model nor `DTensor` shards, because the script then divides the model itself.

A call belongs to training if it comes between a step's forward pass and the end of its update. Between the
steps' passes, it may also belong to an evaluation that ftkit has not seen. It is then refused only if it
precedes the job's first pass, or if it recurs in each step. Other calls and all barriers get a warning.
"""

from __future__ import annotations

import logging
import threading
from contextlib import ExitStack
from enum import Enum, auto
from itertools import accumulate
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from ftkit.core.script import Script
from ftkit.errors import ConfigError
from ftkit.runtime.checks.group_calls import REPLACEMENTS, Call, is_certain, is_in_optimizer, watch
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

_ONE_REPLICA = (
    "torch.distributed.%s at %s:%d cannot reach the other replicas, because torch.distributed covers only "
    "this replica. Use %s. If the call is meant for one replica, pass it a group from dist.new_group() "
    "(docs/porting.md#calls-that-cover-one-replica)"
)
_WHOLE_UPDATE = "an optimizer that updates all parameters on each rank, such as torch.optim.Muon"
_FEW = 8
"""A tensor with so few numbers may hold losses and counts, whatever the sizes of the gradients."""
_RECURRING = 3
"""A call that this many steps in a row have made is a part of the step, and not of an evaluation."""


class _Moment(Enum):
    """When the script has made a call."""

    OUTSIDE_LOOP = auto()
    BETWEEN_PASSES = auto()
    IN_PASSES = auto()


class _Sighting(NamedTuple):
    """The circumstances of a call."""

    moment: _Moment
    has_group: bool
    has_run: bool
    has_gradients: bool
    evaluated: frozenset[int]
    """The ids of the models that were in evaluation mode."""


class CollectiveCheck(Feature):
    """Collects the script's calls, and judges them before a vote, when the model's layout is known."""

    in_local_training = False  # An inner step is meant to cover one replica.

    def __init__(self, step: TrainingStep, state: StateRegistry, script: Script, opened: ExitStack) -> None:
        self._step = step
        self._state = state
        self._script = script
        self._warned: set[Call] = set()
        self._averaging: set[Call] = set()
        self._new: dict[Call, _Sighting] = {}
        self._streaks: dict[Call, int] = {}
        """For each call of the last step, the number of steps in a row that have made it."""
        self._judged_step = -1
        self._resting: frozenset[int] = frozenset()
        """The ids of the models that were in evaluation mode at the last vote, such as a frozen teacher."""
        watch(self._note, opened)

    def _evaluated(self) -> frozenset[int]:
        return frozenset(id(model) for model in self._state.models() if not model.training)

    def _note(self, call: Call, group: object, runs: bool, tensor: object) -> None:
        step = self._step
        if group not in (None, dist.group.WORLD) or self._state.in_callback or step.in_background:
            return
        if step.quorums.timer.thread not in (0, threading.get_ident()):  # It may belong to another manager.
            return
        if step.committing and is_in_optimizer():
            self._judge_update(call, has_run=runs)
            return
        passes = step.passes
        if passes.num_ended and (call in self._averaging or self._holds_gradients(tensor)):
            self._averaging.add(call)
            return  # A script may average them over its group's ranks by hand, which does no harm.
        if step.started and passes.num_forwards + passes.num_begun:
            moment = _Moment.IN_PASSES
        elif step.started or self._script.is_running or step.rank.version.step > 0:
            moment = _Moment.BETWEEN_PASSES
        elif runs and not call.name.endswith("barrier"):  # A group's setup may wait for its first rank.
            moment = _Moment.OUTSIDE_LOOP
        else:
            return
        self._new[call] = _Sighting(
            moment, group is not None, runs, torch.is_grad_enabled(), self._evaluated()
        )

    def _holds_gradients(self, tensor: object) -> bool:
        """Return whether a tensor is a gradient, or a concatenation of successive ones."""
        if type(tensor) is not torch.Tensor or not tensor.is_floating_point():
            return False
        gradients = [one.grad for one in self._state.declared_parameters() if type(one.grad) is torch.Tensor]
        if any(one.data_ptr() == tensor.data_ptr() for one in gradients):
            return True
        ends = {*accumulate((one.numel() for one in gradients), initial=0)}
        return tensor.dim() == 1 and len(tensor) > _FEW and any(end + len(tensor) in ends for end in ends)

    @property
    def _applies(self) -> bool:
        """A program for torchft knows that `torch.distributed` covers one replica."""
        return self._step.refusals.has_several_replicas and not self._step.refusals.follows_torchft

    @property
    def _is_sharded(self) -> bool:
        return self._step.quorums.settings.group_world_size > 1 and not self._state.has_copies

    def _judge_update(self, call: Call, *, has_run: bool) -> None:
        """Raise at once, because the step has passed its vote. All replicas run the same optimizer."""
        is_harmless = self._is_sharded or call.name.endswith("barrier")
        if self._applies and not is_harmless and (has_run or is_certain(call)):
            reason = _ONE_REPLICA % (*call, _WHOLE_UPDATE)
            self._step.refusals.add(reason)  # The script may catch the error.
            raise ConfigError(reason)

    def on_vote(self) -> None:
        """Judge the calls since the last vote."""
        self._resting = self._evaluated()
        if self._new:
            self._judge(self._take_suspects())
        self._step.passes.forget_evaluation()

    def _judge(self, calls: dict[Call, _Sighting]) -> None:
        step = self._step.current_step
        before = self._streaks if step == self._judged_step + 1 else {}
        self._judged_step = step
        self._streaks = {call: before.get(call, 0) + 1 for call in calls}
        for call, seen in calls.items():
            is_training = (
                seen.moment is _Moment.IN_PASSES
                or self._streaks[call] >= _RECURRING
                or (seen.moment is _Moment.BETWEEN_PASSES and not (step or self._may_evaluate(seen)))
            )
            if is_training and not call.name.endswith("barrier") and (seen.has_run or is_certain(call)):
                self._step.refusals.add(_ONE_REPLICA % (*call, REPLACEMENTS[call.name]))
            else:
                self._warn(call, seen)

    def _may_evaluate(self, seen: _Sighting) -> bool:
        return not seen.has_gradients or self._step.passes.has_evaluated

    def _take_suspects(self) -> dict[Call, _Sighting]:
        """Return the new calls that nothing shows to be right."""
        calls = self._new
        self._new = {}
        if not (calls and self._applies):
            return {}
        if self._is_sharded and not any(isinstance(p, DTensor) for p in self._state.declared_parameters()):
            return {}  # The script divides its model by hand, or averages within its group itself.
        return {call: seen for call, seen in calls.items() if not self._is_right(call, seen)}

    def _is_right(self, call: Call, seen: _Sighting) -> bool:
        passes = self._step.passes
        # A script may evaluate only one of its models, such as a moving average, and leave the others alone.
        is_evaluation = bool(seen.evaluated - self._resting) or (
            passes.has_left_training_mode and seen.moment is not _Moment.IN_PASSES
        )
        # A script that only asks for its rank may name ftkit's own `all_gather`, or a framework's.
        is_ported = not seen.has_run and "gather" in call.name and passes.gathered[0] > 0
        is_within_model = seen.has_group or call.name.startswith("all_to_all")  # Experts exchange their rows.
        return is_evaluation or is_ported or (self._is_sharded and is_within_model)

    def _warn(self, call: Call, seen: _Sighting) -> None:
        is_doubtful = seen.moment is not _Moment.IN_PASSES and (self._may_evaluate(seen) or seen.evaluated)
        if not (is_doubtful or call in self._warned):
            self._warned.add(call)
            logger.warning(_ONE_REPLICA, *call, REPLACEMENTS[call.name])

    def before_exit(self, *, ended: bool) -> None:
        """Warn of the calls that have followed the last step."""
        for call, seen in self._take_suspects().items():
            if seen.has_run and not call.name.endswith("barrier"):
                self._warn(call, seen)
