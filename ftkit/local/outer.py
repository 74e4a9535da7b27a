"""Store the global parameters G, which are equal on all replicas, and apply the outer optimizer to them.

This module implements one replica's part of DiLoCo (arXiv 2311.08105) and Streaming DiLoCo (2501.18512). When
a round's result is merged into the model, updates that were not sent yet are kept (2605.20866). The caller
runs the all-reduce. In the formulas, x is the model's local parameters, and w is a replica's weight in the
average.

    d  = G - s                     this replica's pseudo-gradient; s is its capture of x
    D  = sum(w q) / sum(w)         the mean over the replicas; q is the part of d that was sent
    G' = outer step (G, D)
    x += (1 - alpha) (G' - G + q)  the merge

All values are float32 in host memory, and each operation rounds once. Replicas therefore stay bitwise equal
(invariant L3) whether or not their processors use fused multiply-add. x and s also have float32 precision:
for a bfloat16 model the rounding error of x is stored separately, so that small updates accumulate.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import nn

from ftkit.algorithms.gradients import local
from ftkit.errors import ConfigError, FtkitError
from ftkit.local.fragments import Fragment
from ftkit.runtime.state.layers import loading_all_entries, scales_in
from ftkit.runtime.state.optimizer_state import (
    load_optimizer_state,
    materialize_optimizer_state,
    needs_closure,
    parameters_of,
)
from ftkit.runtime.state.tree import map_tensors
from transport.state.tensors import as_shard_of

_SLICE = 2**18
"""The number of elements that are processed at a time, so that they stay in the CPU cache."""

_NOT_NESTEROV = (
    "the outer optimizer state from a peer or checkpoint does not match DiLoCo's default, SGD "
    "with momentum; pass the same `outer_optimizer` on all replicas and after a restart"
)


def _numbers(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a tensor, viewing complex numbers as pairs of real numbers."""
    own = local(tensor)
    return torch.view_as_real(own) if own.is_complex() else own


