"""Make `torch.nn.SyncBatchNorm` normalize with the statistics of all replicas' batches, on any device.

In the forward pass, each layer all-reduces its batch statistics over the replicas. In the backward pass, it
all-reduces the gradients of those statistics. Like `all_gather`, a layer therefore waits for other replica
groups in the middle of the computation, which ftkit otherwise avoids (invariant H1). A step in which a
replica dies is repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from ftkit.algorithms.torch_inside import check_batch_norm_input, outside_compiler
from ftkit.manager import Manager, passes_of, wrapper_interface
from ftkit.runtime.state.host_copy import to_device


class SyncBatchNorms:
    """Makes the SyncBatchNorm layers of one model compute their statistics across all replicas.

    It does so by replacing the `forward` method of each layer.
    """

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._runtime = wrapper_interface(manager)
        self._passes = passes_of(manager)
        self.layers: list[nn.SyncBatchNorm] = []
        self._surplus_in = 0
        """The last training step in which this replica had more micro-batches than some other replica.

        The extra micro-batches have no counterpart on that replica. They are normalized with local
        statistics.
        """

    def install(self, module: nn.Module) -> None:
        """Replace `forward` in each SyncBatchNorm layer of `module` that uses the default process group."""
        for layer in module.modules():
            if isinstance(layer, nn.SyncBatchNorm) and layer.process_group in (None, dist.group.WORLD):
                layer.__dict__["forward"] = _Forward(layer, self._forward)
                if layer not in self.layers:
                    self.layers.append(layer)

    def remove(self) -> None:
        """Restore the original `forward` method of each layer."""
        for layer in self.layers:
            forward = layer.__dict__.get("forward")
            if isinstance(forward, _Forward) and forward.normalize == self._forward:
                del layer.__dict__["forward"]
        self.layers.clear()

    def _forward(self, layer: nn.SyncBatchNorm, x: torch.Tensor) -> torch.Tensor:
        check_batch_norm_input(layer, x)
        channels = x.shape[1]
        if torch.is_grad_enabled():
            self._runtime.need_step()
        shape = (1, channels, *[1] * (x.dim() - 2))
        wide = x.to(torch.promote_types(x.dtype, torch.float32))
        own = _moments(wide)
        is_filler = self._runtime.in_step and (self._passes.stands_in or not self._runtime.fraction())
        total = self._sum(own * 0 if is_filler else own)
        if total is None:
            total = own
        count = total[-1].detach().clamp(min=1)
        mean = total[:channels] / count
        variance = (total[channels:-1] / count - mean.square()).clamp(min=0)
        if layer.track_running_stats:
            _track(layer, mean, variance * count / (count - 1).clamp(min=1))
        scale = (variance + layer.eps).rsqrt().to(wide.dtype)
        if layer.weight is not None:
            scale = scale * layer.weight
        y = (wide - mean.to(wide.dtype).view(shape)) * scale.view(shape)
        return (y if layer.bias is None else y + layer.bias.view(shape)).to(x.dtype)

    def _sum(self, moments: torch.Tensor) -> torch.Tensor | None:
        """Sum the batch statistics in `moments` over all ranks of all replicas.

        The result is None if the step has failed or no rank has a sample. The call makes the CPU wait for the
        GPU once, as torch's SyncBatchNorm does.
        """
        runtime = self._runtime
        self._passes.planned.refuse_in_part("SyncBatchNorm")
        if self._manager.settings.group_world_size > runtime.copies and dist.is_initialized():
            moments = _sum_with(moments, _sum_in_group)
        if not runtime.in_step:  # a pass without gradients between two steps, such as `update_bn`
            own = moments.tolist()
            found = runtime.ask(lambda votes: votes.totals(own)) if runtime.has_quorum else None
            return _unless_empty(moments if found is None else moments.new_tensor(found))
        if not runtime.has_peers:
            return _unless_empty(moments)
        runtime.check_shared(moments)
        more_follow = self._passes.more_follow
        while not (more_follow and self._surplus_in == self._passes.step):
            # Replicas may have different numbers of micro-batches. Their last ones are always paired, and
            # surplus ones are normalized locally.
            place = to_device([more_follow, not more_follow], moments.dtype, moments.device)
            total = torch.cat([moments.detach(), place])
            if not self._manager.allreduce(total, average=False).wait():
                return None
            count, num_earlier, num_last = total[-3:].tolist()
            if not (num_earlier and num_last):
                return _attach(moments, total[:-2], self._sum_gradients) if count else None
            if more_follow:
                self._surplus_in = self._passes.step
        return _unless_empty(moments)

    def _sum_gradients(self, grad: torch.Tensor) -> torch.Tensor:
        """Combine the replicas' gradients of the batch statistics, in the backward pass.

        The result is the weighted sum of `grad` over the replicas, divided by this replica's own weight. The
        weights are those of the gradient average. The division is needed because averaging the parameters'
        gradients later applies this replica's weight again.
        """
        fraction = self._runtime.fraction()
        self._runtime.check_shared(grad)
        total = grad * fraction
        return total / fraction if self._manager.allreduce(total, average=False).wait() and fraction else grad


class _Forward:
    """The replacement for a layer's `forward`. Copying or pickling the layer restores torch's method."""

    def __init__(
        self, layer: nn.SyncBatchNorm, normalize: Callable[[nn.SyncBatchNorm, torch.Tensor], torch.Tensor]
    ) -> None:
        self._layer = layer
        self.normalize = normalize
        self._train = outside_compiler(normalize)

    def __call__(self, input: torch.Tensor) -> torch.Tensor:
        layer = self._layer
        return self._train(layer, input) if layer.training else nn.SyncBatchNorm.forward(layer, input)

    def __reduce__(self) -> tuple[object, ...]:
        return partial, (nn.SyncBatchNorm.forward, self._layer)


class _Summed(torch.autograd.Function):
    """An autograd function for a sum over ranks.

    The forward pass returns a sum that was computed beforehand. The backward pass sums the gradient over the
    ranks.
    """

    @staticmethod
    def forward(ctx: Any, own: torch.Tensor, total: torch.Tensor, add: _Add) -> torch.Tensor:
        ctx.add = add
        return total.clone()

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        return _sum_with(grad, ctx.add), None, None


_Add = Callable[[torch.Tensor], torch.Tensor]


def _attach(own: torch.Tensor, total: torch.Tensor, add: _Add) -> torch.Tensor:
    summed: Any = _Summed
    attached: torch.Tensor = summed.apply(own, total, add)
    return attached


def _sum_with(own: torch.Tensor, add: _Add) -> torch.Tensor:
    return _attach(own, add(own.detach()), add)


def _sum_in_group(own: torch.Tensor) -> torch.Tensor:
    total = own.clone(memory_format=torch.contiguous_format)
    dist.all_reduce(total)
    return total


def _moments(x: torch.Tensor) -> torch.Tensor:
    """Return the numbers from which a batch's mean and variance can be computed, as one float64 vector.

    The vector holds the sum of each channel, then the sum of squares of each channel, then the number of
    values per channel. The input is centered before it is squared. Otherwise float32 would lose a small
    variance next to a large mean.
    """
    dims = [0, *range(2, x.dim())]
    count = x.numel() // x.shape[1]
    center = x.detach().sum(dims, keepdim=True) / max(count, 1)
    centered = x - center
    shift = center.flatten().double()
    first = centered.sum(dims).double()
    second = centered.square().sum(dims).double()
    squares = second + 2 * shift * first + count * shift.square()
    return torch.cat([first + count * shift, squares, shift.new_full((1,), count)])


def _unless_empty(moments: torch.Tensor) -> torch.Tensor | None:
    """Return the batch statistics in `moments`, or None if they were computed from an empty batch."""
    return moments if moments[-1] else None


@torch.no_grad()
def _track(layer: nn.SyncBatchNorm, mean: torch.Tensor, variance: torch.Tensor) -> None:
    """Update the layer's `running_mean` and `running_var` with the statistics of one batch.

    If the layer's `momentum` is None, all batches so far count equally.
    """
    factor = layer.momentum or 0.0
    if layer.num_batches_tracked is not None:
        layer.num_batches_tracked.add_(1)
        if layer.momentum is None:
            factor = 1 / int(layer.num_batches_tracked)
    for running, new in ((layer.running_mean, mean), (layer.running_var, variance)):
        if running is not None:
            running.lerp_(new.to(running.dtype), factor)
