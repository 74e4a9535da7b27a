"""Record the forward and backward passes of the current step, as the model wrappers report them.

A script may catch an exception at any point and continue with its next batch. The gradient of a batch exists
only if its backward pass has completed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from typing import Protocol

import torch

from ftkit.runtime.turns import Turns
from ftkit.runtime.updates import Updates


class Replica(Protocol):
    """A wrapper that averages the gradients of some parameters during the backward pass."""

    parameters: Set[torch.Tensor]
    num_shards: int
    """The number of ranks over which FSDP shards the model; each rank processes its own samples."""
    pipeline: torch.distributed.ProcessGroup | None
    """The process group of the pipeline stages. It is None until a pipeline schedule has run."""
    came: int | None
    """The id of the last backward pass that went through the wrapped model."""

    def average_what_is_owed(self) -> None:
        """Average the gradients that were accumulated in this step without being averaged."""

    def state_dict(self) -> object:
        """Return the wrapper's metadata that all replicas must share, to be sent to a joining replica."""

    def remove(self) -> None:
        """Remove the hooks and stop averaging."""


class Passes:
    """The record of the current step's forward and backward passes.

    Model wrappers, optimizers and data loaders report events by calling the methods. They may read the
    attributes, but only this class assigns them.
    """

    def __init__(self) -> None:
        """Create a record without any wrappers."""
        self.step = 0
        """The number of steps that this rank has begun. It identifies the step that this record describes."""
        self.watched = False
        """Whether a wrapped model reports its passes."""
        self.shares_scale = False
        """Whether to skip the warning that the replicas' loss scales may differ.

        This is True if ftkit's GradScaler keeps the scales equal, or if the warning was already logged.
        """
        self._ends: list[Callable[[], None]] = []
        """The callbacks that run after the last backward pass of a step; they may run repeatedly."""
        self._drops: list[Callable[[], None]] = []
        """The callbacks that run when the script discards gradients of the current step."""
        self.replicas: list[Replica] = []
        self._received: tuple[int, Sequence[object]] = (0, ())
        """A pair: the value of `step` when a peer's state last arrived, and the wrapper states in it."""
        self.turns = Turns()
        self.updates = Updates(self)
        self.begin()

    def begin(self) -> None:
        """Reset the record for a new step."""
        self.step += 1
        self.num_forwards = 0
        """The number of training forward passes; it stays 0 if the script calls only submodules."""
        self.num_ended = 0
        """The number of forward passes whose backward pass has completed."""
        self.num_begun = 0
        """The number of forward passes whose backward pass has begun."""
        self.by_hand = False
        """Whether the latest pass ran inside `no_sync()`, with which the script accumulates gradients."""
        self.more_follow = False
        """Whether more batches follow in this step, so that the gradients are not averaged yet."""
        self.stands_in = False
        """Whether the current batch is only padding, because there were fewer samples than ranks."""
        self.gathered = (0, 0)
        """The number of rows in the last `all_gather` result, and the offset of this replica's rows."""
        self.dropped = False
        """Whether the script has dropped gradients that it had computed in this step."""
        self.by_script = 0.0
        """The number of tensor elements that the script itself has averaged over the replicas.

        The value is infinite if the script averages all gradients.
        """
        self.taken = 0
        """A hash of the data loaders' positions after this step. All replicas must have the same value."""
        self.computes = True
        """Whether the step computes gradients; some steps consist only of a vote."""

    def add_replica(self, replica: Replica, end: Callable[[], None]) -> None:
        """Register a model wrapper, and pass the callback `end` to `on_end`.

        Remove each earlier wrapper whose parameters all belong to the new wrapper.
        """
        for other in [*self.replicas]:
            if other.parameters <= replica.parameters:  # a script may wrap its model again
                other.remove()
                self.replicas.remove(other)
        self.replicas.append(replica)
        self.on_end(end)

    def receive(self, states: Sequence[object]) -> None:
        """Store the model wrapper states received from a peer, even for models that are wrapped later."""
        self._received = self.step, states

    def received_for(self, replica: Replica) -> object:
        """Return the state that a peer sent for its counterpart of the model wrapper `replica`.

        Return None unless this rank has just received a peer's state.
        """
        step, states = self._received
        index = self.replicas.index(replica)
        return states[index] if index < len(states) and self.step <= step + 1 else None

    def on_end(self, fn: Callable[[], None]) -> None:
        """Register `fn` to run after the last backward pass of each step. `fn` may run repeatedly."""
        self._ends.append(fn)

    def on_drop(self, fn: Callable[[], None]) -> None:
        """Call `fn` when the script discards gradients that it has computed in the current step."""
        self._drops.append(fn)

    def watch(self) -> None:
        """Record that a wrapped model reports its passes."""
        self.watched = True

    def share_scale(self) -> None:
        """Record that the loss scale is equal on all replicas, or that the user has been warned."""
        self.shares_scale = True

    def begin_batch(self, *, is_last: bool, stands_in: bool) -> None:
        """Record that a data loader has yielded a batch.

        `stands_in` marks a filler batch whose samples do not count.
        """
        self.more_follow, self.stands_in = not is_last, stands_in

    def begin_forward(self, *, accumulates: bool) -> None:
        """Record a training forward pass; `accumulates` means that the script has disabled averaging."""
        self.num_forwards += 1
        self.by_hand = accumulates

    def begin_backward(self, *, accumulates: bool) -> None:
        """Record that a backward pass has reached the output of a forward pass."""
        self.num_begun += 1
        self.by_hand = accumulates

    def end_backward(self) -> None:
        """Record that the backward pass of a forward pass is complete."""
        self.num_ended += 1

    def skip_gradients(self) -> None:
        """Record that this step only votes and computes no gradients."""
        self.computes = False

    def add_position(self, position: int) -> None:
        """Add a number that identifies a data loader's position to `taken`.

        The commit vote checks that `taken` is equal on all replicas.
        """
        self.taken += position

    def note_gathered(self, num_rows: int, own_start: int) -> None:
        """Record the size of an `all_gather` result and the offset of this replica's rows in it."""
        self.gathered = num_rows, own_start

    def note_averaged(self, num_elements: float) -> None:
        """Record that the script itself has averaged `num_elements` more tensor elements."""
        self.by_script += num_elements

    def reset_averaged(self, num_elements: float = 0.0) -> None:
        """Set `by_script` back to `num_elements`, so that ftkit's own reductions are not counted."""
        self.by_script = num_elements

    def is_of_another(self, number: int, parameter: torch.Tensor, replica: Replica) -> bool:
        """Return whether a backward pass reaches `parameter` only through another wrapped model.

        `number` is the id of the backward pass. The result is False if the pass also goes through the model
        that `replica` wraps.
        """
        return replica.came != number and any(
            other.came == number and parameter in other.parameters for other in self.replicas
        )

    def drop(self) -> None:
        """Record that the script has discarded its gradients."""
        if self.num_ended and not self.dropped:
            self.dropped = True
            for drop in self._drops:
                drop()

    def end(self) -> None:
        """Average the remaining gradients, because no further backward pass follows in this step."""
        for end in self._ends:
            end()
