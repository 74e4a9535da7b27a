"""Define the manager of the switch, which follows the order of a torchft program's calls."""

from __future__ import annotations

import re
from typing import Any, Protocol

import torch

from ftkit.algorithms.ddp import DistributedDataParallel
from ftkit.errors import AlreadyFinished, ConfigError, FtkitError
from ftkit.manager import passes_of, restricted, state_of, undo_at_shutdown, wrapper_interface
from ftkit.runtime.state.optimizer_state import members_of, prepare_optimizer_state
from ftkit.torchft import replica
from ftkit.torchft.arguments import by_keyword
from ftkit.torchft.order import EarlyForward, Rotation, Votes

_STALE = (
    "a forward pass ran before start_quorum(), in which this replica then received its peers' state. Its "
    "gradients may belong to the old weights, so such a step is not committed"
)
_BETWEEN_VOTES = (
    "the replicas have changed between two votes that follow one start_quorum(), which torchft never does; "
    "the later vote may fail, so that only some of this iteration's updates are applied"
)
_SPARE = (
    "the job has finished while this replica was a spare. Unlike in torchft, a spare does not follow the "
    "steps, so it has no weights and does not run the code after its loop"
)
_NO_SPARE_IN_TORCHFT = (
    f"{_SPARE}. torchft would have let this replica train, so the script may rely on it to save the model; "
    "save on the replica whose manager.participating_rank() is 0"
)


class LocalTraining(Protocol):
    """What the manager needs from DiLoCo or LocalSGD, which run the steps themselves."""

    def meet(self) -> bool:
        """Join the job, and return whether the script may still vote itself."""

    def vote(self) -> None:
        """Run one round."""


class Manager(replica.Manager):
    """A manager that follows torchft's variables, and takes the lighthouse's address for that of an etcd."""

    _is_switched = True

    def __init__(self, *first: Any, **given: Any) -> None:
        super().__init__(*first, **given)
        self._optimizers: list[torch.optim.Optimizer] = []
        self._num_declared = 0
        self._votes = Votes()
        self._rotation = Rotation()
        self._local: LocalTraining | None = None
        self._is_forward_early = self._has_stale_pass = False
        self._heals_later = by_keyword(first, given).get("use_async_quorum", True)
        """Whether torchft would load a peer's state only in the vote. Otherwise it does so as ftkit does."""
        self._early_forward = EarlyForward(self._before_forward)
        self._early_forward.watch()
        undo_at_shutdown(self, self._early_forward.stop)
        self.on_heal(self._check_order)

    def follow(self, local: LocalTraining) -> None:
        """Pass the script's own votes before its first inner step on to DiLoCo or LocalSGD."""
        self._local = local

    def note_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Record an optimizer that the program has wrapped."""
        self._optimizers.append(optimizer)

    def declare_optimizers(self) -> None:
        """Let the replicas compare all wrapped optimizers, also those that a joiner has not used yet."""
        state = state_of(self)
        if not state.beside_training:
            for optimizer in self._optimizers[self._num_declared :]:
                for member in members_of(optimizer):
                    state.declare_optimizer(member, prepare_optimizer_state)
            self._num_declared = len(self._optimizers)

    def note_turn(self, optimizer: torch.optim.Optimizer) -> None:
        """Admit no replica in the coming vote, unless it is that of the iteration's last optimizer."""
        if not self._rotation.is_last(optimizer, len(self._optimizers)):
            self._refuse_joins()

    def _refuse_joins(self) -> None:
        with restricted(self, None, admits=False):
            pass

    def _before_forward(self, module: torch.nn.Module) -> None:
        """Begin the step before a forward pass that precedes `zero_grad()`, as the DDP wrapper does.

        Without a wrapped optimizer, the script may still be in its setup, or have options for `start_quorum`.
        """
        steps = wrapper_interface(self)
        if isinstance(module, DistributedDataParallel) and self.settings.max_replicas and not steps.joined:
            self.start_step()  # The wrapper would let a spare exit without `_check_spare`.
        elif steps.in_step or passes_of(self).replicas or state_of(self).beside_training:
            self._early_forward.stop()
        elif not self._optimizers:
            self._is_forward_early |= any(one.requires_grad for one in module.parameters())
        elif not steps.in_state_callback() and self._has_state() and _trains(self._optimizers, module):
            self._is_forward_early = True
            self.start_step()

    def _check_order(self) -> None:
        if self._is_forward_early and self._heals_later and not self._optimizers:
            self._has_stale_pass = True
            self._warn(_STALE)

    def start_step(self) -> int:
        """Begin a training step, unless one is running."""
        self._early_forward.stop()
        try:
            return super().start_step()
        except AlreadyFinished:
            self._check_spare()
            raise

    def start_quorum(self, *first: Any, **given: Any) -> int:
        """Begin an iteration, in which replicas may join; see `ftkit.torchft.Manager.start_quorum`."""
        if self._local is not None and self._local.meet():
            return self.current_step()
        self._votes.restart()
        return super().start_quorum(*first, **given)

    def should_commit(self, timeout: object = None) -> bool:
        """Vote on the step. As in torchft, no replica joins before the iteration's last vote."""
        if self._local is not None and self._local.meet():
            self._local.vote()
            return True
        if self._has_stale_pass:
            self._has_stale_pass = False
            self.report_error(FtkitError(_STALE))
        before = self.members() if self._votes.num_cast and self.quorum_id else None
        if not self._votes.cast(len(self._optimizers)):
            self._refuse_joins()
        is_committed = super().should_commit(timeout)
        if before is not None and not set(self.members()).issubset(before):
            self._warn(_BETWEEN_VOTES)
        if self._is_forward_early:  # A script with the other order needs the hook no more.
            self._early_forward.watch()
        return is_committed

    def _check_spare(self) -> None:
        """Explain the exit of a spare. torchft's spares are the replicas whose names come last."""
        if self.settings.max_replicas and not self._votes.has_voted:
            number = re.search(r"\d+$", self.replica_id)
            if number and int(number[0]) < self.settings.max_replicas:
                raise ConfigError(_NO_SPARE_IN_TORCHFT) from None
            self._warn(_SPARE)

    def num_participants(self) -> int:
        """Return how many replicas contribute to the current step, or 0 before the first one."""
        return super().num_participants() if self.quorum_id else 0

    def participating_rank(self) -> int | None:  # type: ignore[override]
        """Return this replica's rank in the current step, or None before the first one."""
        return super().participating_rank() if self.quorum_id else None


def _trains(optimizers: list[torch.optim.Optimizer], module: torch.nn.Module) -> bool:
    groups = [group for one in optimizers for member in members_of(one) for group in member.param_groups]
    return not {parameter for group in groups for parameter in group["params"]}.isdisjoint(
        module.parameters()
    )
