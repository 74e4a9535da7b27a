"""What is known of the backward passes of the running step, from the wrappers of the models.

A script may catch an exception wherever it was raised, and go on with its next batch. Only the passes that
have ended tell whether the gradient of a batch is there.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from typing import Protocol

import torch

from ftkit.runtime.turns import Turns
from ftkit.runtime.updates import Updates


class Replica(Protocol):
    """What averages the gradients of some parameters during the backward pass."""

    parameters: Set[torch.Tensor]
    num_shards: int
    """Over how many ranks of its group FSDP divides it; each of them computes with samples of its own."""
    pipeline: torch.distributed.ProcessGroup | None
    """The ranks over which its stages lie, once a schedule has run them."""
    came: int | None
    """The number of the last backward pass that has come through what is wrapped."""

    def average_what_is_owed(self) -> None:
        """Average what was only accumulated in this step."""

    def state_dict(self) -> object:
        """Return what the replicas have agreed on about the model, for a replica that joins."""

    def remove(self) -> None:
        """Do so no longer."""


class Passes:
    """The record of the running step's forward and backward passes.

    Wrappers, optimizers and loaders report events through the methods. They may read the attributes, but only
    this class assigns them.
    """

    def __init__(self) -> None:
        """Nobody tells anything yet."""
        self.step = 0
        """Numbers the steps that were begun here, so that what is noted of one is not taken for the next."""
        self.watched = False
        """Whether a model is wrapped, and so tells of its passes."""
        self.shares_scale = False
        """Whether ftkit's GradScaler keeps the loss scale equal on all replicas, or the user knows of it."""
        self._ends: list[Callable[[], None]] = []
        """What wrappers and optimizers do when no pass follows in a step; it may be called again."""
        self._drops: list[Callable[[], None]] = []
        """What loaders do when the script drops gradients that it has computed in the running step."""
        self.replicas: list[Replica] = []
        self._received: tuple[int, Sequence[object]] = (0, ())
        """The value of `step` at the last heal, and the `state_dict` of each of the source's wrappers."""
        self.turns = Turns()
        self.updates = Updates(self)
        self.begin()

    def begin(self) -> None:
        """A step begins."""
        self.step += 1
        self.num_forwards = 0
        """How many forward passes of training have begun; 0 where the script calls parts of the model."""
        self.num_ended = 0
        """How many forward passes have been followed by a whole backward pass."""
        self.num_begun = 0
        """How many have been followed by one at all."""
        self.by_hand = False
        """Whether the script itself accumulates: the pass that was begun last is within `no_sync()`."""
        self.more_follow = False
        """Whether the batch at hand is not the last of its step: its gradient is not averaged yet."""
        self.stands_in = False
        """Whether the batch at hand has no sample that counts: there were fewer than ranks."""
        self.gathered = (0, 0)
        """How many rows the last `all_gather` of the step has brought, and where the own ones begin."""
        self.dropped = False
        """Whether the script has dropped gradients that it had computed in this step."""
        self.by_script = 0.0
        """How many numbers the script averages by itself; infinite if it sees to the gradients."""
        self.taken = 0
        """Stands for the places to which the step brings the data; equal on all members."""
        self.computes = True
        """Whether there are gradients: a step may be made for its vote alone."""

    def add_replica(self, replica: Replica, end: Callable[[], None]) -> None:
        """Register a wrapped model and its `on_end` callback, replacing wrappers of the same parameters."""
        for other in [*self.replicas]:
            if other.parameters <= replica.parameters:  # a script may wrap its model again
                other.remove()
                self.replicas.remove(other)
        self.replicas.append(replica)
        self.on_end(end)

    def receive(self, states: Sequence[object]) -> None:
        """Keep the states of a peer's wrappers, also for models that are wrapped only after the heal."""
        self._received = self.step, states

    def received_for(self, replica: Replica) -> object:
        """Return the state of the peer's counterpart of a wrapper; None unless this rank has just healed."""
        step, states = self._received
        index = self.replicas.index(replica)
        return states[index] if index < len(states) and self.step <= step + 1 else None

    def on_end(self, fn: Callable[[], None]) -> None:
        """Call `fn` when no further backward pass follows in a step, possibly more than once."""
        self._ends.append(fn)

    def on_drop(self, fn: Callable[[], None]) -> None:
        """Call `fn` when the script discards gradients that it has computed in the running step."""
        self._drops.append(fn)

    def watch(self) -> None:
        """Record that a wrapped model reports its passes."""
        self.watched = True

    def share_scale(self) -> None:
        """Record that the loss scale is equal on all replicas, or that the user has been warned."""
        self.shares_scale = True

    def begin_batch(self, *, is_last: bool, stands_in: bool) -> None:
        """Record that a loader hands out a batch; a batch that `stands_in` has no sample that counts."""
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
        """Add a number that stands for a data position; the vote compares the sum across members."""
        self.taken += position

    def note_gathered(self, num_rows: int, own_start: int) -> None:
        """Record the size of an `all_gather` result and the offset of this replica's rows in it."""
        self.gathered = num_rows, own_start

    def note_averaged(self, num_elements: float) -> None:
        """Record that the script has averaged so many tensor elements itself."""
        self.by_script += num_elements

    def reset_averaged(self, num_elements: float = 0.0) -> None:
        """Set that count back after ftkit has averaged tensors that are not the script's."""
        self.by_script = num_elements

    def is_of_another(self, number: int, parameter: torch.Tensor, replica: Replica) -> bool:
        """Say whether a backward pass comes through another wrapped model that shares the parameter."""
        return replica.came != number and any(
            other.came == number and parameter in other.parameters for other in self.replicas
        )

    def drop(self) -> None:
        """The script drops its gradients."""
        if self.num_ended and not self.dropped:
            self.dropped = True
            for drop in self._drops:
                drop()

    def end(self) -> None:
        """No backward pass follows in this step: average what has not been."""
        for end in self._ends:
            end()
