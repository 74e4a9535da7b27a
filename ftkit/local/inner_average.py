"""Average the gradients of each inner step over the ranks of a group that hold copies of the model.

The all-reduce runs at the very end of a backward pass. torch's own DDP has finished by then, if the script
uses it within the group.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch

from ftkit.algorithms.gradients import make_buckets
from ftkit.algorithms.torch_inside import at_end_of_backward, hook_gradients
from ftkit.runtime.drivers.peers import Peers
from ftkit.runtime.state.torch_inside import backward_id


class InnerAverage:
    """The hooks that keep a group's copies of the model equal between two rounds."""

    def __init__(
        self, peers: Peers, parameters: Sequence[torch.Tensor], optimizers: Sequence[torch.optim.Optimizer]
    ) -> None:
        self._peers, self._parameters = peers, parameters
        self._backward: int | None = None
        self.hooks = hook_gradients(parameters, self._arrived)
        self.hooks += [optimizer.register_step_pre_hook(self._before_step) for optimizer in optimizers]

    def _before_step(self, *_: object) -> None:
        """Average now if the script assigns its gradients, for example from `torch.autograd.grad`."""
        if self._backward is None and any(parameter.grad is not None for parameter in self._parameters):
            self._average()

    def _arrived(self, _: torch.Tensor) -> None:
        if self._backward != backward_id():
            self._backward = backward_id()
            at_end_of_backward(partial(at_end_of_backward, self._average))

    def _average(self) -> None:
        buckets = make_buckets([parameter for parameter in self._parameters if parameter.requires_grad])
        self._peers.sum_in_group([bucket.fill(self._peers.num_ranks) for bucket in buckets])
        for bucket in buckets:
            bucket.hand_out()
