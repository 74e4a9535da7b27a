"""Average the gradients of each inner step over the ranks of a group that hold copies of the model.

The all-reduce runs at the very end of a backward pass. torch's own DDP has finished by then, if the script
uses it within the group. Before each update, the ranks compare a hash of their gradients, and average again
if the script has assigned or changed gradients, for example with the results of `torch.autograd.grad`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch

from ftkit.algorithms.gradients import make_buckets
from ftkit.algorithms.torch_inside import at_end_of_backward, hook_gradients
from ftkit.core.drift import digest_of
from ftkit.errors import FtkitError
from ftkit.runtime.drivers.peers import Peers
from ftkit.runtime.state.digest import checksums
from ftkit.runtime.state.torch_inside import backward_id


class InnerAverage:
    """The hooks that keep a group's copies of the model equal between two rounds."""

    def __init__(
        self, peers: Peers, parameters: Sequence[torch.Tensor], optimizers: Sequence[torch.optim.Optimizer]
    ) -> None:
        self._peers = peers
        self._parameters = parameters
        self._backward: int | None = None
        self.hooks = hook_gradients(parameters, self._arrived)
        self.hooks += [optimizer.register_step_pre_hook(self._before_step) for optimizer in optimizers]

    def _before_step(self, *_: object) -> None:
        """Average the gradients unless they are equal on all ranks. Clipping keeps them equal."""
        grads = [parameter.grad for parameter in self._parameters if parameter.grad is not None]
        own = digest_of(checksums(grads)) % (1 << 40)  # The sum over the ranks must not overflow.
        if self._meet(own, is_update=True) != own * self._peers.num_ranks:
            self._average()

    def _after_backward(self) -> None:
        self._meet(0, is_update=False)
        self._average()

    def _meet(self, number: int, *, is_update: bool) -> int:
        """Return the sum of `number` over the ranks, which must all be at the same point of their step."""
        totals = torch.tensor([is_update, number], device=self._parameters[0].device)
        self._peers.sum_in_group([totals])
        num_updates, total = map(int, totals.tolist())
        if 0 < num_updates < self._peers.num_ranks:
            raise FtkitError(
                f"some ranks of {self._peers.name} have run a backward pass while others call the inner "
                "optimizer's step(). The ranks hold copies of one model, so all must make the same calls; if "
                "one rank skips a batch or an update, all ranks of its replica must skip it"
            )
        return total

    def _arrived(self, _: torch.Tensor) -> None:
        if self._backward != backward_id():
            self._backward = backward_id()
            at_end_of_backward(partial(at_end_of_backward, self._after_backward))

    def _average(self) -> None:
        buckets = make_buckets([parameter for parameter in self._parameters if parameter.requires_grad])
        self._peers.sum_in_group([bucket.fill(self._peers.num_ranks) for bucket in buckets])
        for bucket in buckets:
            bucket.hand_out()