class GlobalParameters:
    """This replica's copy of the model weights that all replicas share, called G.

    Between synchronizations, each replica's own model drifts away from G. A synchronization (a round)
    averages those changes and updates G. This object also holds the scratch tensors for that work.

    Both the training thread and the background thread call this object, but never at the same time.

    Args:
        fragments: the parts of the model, as returned by `fragments_of`.
        averages: whether to send parameters instead of differences and set G to their mean (LocalSGD).
        alpha: the weight, from 0 to 1, that a merge gives to the replica's local parameters.
        keep_overlap: whether to keep all unsent updates. If False, the local parameters x become
            `(1 - alpha) G + alpha x` with the new G, as in the Streaming DiLoCo paper.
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
        """The outer optimizer. If it is None, G becomes the mean of the replicas' parameters."""
        self._averages = averages
        self._alpha = alpha
        self._keep_overlap = keep_overlap
        sizes = [sum(_numbers(t).numel() for t in f.tensors) for f in fragments]
        pinned = pin_memory and torch.cuda.is_available()

        def zeros(size: int) -> torch.Tensor:
            return torch.zeros(size, dtype=torch.float32, device="cpu", pin_memory=pinned)

        self.values = [zeros(size) for size in sizes]
        """The shared model weights, as one flat float32 tensor for each part of the model.

        Each tensor holds the parameters first, followed by the buffers.
        """
        self._lost = [
            zeros(size if any(_numbers(t).dtype.itemsize < 4 for t in f.tensors) else 0)
            for f, size in zip(fragments, sizes, strict=True)
        ]
        """The rounding error from writing float32 results into a low-precision model, such as bfloat16.

        The next synchronization adds this error back, so that small updates do not vanish. The tensor is
        empty for a part of the model that is all float32.
        """
        # In the running round, `_own` holds first what this replica sends and later what it merges, and
        # `_mean` holds the mean over the replicas.
        self._own, self._mean = (zeros(max(sizes)) for _ in range(2))
        self._keep = 0.0
        """How much of the model's current weights the next `merge` keeps.

        `merge` computes `weights * _keep + _own`. With 0, the weights are overwritten.
        """
        self._named: OrderedDict[str, torch.Tensor] = OrderedDict()
        """The model's state dict, with the global parameters in place of the trained weights.

        It also holds the tensors that are never averaged, which are frozen parameters and buffers such as
        masks.
        """
        self._scales: dict[str, torch.Tensor] = {}
        """The scales of quantized weights, which are in the state dict but are no parameters or buffers."""
        self._names: list[str] = []
        """The name of each trained parameter, in the order of the fragments."""
        self._unnamed: list[torch.Tensor] = []
        """The model's tensors that are not in its state dict, such as non-persistent buffers."""
        self._buffers: list[tuple[torch.Tensor, torch.Tensor]] = []
        """The buffers that are not averaged, each paired with a copy.

        The copy is sent to other replicas, because the buffer itself could change during the transfer.
        """

    def trained(self, fragment: int) -> torch.Tensor:
        """Return the shared values of the trainable parameters in one part of the model.

        The result is a flat view. It leaves out buffers such as BatchNorm statistics.
        """
        return self.values[fragment][: sum(_numbers(p).numel() for p in self.fragments[fragment].parameters)]

    def views(self, fragment: int) -> list[torch.Tensor]:
        """Return a view of the global values for each parameter of a fragment, in the parameter's shape."""
        return [view for _, view in self._pairs(fragment, self.values[fragment], buffers=False)]

    def shards(self, fragment: int, flat: torch.Tensor, *, buffers: bool = False) -> list[torch.Tensor]:
        """Split a flat tensor into views that match the tensors of one part of the model.

        Each view has the shape and the sharding of the corresponding tensor.
        """
        views = []
        pairs = self._pairs(fragment, flat, buffers=buffers)
        for tensor, (_, view) in zip(self.fragments[fragment].tensors, pairs, strict=False):
            is_complex = tensor.is_complex() and view.storage_offset() % 2 == 0  # torch needs the alignment.
            views.append(as_shard_of(tensor, torch.view_as_complex(view) if is_complex else view))
        return views

    def _pairs(
        self, fragment: int, flat: torch.Tensor, *, buffers: bool = True
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Match the tensors of one part of the model with their slices of `flat`.

        Each pair is a tensor and a view of the same shape, so the caller can copy in either direction.
        """
        offset = 0
        part = self.fragments[fragment]
        for tensor in part.tensors if buffers else part.parameters:
            own = _numbers(tensor)
            yield own, flat[offset : offset + own.numel()].view(own.shape)
            offset += own.numel()

    # -- the training thread -------------------------------------------------------------------------

    @torch.no_grad()
    def share_rest(self, model: nn.Module) -> None:
        """Add the tensors that are not averaged to the state that is sent to joining replicas.

        These tensors are frozen parameters and buffers such as masks. Call this method before joining a
        quorum.
        """
        shared: dict[torch.Tensor, torch.Tensor] = {}
        for p, fragment in enumerate(self.fragments):
            shared |= zip(fragment.tensors, self.shards(p, self.values[p], buffers=True), strict=True)
        frozen = {p: as_shard_of(p, local(p.detach())) for p in model.parameters() if p not in shared}
        # Each replica keeps its own BatchNorm batch count.
        buffers = [b for name, b in model.named_buffers() if not name.endswith("num_batches_tracked")]
        self._buffers = [(b, b.clone()) for b in buffers if b not in shared]
        shared |= frozen | dict(self._buffers)
        listed = model.state_dict(keep_vars=True).items()
        named = {key: value for key, value in listed if isinstance(value, torch.Tensor) and value in shared}
        self._named = OrderedDict((key, shared[value]) for key, value in named.items())
        self._scales = scales_in({key: value for key, value in listed if key not in named})
        names: dict[torch.Tensor, str] = {parameter: name for name, parameter in model.named_parameters()}
        self._names = [names[parameter] for fragment in self.fragments for parameter in fragment.parameters]
        has_name = set(named.values())
        self._unnamed = [value for tensor, value in shared.items() if tensor not in has_name]

    @torch.no_grad()
    def take_rest(self, model: nn.Module) -> None:
        """After joining a quorum, load the peers' values for the buffers that are never averaged.

        Frozen parameters need no copy, because they are received directly into the model.
        """
        for buffer, copy in self._buffers:
            buffer.copy_(copy)
        if self._scales:
            with loading_all_entries([model]):
                model.load_state_dict(self._scales, strict=False)

    @torch.no_grad()
    def copy_from_model(self) -> None:
        """Set the global parameters to the model's parameters."""
        for p, flat in enumerate(self.values):
            for tensor, view in self._pairs(p, flat):
                view.copy_(tensor)

    @torch.no_grad()
    def copy_to_model(self) -> None:
        """Overwrite the model's parameters and averaged buffers with the global values."""
        for p, flat in enumerate(self.values):
            for tensor, view in self._pairs(p, flat):
                tensor.copy_(view)

    @torch.no_grad()
    def adopt(self) -> None:
        """Reset the model to the global parameters, discarding this replica's local updates."""
        self._keep = 0.0
        for p, flat in enumerate(self.values):
            self._own[: flat.numel()] = flat
            self.merge(p)

    @torch.no_grad()
    def take_buffers(self, fragment: int) -> None:
        """Copy the buffers of one part of the model, such as BatchNorm statistics, for averaging.

        This runs on the training thread, because the next forward pass would change the buffers.

        A buffer that contains NaN or infinity is reset to its shared value. The replica can then still
        contribute its parameter updates.
        """
        begin = len(self.fragments[fragment].parameters)
        captures = self._pairs(fragment, self._own)
        values = self._pairs(fragment, self.values[fragment])
        for (tensor, mine), (_, ours) in islice(zip(captures, values, strict=True), begin, None):
            mine.copy_(tensor)
            if not torch.isfinite(mine).all():
                tensor.copy_(ours)
                mine.copy_(ours)

    @torch.no_grad()
    def merge(self, fragment: int) -> None:
        """Write the result of the last synchronization into one part of the model.

        For a low-precision model, the rounding error is saved for the next synchronization.
        """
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
        """Copy the current parameters of one part of the model into a scratch tensor.

        The copy is used for averaging, so training can go on changing the model.
        """
        for tensor, view in self._pairs(fragment, self._own, buffers=False):
            view.copy_(tensor)

    @torch.no_grad()
    def subtract(self, fragment: int) -> bool:
        """Compute how far this replica's weights have moved from the shared weights.

        The copied weights are replaced by `shared - copied`, which DiLoCo calls the pseudo-gradient. LocalSGD
        sends the weights themselves, so it subtracts nothing. Returns False if the parameters contain NaN or
        infinity.
        """
        values = self.values[fragment]
        lost = self._lost[fragment]
        own = self._own[: len(values)]
        own[: len(lost)] += lost
        if not self._averages:
            torch.sub(values, own, out=own)
        # Checking the sum is faster than checking each element, and no valid update is as large as 1e30.
        return bool(torch.isfinite(own[: self.trained(fragment).numel()].sum()))

    @torch.no_grad()
    def contribute(self, fragment: int, fraction: float) -> tuple[torch.Tensor, torch.Tensor]:
        """Return this replica's update (pseudo-gradient) twice: multiplied by `fraction`, and unscaled.

        The caller all-reduces the first tensor in place. If the caller quantizes what it sends, it must
        overwrite the second tensor with the values that it really sent.
        """
        size = self.values[fragment].numel()
        mean = self._mean[:size]
        own = self._own[:size]
        if fraction:
            torch.mul(own, fraction, out=mean)
        else:  # multiplying by zero would turn infinities into NaN
            mean.zero_()
        return mean, own

    @torch.no_grad()
    def step(
        self,
        fragment: int,
        contributors: int,
        *,
        sent: bool = True,
        unchanged: bool = False,
        rates: Sequence[float] = (),
    ) -> None:
        """Update the global parameters from the all-reduced sum, and prepare the merge into the model.

        The sum is divided by `contributors`. `sent` means that this replica contributed to the sum. Pass
        `unchanged=True` if the sum contains this replica's whole update and the replica has not trained since
        the capture. In that case the merge makes the model bitwise equal to the global parameters.
        `rates` replace the learning rates of the script's outer optimizer.
        """
        values = self.values[fragment]
        own = self._own[: values.numel()]
        mean = self._mean[: values.numel()]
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
            self.optimizer.step(fragment, mean[:trained], rates)
        if copies:
            own.copy_(values)
        else:
            own.add_(values)
        own.mul_(1.0 - self._alpha)
        self._keep = 1.0 if not copies else self._alpha

    @torch.no_grad()
    def skip(self, fragment: int) -> None:
        """Handle a synchronization in which no replica has an update to contribute.

        The shared weights stay as they are, and the following `merge` leaves the model unchanged.
        """
        self._own[: self.values[fragment].numel()].zero_()
        self._keep = 1.0

    def _unlearn(self, own: torch.Tensor, values: torch.Tensor, *, sent: bool) -> None:
        """Do the first half of computing the correction that `merge` adds to the model.

        The correction is `new shared weights - old shared weights + sent update`. It replaces this replica's
        own progress with the progress of all replicas. This method computes the last two terms, and the
        caller adds the first.

        `values` holds the old shared weights. `own` holds what this replica sent, and is overwritten with the
        result.
        """
        if not sent:
            torch.neg(values, out=own)
        elif self._averages:
            own.neg_()  # q = G - s
        else:
            own.sub_(values)

    # -- healing and checkpoints ---------------------------------------------------------------------

    def live_state(self) -> dict[str, object]:
        """Return the state to send to a joining replica or to write to `checkpoint_dir`, without copying it.

        The state holds the shared weights, the state of the outer optimizer, and the tensors that are never
        averaged. Each tensor carries its sharding, so a group with another number of ranks can load it.
        """
        optimizer = None if self.optimizer is None else self.optimizer.live_state()
        model = self._named | self._scales
        model._metadata = {}  # type: ignore[attr-defined]  # `ftkit checkpoint export` looks for this.
        return {"model": model, "others": self._unnamed, "optimizer": optimizer, "names": self._names}

    def load_live_state(self, state: Any) -> None:
        """Load the result of `live_state`. Raises `FtkitError` if it belongs to another model."""
        model = dict(state["model"])
        self._scales = {key: model.pop(key, own) for key, own in self._scales.items()}
        keys = self._named if model.keys() == self._named.keys() else model
        given = [*(model[key] for key in keys), *state["others"]]
        _copy_all([*self._named.values(), *self._unnamed], given, "weights")
        if self.optimizer is not None:
            self.optimizer.load_live_state(state["optimizer"])

    def state_dict(self) -> dict[str, object]:
        """Return the shared weights and the outer optimizer's state, for a script's own checkpoint."""
        optimizer = None if self.optimizer is None else self.optimizer.state_dict()
        return {"values": self.values, "optimizer": optimizer}

    def load_state_dict(self, state: Any) -> None:
        """Load the shared weights and the outer optimizer's state from the result of `state_dict`.

        The model's trained parameters are not changed. Raises `FtkitError` if the saved parts of the model
        have different sizes.
        """
        values = state.get("values") if isinstance(state, dict) else None
        sizes = [v.numel() for v in self.values]
        if not isinstance(values, list) or [v.numel() for v in values] != sizes:
            raise FtkitError(
                f"the loaded state of LocalSGD or DiLoCo does not have {len(sizes)} fragments of {sizes} "
                "elements, as this replica's model does; use the same model and fragments as when the "
                "state was saved"
            )
        _copy_all(self.values, values, "weights")
        if self.optimizer is not None:
            self.optimizer.load_state_dict(state["optimizer"])


def _copy_all(targets: Sequence[torch.Tensor], given: Sequence[torch.Tensor], what: str) -> None:
    """Copy the tensors in `given` into `targets`.

    A tensor that was received directly into its target needs no copy.
    """
    if [tensor.shape for tensor in targets] != [tensor.shape for tensor in given]:
        raise FtkitError(
            f"the {what} from a peer or checkpoint do not match this replica's model; LocalSGD and DiLoCo "
            "need the same model on all replicas and after a restart"
        )
    for mine, other in zip(targets, given, strict=True):
        if mine is not other:
            mine.copy_(other)


class Nesterov:
    """The default outer optimizer of DiLoCo: SGD with Nesterov momentum.

    The update is `b = mu b + D; G -= lr (D + mu b)`, for global parameters G, their gradient D and the
    momentum buffer b. Each operation rounds once, so all processors get the same result.

    In round n = 0, 1, … of a fragment, mu is `min(momentum, n / (n + 3))`. The ramp comes from Nesterov's
    original method. The first updates of a run all point in the same direction, so full momentum would
    overshoot.
    """

    def __init__(self, parameters: GlobalParameters, *, lr: float = 0.7, momentum: float = 0.9) -> None:
        self._values = [parameters.trained(p) for p in range(len(parameters.fragments))]
        self._moments = [torch.zeros_like(v) for v in self._values]
        self._shards = [view for p, flat in enumerate(self._moments) for view in parameters.shards(p, flat)]
        self._rounds = [0] * len(self._values)
        self.lr = lr
        self.momentum = momentum

    @torch.no_grad()
    def step(self, fragment: int, gradient: torch.Tensor, _rates: Sequence[float] = ()) -> None:
        """Update the global parameters of one part of the model. The flat `gradient` is overwritten."""
        momentum = min(self.momentum, self._rounds[fragment] / (self._rounds[fragment] + 3))
        self._rounds[fragment] += 1
        flat = (self._values[fragment], self._moments[fragment], gradient)
        for begin in range(0, len(gradient), _SLICE):
            value, moment, update = (t[begin : begin + _SLICE] for t in flat)
            moment.mul_(momentum).add_(update)
            value.sub_(update.add_(moment * momentum).mul_(self.lr))

    def state_dict(self) -> object:
        """Return the momentum buffers (not copies) and the number of rounds of each fragment."""
        return {"moments": self._moments, "rounds": list(self._rounds)}

    def load_state_dict(self, state: object, *, is_live: bool = False) -> None:
        """Load the momentum buffers and the round counts. `is_live` means a result of `live_state`."""
        if not (isinstance(state, dict) and "moments" in state):
            raise FtkitError(_NOT_NESTEROV)
        _copy_all(self._shards if is_live else self._moments, state["moments"], "momentum buffers")
        self._rounds = [int(number) for number in state["rounds"]]

    def live_state(self) -> object:
        """Return the same as `state_dict`, but with one momentum buffer per parameter."""
        return {"moments": self._shards, "rounds": list(self._rounds)}

    def load_live_state(self, state: Any) -> None:
        """Load the result of `live_state`."""
        self.load_state_dict(state, is_live=True)


def _step_with(optimizer: torch.optim.Optimizer, rates: Sequence[float]) -> None:
    """Step with other learning rates, but leave the optimizer's own to a scheduler that may be using them."""
    twin = object.__new__(type(optimizer))
    given = [group | {"lr": rate} for group, rate in zip(optimizer.param_groups, rates, strict=True)]
    vars(twin).update(vars(optimizer), param_groups=[dict(group) for group in given])
    type(optimizer).step(twin)
    for group, before, after in zip(optimizer.param_groups, given, twin.param_groups, strict=True):
        group.update({key: value for key, value in after.items() if value is not before.get(key)})
    vars(optimizer).update(vars(twin), param_groups=optimizer.param_groups, _opt_called=True)


class GivenOptimizer:
    """An adapter that makes the user's outer optimizer update the global parameters instead of the model.

    The user may pass one optimizer for the whole model or one optimizer per fragment.
    """

    def __init__(
        self, parameters: GlobalParameters, given: torch.optim.Optimizer | Sequence[torch.optim.Optimizer]
    ) -> None:
        fragments = parameters.fragments
        self.optimizers = [given] if isinstance(given, torch.optim.Optimizer) else list(given)
        if len(self.optimizers) not in (1, len(fragments)):
            raise ConfigError(
                f"{len(self.optimizers)} outer optimizers were given for {len(fragments)} fragments; "
                "pass one outer optimizer for the whole model, or one per fragment"
            )
        self._of = self.optimizers * (len(fragments) // len(self.optimizers))
        """The optimizer of each fragment."""
        self._globals = [[torch.nn.Parameter(v) for v in parameters.views(p)] for p in range(len(fragments))]
        for p, (part, values) in enumerate(zip(fragments, self._globals, strict=True)):
            self._replace(part, values, self._of[p])
        ours = self._originals = {
            id(value): parameter
            for part, values in zip(fragments, self._globals, strict=True)
            for parameter, value in zip(part.parameters, values, strict=True)
        }
        for optimizer in self.optimizers:
            if needs_closure(optimizer):
                raise ConfigError(
                    f"{type(optimizer).__name__} needs a closure, so it cannot be an outer optimizer"
                )
            for group in optimizer.param_groups:  # drop the parameters that are not trained
                group["params"] = [p for p in group["params"] if id(p) in ours]
            materialize_optimizer_state(optimizer)  # so that a joining replica can receive it in place

    @staticmethod
    def _replace(part: Fragment, values: list[torch.nn.Parameter], optimizer: torch.optim.Optimizer) -> None:
        """Replace a fragment's parameters in an optimizer with the global values.

        The optimizer keeps its state for those parameters, which the script may have loaded from a
        checkpoint.
        """
        for parameter, value in zip(part.parameters, values, strict=True):
            if parameter in optimizer.state:
                optimizer.state[value] = optimizer.state.pop(parameter)
        ours = {id(p): v for p, v in zip(part.parameters, values, strict=True)}
        for group in optimizer.param_groups:
            group["params"] = [ours.pop(id(p), p) for p in group["params"]]
        missing = [name for name, p in zip(part.names, part.parameters, strict=True) if id(p) in ours]
        if missing:
            raise ConfigError(
                f"parameter {missing[0]} is trained, but is missing from the outer optimizer; add it there"
            )

    def rates(self, fragment: int) -> list[float]:
        """Return the current learning rate of each parameter group of a fragment's optimizer."""
        return [float(group.get("lr") or 0) for group in self._of[fragment].param_groups]

    @torch.no_grad()
    def step(self, fragment: int, gradient: torch.Tensor, rates: Sequence[float] = ()) -> None:
        """Run the user's outer optimizer on one part of the model.

        Only that part's parameters get a gradient, so the optimizer skips all other parameters.
        """
        values = self._globals[fragment]
        for value, part in zip(values, torch.split(gradient, [v.numel() for v in values]), strict=True):
            value.grad = part.view(value.shape)
        optimizer = self._of[fragment]
        is_scheduled = any("initial_lr" in group for group in optimizer.param_groups)
        if rates and (is_scheduled or list(rates) != self.rates(fragment)):
            _step_with(optimizer, rates)
        else:
            optimizer.step()
        for value in values:
            value.grad = None

    def state_dict(self) -> object:
        """Return the state dicts of all outer optimizers, without copying their tensors."""
        return [optimizer.state_dict() for optimizer in self.optimizers]

    def load_state_dict(self, state: Any) -> None:
        """Load the state of each optimizer."""
        if not isinstance(state, list) or len(state) != len(self.optimizers):
            raise FtkitError(
                "the state from a peer or checkpoint does not fit this replica's outer optimizers; pass "
                "the same `outer_optimizer` on all replicas and after a restart"
            )
        for optimizer, given in zip(self.optimizers, state, strict=True):
            load_optimizer_state(optimizer, given)

    def live_state(self) -> object:
        """Return the same as `state_dict`, but with each state tensor sharded like its parameter."""
        states = []
        for optimizer in self.optimizers:
            state = dict(optimizer.state_dict())
            if {"state", "param_groups"} <= state.keys():
                numbers = [number for group in state["param_groups"] for number in group["params"]]
                state["state"] = dict(state["state"])
                for number, value in zip(numbers, parameters_of(optimizer), strict=False):
                    if number in state["state"]:
                        like = partial(as_shard_of, self._originals[id(value)])
                        state["state"][number] = map_tensors(state["state"][number], like)
            states.append(state)
        return states

    def load_live_state(self, state: Any) -> None:
        """Load the result of `live_state`. The optimizers get plain tensors, without the sharding."""
        self.load_state_dict(map_tensors(state, torch.Tensor.detach))
