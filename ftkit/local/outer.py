"""Hold what all members agree on, the global parameters G, and step them by what the members have learnt.

The formulas of DiLoCo (arXiv 2311.08105), Streaming DiLoCo (2501.18512) and of the merge that keeps what was
not sent (2605.20866), for one member; who sums over the members, and when, is the caller's business.

    d  = G - s                     what this member has learnt since it took G; s is its snapshot
    D  = sum(w q) / sum(w)         over the members; q is what each has sent, d or less
    G' = outer step (G, D)
    x += (1 - alpha) (G' - G + q)  the merge

All is float32 in host memory, one rounding per operation, so that equal members stay equal bit for bit (L3)
on processors that fuse a multiplication with an addition and on those that do not. x and s are exact, too:
what a model in bfloat16 cannot hold of x is kept beside it, so that small steps add up.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import torch
from torch import nn

from ftkit.algorithms.gradients import local
from ftkit.algorithms.optimizer_state import (
    load_optimizer_state,
    materialize_optimizer_state,
    needs_closure,
)
from ftkit.errors import ConfigError, FtkitError
from ftkit.local.fragments import Fragment

_SLICE = 2**18
"""Elements that are worked on at a time, so that they stay in the cache."""


def _numbers(tensor: torch.Tensor) -> torch.Tensor:
    """Return the part of a tensor that lies on this rank, a complex one as pairs of real numbers."""
    own = local(tensor)
    return torch.view_as_real(own) if own.is_complex() else own


class GlobalParameters:
    """The global parameters, and the one round that is under way.

    The training thread and the round thread hand over to each other, so that no two methods run at once.

    Args:
        fragments: the parts of the model, as `fragments_of` returns them.
        averages: send parameters instead of differences, and take their mean for G: LocalSGD.
        alpha: how much of its own way a member keeps in a merge, from 0 to 1.
        keep_overlap: keep all that was not sent; else `x = (1 - alpha) G' + alpha x`, as published.
    """

    def __init__(
        self,
        fragments: Sequence[Fragment],
        *,
        averages: bool = False,
        alpha: float = 0.0,
        keep_overlap: bool = True,
        pin_memory: bool = False,
    ) -> None:
        if not 0.0 <= alpha <= 1.0:
            raise ConfigError(f"fragment_update_alpha must be between 0 and 1, not {alpha}")
        self.fragments = fragments
        self.optimizer: Nesterov | GivenOptimizer | None = None
        """Steps the parameters; without one their mean is taken."""
        self._averages = averages
        self._alpha = alpha
        self._keep_overlap = keep_overlap
        sizes = [sum(_numbers(t).numel() for t in f.tensors) for f in fragments]
        pinned = pin_memory and torch.cuda.is_available()

        def zeros(size: int) -> torch.Tensor:
            return torch.zeros(size, dtype=torch.float32, device="cpu", pin_memory=pinned)

        self.values = [zeros(size) for size in sizes]
        """G, flat, fragment by fragment: parameters, then buffers."""
        self._lost = [
            zeros(size if any(_numbers(t).dtype.itemsize < 4 for t in f.tensors) else 0)
            for f, size in zip(fragments, sizes, strict=True)
        ]
        """What the model cannot hold of its own values; empty for a fragment in float32."""
        # Of the round that is under way: what this member sends, later what it merges; and the members' mean.
        self._own, self._mean = (zeros(max(sizes)) for _ in range(2))
        self._keep = 0.0
        """How much of itself a parameter keeps in the merge that is due."""
        self._rest: list[torch.Tensor] = []
        """What is not averaged; who joins receives it, too."""
        self._buffers: list[tuple[torch.Tensor, torch.Tensor]] = []
        """The buffers among it, each with a copy: in the model it may change while it is sent."""

    def trained(self, fragment: int) -> torch.Tensor:
        """Return the global values of a fragment's parameters, without its buffers."""
        return self.values[fragment][: sum(_numbers(p).numel() for p in self.fragments[fragment].parameters)]

    def views(self, fragment: int) -> list[torch.Tensor]:
        """Return the global values of each parameter of a fragment, in its shape."""
        return [view for _, view in self._pairs(fragment, self.values[fragment], buffers=False)]

    def _pairs(
        self, fragment: int, flat: torch.Tensor, *, buffers: bool = True
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Go through a fragment's tensors, each with its place in a flat one."""
        offset = 0
        part = self.fragments[fragment]
        for tensor in part.tensors if buffers else part.parameters:
            own = _numbers(tensor)
            yield own, flat[offset : offset + own.numel()].view(own.shape)
            offset += own.numel()

    # -- the training thread -------------------------------------------------------------------------

    @torch.no_grad()
    def share_rest(self, model: nn.Module) -> None:
        """Before this member joins: let all have the same frozen parameters, and buffers such as masks."""
        averaged = {tensor for fragment in self.fragments for tensor in fragment.tensors}
        frozen = [local(p.detach()) for p in model.parameters() if p not in averaged]
        # Each member counts the batches of its own.
        buffers = [b for name, b in model.named_buffers() if not name.endswith("num_batches_tracked")]
        self._buffers = [(b, b.clone()) for b in buffers if b not in averaged]
        self._rest = frozen + [copy for _, copy in self._buffers]

    @torch.no_grad()
    def take_rest(self) -> None:
        """After it has joined: take the buffers over; frozen parameters were received in place."""
        for buffer, copy in self._buffers:
            buffer.copy_(copy)

    @torch.no_grad()
    def copy_from_model(self) -> None:
        """Make the model's parameters the global ones."""
        for p, flat in enumerate(self.values):
            for tensor, view in self._pairs(p, flat):
                view.copy_(tensor)

    @torch.no_grad()
    def copy_to_model(self) -> None:
        """Let the model hold the global parameters, perhaps for a while only."""
        for p, flat in enumerate(self.values):
            for tensor, view in self._pairs(p, flat):
                tensor.copy_(view)

    @torch.no_grad()
    def adopt(self) -> None:
        """Make the global parameters the model's: what this member had learnt is gone."""
        self._keep = 0.0
        for p, flat in enumerate(self.values):
            self._own[: flat.numel()] = flat
            self.merge(p)

    @torch.no_grad()
    def take_buffers(self, fragment: int) -> None:
        """Take the snapshot of a fragment's buffers, which a forward pass writes to.

        One that has overflowed becomes the global one again: it costs this member nothing that it has learnt.
        """
        begin = len(self.fragments[fragment].parameters)
        snapshots, values = self._pairs(fragment, self._own), self._pairs(fragment, self.values[fragment])
        for (tensor, mine), (_, ours) in islice(zip(snapshots, values, strict=True), begin, None):
            mine.copy_(tensor)
            if not torch.isfinite(mine).all():
                tensor.copy_(ours)
                mine.copy_(ours)

    @torch.no_grad()
    def merge(self, fragment: int) -> None:
        """Move the model by what the last round has brought."""
        lost = self._lost[fragment]
        if self._keep:
            self._own[: len(lost)] += lost * self._keep
        for tensor, view in self._pairs(fragment, self._own):
            exact = view
            if self._keep:
                wide = torch.promote_types(tensor.dtype, torch.float32)
                exact = view.to(tensor.device) + tensor.to(wide) * self._keep
            tensor.copy_(exact)
            if len(lost):
                view.copy_(exact - exact.to(tensor.dtype))
        lost.copy_(self._own[: len(lost)])

    # -- the round thread ----------------------------------------------------------------------------

    @torch.no_grad()
    def take(self, fragment: int) -> None:
        """Take the snapshot of a fragment's parameters."""
        for tensor, view in self._pairs(fragment, self._own, buffers=False):
            view.copy_(tensor)

    @torch.no_grad()
    def subtract(self, fragment: int) -> bool:
        """Turn the snapshot into what this member has learnt; say whether its parameters are finite."""
        values, lost = self.values[fragment], self._lost[fragment]
        own = self._own[: len(values)]
        own[: len(lost)] += lost
        if not self._averages:
            torch.sub(values, own, out=own)
        # Faster than to look at each; nobody has learnt 1e30 of anything.
        return bool(torch.isfinite(own[: self.trained(fragment).numel()].sum()))

    @torch.no_grad()
    def contribute(self, fragment: int, share: float) -> tuple[torch.Tensor, torch.Tensor]:
        """Return what this member adds to the sum over all, times `share`; to be reduced in place.

        The second tensor is what it has learnt: if less is sent, it must say what.
        """
        size = self.values[fragment].numel()
        mean, own = self._mean[:size], self._own[:size]
        if share:
            torch.mul(own, share, out=mean)
        else:  # it may hold infinities
            mean.zero_()
        return mean, own

    @torch.no_grad()
    def step(self, fragment: int, contributors: int, *, sent: bool = True, unchanged: bool = False) -> None:
        """Step G by the sum that is there now, over `contributors`, and prepare this member's merge.

        `sent`: this member had a part in it. `unchanged`: its parameters are as they were when the snapshot
        was taken, and all that it had learnt is in the sum: then it holds the bits of G again.
        """
        values = self.values[fragment]
        own, mean = self._own[: values.numel()], self._mean[: values.numel()]
        mean.div_(contributors)
        copies = (unchanged and self._alpha == 0.0) or not self._keep_overlap
        if not copies:
            self._unlearn(own, values, sent=sent)
        if self._averages:
            values.copy_(mean)
        else:
            trained = self.trained(fragment).numel()
            values[trained:].sub_(mean[trained:])
            assert self.optimizer is not None, "given before the first round"
            self.optimizer.step(fragment, mean[:trained])
        if copies:
            own.copy_(values)
        else:
            own.add_(values)
        own.mul_(1.0 - self._alpha)
        self._keep = 1.0 if not copies else self._alpha

    @torch.no_grad()
    def skip(self, fragment: int) -> None:
        """Leave G as it is, since nobody has learnt anything; the merge changes nothing."""
        self._own[: self.values[fragment].numel()].zero_()
        self._keep = 1.0

    def _unlearn(self, own: torch.Tensor, values: torch.Tensor, *, sent: bool) -> None:
        """Turn what was sent, q, into q - G: with the new G added, it is the merge."""
        if not sent:
            torch.neg(values, out=own)
        elif self._averages:
            own.neg_()  # q = G - s
        else:
            own.sub_(values)

    # -- healing and checkpoints ---------------------------------------------------------------------

    def state_dict(self) -> dict[str, object]:
        """Return the live outer state, equal on all members."""
        return {
            "values": self.values,
            "optimizer": None if self.optimizer is None else self.optimizer.state_dict(),
            "rest": self._rest,
        }

    def load_state_dict(self, state: Any) -> None:
        """Take over an outer state, if it is one of such fragments; the model is not touched."""
        values = state.get("values") if isinstance(state, dict) else None
        sizes = [v.numel() for v in self.values]
        if not isinstance(values, list) or [v.numel() for v in values] != sizes:
            raise FtkitError(
                f"the outer state received does not have {len(sizes)} fragments of {sizes} elements"
            )
        rest = state.get("rest", ())  # a checkpoint has none: the script saves the model
        for mine, given in zip([*self.values, *self._rest], [*values, *rest], strict=False):
            if mine is not given:
                mine.copy_(given)
        if self.optimizer is not None:
            self.optimizer.load_state_dict(state["optimizer"])


class Nesterov:
    """SGD with Nesterov momentum, one rounding per operation: `b = mu b + D; G -= lr (D + mu b)`.

    mu is n / (n + 3) in round n = 0, 1, … of a fragment, as in Nesterov's own method, and at most `momentum`.
    The first rounds of a training all point one way, and would be counted again and again.
    """

    def __init__(self, parameters: GlobalParameters, *, lr: float = 0.7, momentum: float = 0.9) -> None:
        self._values = [parameters.trained(p) for p in range(len(parameters.fragments))]
        self._moments = [torch.zeros_like(v) for v in self._values]
        self._rounds = [0] * len(self._values)
        self.lr = lr
        self.momentum = momentum

    @torch.no_grad()
    def step(self, fragment: int, gradient: torch.Tensor) -> None:
        """Step a fragment along a flat gradient, which is overwritten."""
        momentum = min(self.momentum, self._rounds[fragment] / (self._rounds[fragment] + 3))
        self._rounds[fragment] += 1
        flat = (self._values[fragment], self._moments[fragment], gradient)
        for begin in range(0, len(gradient), _SLICE):
            value, moment, learnt = (t[begin : begin + _SLICE] for t in flat)
            moment.mul_(momentum).add_(learnt)
            value.sub_(learnt.add_(moment * momentum).mul_(self.lr))

    def state_dict(self) -> object:
        """Return the live moments, and how many rounds are in them."""
        return {"moments": self._moments, "rounds": list(self._rounds)}

    def load_state_dict(self, state: object) -> None:
        """Take over moments."""
        if not isinstance(state, dict) or len(state.get("moments", ())) != len(self._moments):
            raise FtkitError("the state received for the outer optimizer is not one of SGD with momentum")
        for mine, given in zip(self._moments, state["moments"], strict=True):
            if mine is not given:
                mine.copy_(given)
        self._rounds = [int(number) for number in state["rounds"]]


class GivenOptimizer:
    """Any torch optimizer over the model's parameters, or one per fragment; it steps G in place of these."""

    def __init__(
        self, parameters: GlobalParameters, given: torch.optim.Optimizer | Sequence[torch.optim.Optimizer]
    ) -> None:
        fragments = parameters.fragments
        self._optimizers = [given] if isinstance(given, torch.optim.Optimizer) else list(given)
        if len(self._optimizers) not in (1, len(fragments)):
            raise ConfigError(
                f"{len(self._optimizers)} outer optimizers were given for {len(fragments)} fragments"
            )
        self._of = self._optimizers * (len(fragments) // len(self._optimizers))
        """That of each fragment."""
        self._globals = [[torch.nn.Parameter(v) for v in parameters.views(p)] for p in range(len(fragments))]
        for p, (part, values) in enumerate(zip(fragments, self._globals, strict=True)):
            self._replace(part, values, self._of[p])
        ours = {id(v) for values in self._globals for v in values}
        for optimizer in self._optimizers:
            if needs_closure(optimizer):
                raise ConfigError(
                    f"{type(optimizer).__name__} needs a closure: it cannot be an outer optimizer"
                )
            for group in optimizer.param_groups:  # what is left is not trained
                group["params"] = [p for p in group["params"] if id(p) in ours]
            materialize_optimizer_state(optimizer)  # so that a joiner can receive it in place

    @staticmethod
    def _replace(part: Fragment, values: list[torch.nn.Parameter], optimizer: torch.optim.Optimizer) -> None:
        """Give an optimizer the global values in place of a fragment's parameters.

        What it knows of those, from a checkpoint that the script has loaded, it keeps.
        """
        for parameter, value in zip(part.parameters, values, strict=True):
            if parameter in optimizer.state:
                optimizer.state[value] = optimizer.state.pop(parameter)
        ours = {id(p): v for p, v in zip(part.parameters, values, strict=True)}
        for group in optimizer.param_groups:
            group["params"] = [ours.pop(id(p), p) for p in group["params"]]
        missing = [name for name, p in zip(part.names, part.parameters, strict=True) if id(p) in ours]
        if missing:
            raise ConfigError(f"{missing[0]} is trained, but its outer optimizer does not have it")

    @torch.no_grad()
    def step(self, fragment: int, gradient: torch.Tensor) -> None:
        """Step a fragment; the parameters of the others have no gradient."""
        offset = 0
        for value in self._globals[fragment]:
            value.grad = gradient[offset : offset + value.numel()].view(value.shape)
            offset += value.numel()
        self._of[fragment].step()
        for value in self._globals[fragment]:
            value.grad = None

    def state_dict(self) -> object:
        """Return the live state of all optimizers."""
        return [optimizer.state_dict() for optimizer in self._optimizers]

    def load_state_dict(self, state: Any) -> None:
        """Take over their states."""
        if not isinstance(state, list) or len(state) != len(self._optimizers):
            raise FtkitError("the state received for the outer optimizers does not fit those of this member")
        for optimizer, given in zip(self._optimizers, state, strict=True):
            load_optimizer_state(optimizer, given)
