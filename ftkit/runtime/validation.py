"""Save a checkpoint in the middle of a long validation, after this replica has been asked to leave.

A replica normally saves when it leaves, at the next step. A validation may last longer than the time between
SIGTERM and SIGKILL, so the replica saves before its next validation batch and then continues.

The script's callbacks must run on the training thread. The adapters therefore report their validation
batches, and forward hooks find those of other loops. The hooks exist only while the replica wants to leave.
"""

from __future__ import annotations

import logging
import math
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.utils.hooks import RemovableHandle

from ftkit.config import Settings
from ftkit.core.model import BROKEN
from ftkit.core.role import Role
from ftkit.errors import GroupError
from ftkit.groups.link import StoreLink
from ftkit.runtime.checkpoints.checkpointer import Checkpointer
from ftkit.runtime.checkpoints.contents import Reason
from ftkit.runtime.checks.batch_check import UncopiedHook
from ftkit.runtime.feature import Feature
from ftkit.runtime.features.random_streams import RandomStreams
from ftkit.runtime.features.trained_weights import TrainedWeights
from ftkit.runtime.interfaces.adapters import AdapterInterface
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

PAUSE_S = 0.5
"""For how many seconds a leaving replica must have been between two steps before it saves."""
MEET_S = 1.0
MEETINGS = 8
"""For how many seconds a rank waits for the other ranks of its group, and before how many batches."""

_NOT_REPEATED = (
    "cannot save during the validation, because a resume would skip the code between it and the next step. "
    "The checkpoint is written when that step begins. To avoid the wait, validate after the data loop in "
    "manager.epochs"
)


