"""Let all optimizers that get gradients from the same backward pass share one training step.

In the first `optimizer.step()` call, the replicas vote on whether to commit the step. The other optimizers
reuse that decision until new gradients begin the next training step. Each optimizer applies its own update
when the script calls it. Peers receive state only at the beginning of a step, so they never see a partial
update.
"""

from __future__ import annotations

import weakref
from typing import Protocol

import torch

from ftkit.core.turns import Turns
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.torch_inside import uncompiled


class Wrapper(Protocol):
    """The part of `ftkit.Optimizer` that this module uses."""

    optimizer: torch.optim.Optimizer
    updates_before_vote: bool

    def has_new_gradients(self) -> bool:
        """Return whether this optimizer has a gradient that still needs averaging.

        Only parameters outside the wrapped models are considered.
        """

    def average_what_is_left(self) -> None:
        """Average the gradients of the parameters that belong to no model wrapper, such as ftkit's DDP."""

    def mark_averaged(self) -> None:
        """Record that the current gradients are averages."""


class Voter(Protocol):
    """The part of `ftkit.Manager` that this module uses."""

    def should_commit(self) -> bool:
        """Return whether all replicas agree to commit the current step."""

    def finish_step(self, error: BaseException | None = None) -> None:
        """Record that the optimizer update was applied, or that it failed with `error`."""


class Draws:
    """Gives an update the same random numbers on all replicas. `UpdateDraws` overrides these methods."""

    def compare(self) -> None:
        """Compare the generators before an update that precedes the vote."""

    def begin(self) -> None:
        """Act before an update."""

    def end(self) -> None:
        """Act after an update, even if it has failed."""


class StepRecord(Protocol):
    """The part of `Passes` that this module uses."""

    step: int
    turns: Turns

    def end(self) -> None:
        """Average any gradients that are not averaged yet, and begin a training step for them if needed."""


class Updates:
    """Lets several optimizers share one training step.

    The first `optimizer.step()` makes the replicas vote on committing the step. Other optimizers with
    gradients from the same backward pass reuse the result. This class stores the result, and tracks which
    optimizers have used it.
    """

    def __init__(self, passes: StepRecord) -> None:
        self._passes = passes
        self._wrappers: list[weakref.ref[Wrapper]] = []
        self._shares: weakref.WeakKeyDictionary[Wrapper, bool] = weakref.WeakKeyDictionary()
        """For each optimizer, whether it has ever shared a training step that another optimizer committed.

        An optimizer has no entry until its behavior has been observed.
        """
        self._is_open = False
        self.is_voting = False
        """Whether an `optimizer.step()` call is running the vote, including the features' parts of it."""
        self.last_voted_in: int | None = None
        """The value of `Passes.step` when the replicas last decided whether to commit a step."""
        self.committed = False
        """Whether the replicas have agreed to commit the last step."""
        self._stepped: list[torch.optim.Optimizer] = []
        self._expected: list[Wrapper] = []
        """The optimizers that are still expected to apply an update in the last training step."""
        self.draws = Draws()

    def draw_with(self, draws: Draws) -> None:
        """Let `draws` surround each update."""
        self.draws = draws

    def add(self, wrapper: Wrapper) -> None:
        """Register an optimizer. Only a weak reference is kept."""
        self._wrappers = [*map(weakref.ref, self.wrappers), weakref.ref(wrapper)]
        self._passes.turns.optimizers.add(wrapper)

    @property
    def wrappers(self) -> list[Wrapper]:
        """The registered optimizers, in the order of their creation."""
        return [wrapper for reference in self._wrappers if (wrapper := reference()) is not None]

    @property
    def is_between_steps(self) -> bool:
        """Whether an `optimizer.step()` call has ended the last training step, and no new one has begun."""
        return self._is_open and self.last_voted_in == self._passes.step

    @property
    def is_incomplete(self) -> bool:
        """Whether a training step is half applied: one optimizer has stepped, and another is expected to."""
        return bool(self._expected) and self.is_between_steps

    def mark_averaged(self) -> None:
        """Mark the current gradients of all optimizers as averaged.

        ftkit calls this after it has changed averaged gradients in the same way on all replicas. They need no
        second all-reduce.
        """
        for wrapper in self.wrappers:
            wrapper.mark_averaged()

    def has_stepped(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether `optimizer.step()` was already called for the last training step."""
        return optimizer in self._stepped

    @uncompiled  # A script may compile its whole step.
    def vote(self, optimizer: torch.optim.Optimizer, voter: Voter) -> bool:
        """Return whether `optimizer` may update its parameters.

        The replicas vote on committing the step. If another optimizer has already run that vote for the same
        backward pass, its result is reused. If the result is True, `finish` must follow the update.
        """
        self.draws.end()
        if committed := self._decide(optimizer, voter):
            self.draws.begin()
        return committed

    def _decide(self, optimizer: torch.optim.Optimizer, voter: Voter) -> bool:
        if len(self._wrappers) == 1:  # Most scripts have one optimizer, which needs no bookkeeping.
            self._is_open = False
            self._passes.turns.take(optimizer)
            self._run_vote(voter)
            self._stepped = [optimizer]
            return self.committed
        turns = self._passes.turns
        wrapper = next((w for w in self.wrappers if w.optimizer is optimizer), None)
        may_share = self.is_between_steps and optimizer not in self._stepped
        if may_share and self.committed:
            self._passes.end()
        if may_share and self.is_between_steps:
            if wrapper is not None and (self.committed or self._shares.get(wrapper, True)):
                self._shares[wrapper] = True
                turns.merge(wrapper)
            else:  # This optimizer normally has a step of its own, which is lost along with the last one.
                turns.take(optimizer)
        else:
            self.close()
            if wrapper is not None:
                self._shares.setdefault(wrapper, False)
                turns.optimizers.add(wrapper)
            turns.take(optimizer)
            self._run_vote(voter)
        self._stepped.append(optimizer)
        self._expected = [w for w in self.wrappers if w.optimizer not in self._stepped and self._is_fed(w)]
        return self.committed

    def _run_vote(self, voter: Voter) -> None:
        self.is_voting = True
        try:
            self.committed = voter.should_commit()
            self._is_open, self.last_voted_in = True, self._passes.step
        finally:
            self.is_voting = False

    @uncompiled
    def finish(
        self, optimizer: torch.optim.Optimizer, voter: Voter, error: BaseException | None = None
    ) -> None:
        """Record that `optimizer` has applied its update.

        Finish the training step unless another optimizer is expected to step. If the expected optimizer never
        steps, the training step is finished when the next training step begins.
        """
        self.draws.end()
        for reference in self._wrappers:
            if (wrapper := reference()) is not None and wrapper.optimizer is optimizer:
                wrapper.mark_averaged()  # An update may overwrite the gradients.
        if error is not None or not self._expected:
            voter.finish_step(error)

    def _is_fed(self, wrapper: Wrapper) -> bool:
        """Return whether an optimizer is expected to share the training step that another one has ended.

        That is the case if the optimizer has gradients and is not known to run training steps of its own.
        """
        shares = self._shares.get(wrapper)
        if shares is False or (shares and not self.committed):  # A lost step may have left no gradients.
            return shares
        return any(parameter.grad is not None for parameter in parameters_of(wrapper.optimizer))

    def close(self) -> None:
        """Stop reusing the result of the last commit vote. The next `optimizer.step()` runs a new vote."""
        for wrapper in self._expected:
            self._shares.setdefault(wrapper, False)
        self._is_open = False
        self._stepped = []
        self._expected = []
