"""What is known of the backward passes of the running step, from the wrappers of the models.

A script may catch an exception wherever it was raised, and go on with its next batch. Only the passes that
have ended tell whether the gradient of a batch is there.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from typing import Protocol

import torch

from ftkit.runtime.turns import Turns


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

    def remove(self) -> None:
        """Do so no longer."""


class Passes:
    """Written by the models' wrappers and by who hands out batches; each step begins with a new account."""

    def __init__(self) -> None:
        """Nobody tells anything yet."""
        self.step = 0
        """Numbers the steps that were begun here, so that what is noted of one is not taken for the next."""
        self.watched = False
        """Whether a model is wrapped, and so tells of its passes."""
        self.shares_scale = False
        """Whether ftkit's GradScaler keeps the loss scale equal on all replicas, or the user knows of it."""
        self.ends: list[Callable[[], None]] = []
        """What wrappers and optimizers do when no pass follows in a step; it may be called again."""
        self.drops: list[Callable[[], None]] = []
        """What loaders do when the script drops gradients that it has computed in the running step."""
        self.replicas: list[Replica] = []
        self.turns = Turns()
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

    def is_of_another(self, number: int, parameter: torch.Tensor, replica: Replica) -> bool:
        """Say whether a backward pass comes through another wrapped model that shares the parameter."""
        return replica.came != number and any(
            other.came == number and parameter in other.parameters for other in self.replicas
        )

    def drop(self) -> None:
        """The script drops its gradients."""
        if self.num_ended and not self.dropped:
            self.dropped = True
            for drop in self.drops:
                drop()

    def end(self) -> None:
        """No backward pass follows in this step: average what has not been."""
        for end in self.ends:
            end()