class ValidationSave(Feature):
    """Writes a checkpoint during a validation that keeps this replica from leaving."""

    in_local_training = False

    def __init__(
        self,
        adapters: AdapterInterface,
        step: TrainingStep,
        state: StateRegistry,
        checkpoints: Checkpointer,
        streams: RandomStreams,
        weights: TrainedWeights,
        store: Callable[[], str],
    ) -> None:
        """`store` returns the address of the rendezvous store of this replica group."""
        self._adapters = adapters
        self._step = step
        self._state = state
        self._checkpoints = checkpoints
        self._streams = streams
        self._store = store
        self._num_ranks = step.quorums.settings.group_world_size
        self._since = math.inf
        """The time at which this replica was first seen between two steps although it wants to leave."""
        self._tried = BROKEN
        self._meetings = 0
        self._hooks: list[RemovableHandle] = []
        self._weights = weights

    def on_heal(self) -> None:
        """Stop waiting for a validation batch."""
        self.stop()

    def on_commit(self) -> None:
        """Stop waiting for a validation batch."""
        self.stop()

    @property
    def _is_idle(self) -> bool:
        """Whether all updates are applied and no gradients are being computed.

        A step may have begun, because a script may call `zero_grad()` before it validates.
        """
        passes = self._step.passes
        computes = self._step.started and passes.num_forwards + passes.num_begun > 0
        is_busy = computes or self._step.committing or self._state.in_callback
        return self._step.rank.loop.is_at_top and not is_busy

    def on_tick(self) -> None:
        """Notice a long pause of a leaving replica, and hook the models."""
        watched = self._weights.watched
        if not (self._step.rank.leaving and watched and self._is_idle) or self._adapters.closed:
            self._since = math.inf
            return
        self._since = min(self._since, time.monotonic())
        if self._is_due and not (self._hooks or self._adapters.reports_validation):
            is_sharded = self._num_ranks > 1 or any(isinstance(one, DTensor) for one in watched)
            for model in self._state.models():
                with suppress(RuntimeError):  # TorchScript modules do not accept hooks.
                    for module in [model] if is_sharded else [*model.modules()]:
                        hook = UncopiedHook(partial(self._before_forward, is_sharded, module))
                        self._hooks.append(module.register_forward_pre_hook(hook, prepend=True))

    @property
    def _is_due(self) -> bool:
        return time.monotonic() > self._since + PAUSE_S and self._tried != self._step.rank.held

    def stop(self) -> None:
        """Remove the hooks."""
        self._since = math.inf
        self._meetings = 0
        while self._hooks:
            self._hooks.pop().remove()

    def _before_forward(self, is_sharded: bool, module: nn.Module, _: object) -> None:
        """Save before a validation batch, unless a sharded model's forward pass is running.

        FSDP2 must not free its weights during that pass, and one model may call another. Only the stack shows
        the outer pass, because it may have begun before the hooks existed.
        """
        if torch.compiler.is_compiling() or not self._is_due or (module.training and torch.is_grad_enabled()):
            return
        frames = (frame for frame, _ in traceback.walk_stack(None) if frame.f_code.co_name == "forward")
        callers = {id(frame.f_locals.get("self")) for frame in frames if is_sharded}
        if not any(id(part) in callers for model in self._state.models() for part in model.modules()):
            self._before_batch()

    def on_validation(self, *, is_batch: bool) -> None:
        """Before a validation, remember the state and whether it holds the trained weights."""
        if is_batch:
            self._before_batch()
        elif self._weights.watched and self._is_idle and self._step.rank.role is Role.MEMBER:
            rewind = self._state.rewind
            is_trained = not self._weights.are_replaced()
            self._streams.begin_tail()
            rewind.mark(lambda: rewind.is_interrupted and is_trained)

    def _before_batch(self) -> None:
        """Save if the replica has been kept from leaving. Call this outside of any forward pass."""
        quorums = self._step.quorums
        is_trainer = quorums.timer.thread == threading.get_ident()
        # The lock keeps the salvager from using the group's connection, and from changing the quorum.
        if not (self._is_due and self._is_idle and is_trainer and quorums.driving.acquire(blocking=False)):
            return
        try:
            self._meetings += 1
            if self._meet():
                self._tried = self._step.rank.held
                with torch.inference_mode(False), suppress(GroupError):  # The next step notices a lost rank.
                    self._save()
            elif self._meetings >= MEETINGS:
                self._tried = self._step.rank.held
                logger.warning("cannot save during the validation, because not all ranks take part in it")
        finally:
            quorums.driving.release()

    def _save(self) -> None:
        rewind = self._state.rewind
        rewind.is_interrupted = True
        if not (self._adapters.reports_validation or rewind.is_repeated()):
            rewind.is_interrupted = False
            logger.warning(_NOT_REPEATED)
            return
        is_lost = bool(rewind.lost()) if rewind.is_repeated() else self._weights.are_replaced()
        if self._step.quorums.connections.agree([is_lost])[0]:
            rewind.is_interrupted = False
            logger.warning(
                "cannot save during the validation, because the weights have changed since the last step, "
                "for example to a moving average. The checkpoint is written when the next step begins. If "
                "the change belongs to the step, make it in a hook of optimizer.register_step_post_hook"
            )
        else:
            self._checkpoints.save(Reason.VALIDATION)

    def _meet(self) -> bool:
        """Return whether all ranks of the group have stopped before a batch. All get the same result (H5).

        The ranks may notice the signal at different batches, and some may not validate at all. They therefore
        meet at the store, where a rank can give up without disturbing the order of the group's votes.
        """
        settings = self._step.quorums.settings
        if self._num_ranks == 1:
            return True
        if (gpu := self._state.gpu()) is not None:  # This rank may be a batch ahead of its GPU.
            torch.cuda.current_stream(gpu).synchronize()
        name = f"validation/{self._step.rank.held}"
        return all_ranks_meet(self._store(), name, settings, wait_s=MEET_S)


def all_ranks_meet(store: str, name: str, settings: Settings, *, wait_s: float) -> bool:
    """Return whether all ranks of the group come to `name` within `wait_s`. All get the same result."""
    with closing(StoreLink(store)) as link, suppress(GroupError):
        link.join(name, settings.group_rank, settings.group_world_size, time.monotonic() + settings.timeout)
        if link.wait_all(time.monotonic() + wait_s):
            link.set(str(settings.group_rank), b"")  # Another rank may just have given up.
            for rank in range(settings.group_world_size):
                link.get(str(rank))
            link.finish()
            return True
    return False
