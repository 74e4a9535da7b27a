"""Inspect optimizers, create their state before the first step, and load state without rounding it.

The optimizer of a joining replica is empty. Creating its state tensors in advance lets the replica download
the peers' values directly into them, without a second copy.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from functools import cached_property
from itertools import product
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.distributed.tensor import DTensor, distribute_tensor

from ftkit.errors import ConfigError
from transport.state.tensors import is_ordinary

_SHARD = "ftkit shard"
_MOMENTS = ("state1", "state2")
"""The keys of the large tensors in the state of an optimizer of bitsandbytes."""
_START_AT_ZERO = (torch.optim.Adam, torch.optim.AdamW, torch.optim.RMSprop, torch.optim.SGD)
"""The optimizers whose initial state has only zeros, as scalars or with the layout of the parameter."""
_needs_closure: WeakKeyDictionary[object, bool] = WeakKeyDictionary()
"""The answers of `needs_closure` by function. Adapters ask in each step, and reading a signature is slow."""


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Return the parameters of all groups of an optimizer, in order."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def needs_closure(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether `step` requires a closure that reevaluates the loss, as LBFGS does."""
    step = getattr(optimizer.step, "__func__", optimizer.step)
    if step not in _needs_closure:
        parameter = inspect.signature(step).parameters.get("closure")
        _needs_closure[step] = parameter is not None and parameter.default is inspect.Parameter.empty
    return _needs_closure[step]


def members_of(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return the individual optimizers behind `optimizer`.

    Some frameworks, such as torchtitan, wrap several optimizers in one. An ordinary optimizer gives a list
    with only itself.
    """
    members = optimizer if isinstance(optimizer, Iterable) else [optimizer]
    return [member for member in members if isinstance(member, torch.optim.Optimizer)]


def nested_optimizers(optimizer: torch.optim.Optimizer) -> dict[str, torch.optim.Optimizer]:
    """Return the optimizers that are attributes of `optimizer`, by attribute name.

    For example, SAM keeps a base optimizer that performs the actual update.
    """
    return {name: item for name, item in vars(optimizer).items() if isinstance(item, torch.optim.Optimizer)}


def calls_closure_once(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether `step` is known to call its closure once, before it changes anything."""
    return isinstance(optimizer, Iterable) or (_is_from_torch(optimizer) and not needs_closure(optimizer))


def _is_from_torch(optimizer: torch.optim.Optimizer) -> bool:
    return str(inspect.unwrap(type(optimizer).step).__module__).startswith("torch.optim.")


def prepare_optimizer_state(optimizer: torch.optim.Optimizer) -> None:
    """Create the initial state of an optimizer that has none yet, if that can be done safely.

    The state is created for the optimizers in `torch.optim`. It is also created for any optimizer of sharded
    parameters, because a rank needs an existing tensor to know which shard to receive. Other optimizers are
    left unchanged, and a joining replica receives their state in new tensors.
    """
    for member in members_of(optimizer):
        if member.state:
            continue
        if _is_from_torch(member) or any(isinstance(p, DTensor) for p in parameters_of(member)):
            with suppress(ConfigError):
                materialize_optimizer_state(member)


def materialize_optimizer_state(optimizer: torch.optim.Optimizer) -> None:
    """Create the initial optimizer state for every parameter that has none.

    Parameters, gradients, learning rates, hooks and existing state do not change. The optimizer may step a
    copy of one parameter at a time with a zero gradient, so the extra memory is at most twice the size of the
    largest parameter. SGD with `dampening` is skipped, because it treats a missing momentum buffer
    differently from a zero buffer.
    """
    if needs_closure(optimizer):
        raise ConfigError(
            f"{type(optimizer).__name__} needs a closure, so its state cannot be created in advance"
        )
    groups = optimizer.param_groups
    before = [dict(group) for group in groups]
    parameters = [group["params"] for group in groups]
    try:
        for group in groups:
            group["params"] = []
            if "train_mode" in group:  # Schedule-free optimizers refuse to step in evaluation mode.
                group["train_mode"] = True
        for group, members in zip(groups, parameters, strict=True):
            if isinstance(optimizer, torch.optim.SGD) and (not group["momentum"] or group["dampening"]):
                continue
            examples: dict[object, dict[str, Any]] = {}
            for parameter in members:
                if parameter.requires_grad and parameter not in optimizer.state:
                    state = _initial_state(optimizer, group, parameter, examples)
                    if state:
                        optimizer.state[parameter] = state
    finally:
        for group, values in zip(groups, before, strict=True):  # A step may count in its groups.
            group.clear()
            group.update(values)


def _initial_state(
    optimizer: torch.optim.Optimizer,
    group: dict[str, Any],
    parameter: torch.Tensor,
    examples: dict[object, dict[str, Any]],
) -> dict[str, Any]:
    """Return a parameter's initial state. If that consists of zeros, one tiny trial step serves the group."""
    if type(optimizer) not in _START_AT_ZERO or not is_ordinary(parameter):
        return _first_state(optimizer, group, parameter)
    kind = parameter.dtype, parameter.device
    if kind not in examples:
        examples[kind] = _first_state(optimizer, group, parameter.new_zeros(1))
    return {key: torch.zeros_like(parameter if one.dim() else one) for key, one in examples[kind].items()}


def _first_state(
    optimizer: torch.optim.Optimizer, group: dict[str, Any], parameter: torch.Tensor
) -> dict[str, Any]:
    """Return the initial optimizer state for one parameter.

    The optimizer runs a trial step on a copy of the parameter, with a zero gradient. The step counters in the
    resulting state are then reset.
    """
    # The values are copied, because some optimizers keep a master copy of the parameter in their state.
    stand_in = torch.nn.Parameter(parameter.detach().clone())
    stand_in.grad = torch.zeros_like(stand_in)
    if isinstance(optimizer, torch.optim.SparseAdam):
        stand_in.grad = stand_in.grad.to_sparse()
    group["params"] = [stand_in]
    # Schedule-free optimizers and others count their steps in the groups, also in the empty ones.
    before = [dict(each) for each in optimizer.param_groups]
    if group.get("weight_decay") is not None:
        group["weight_decay"] = 0.0  # L2 decay would change the moments.
    try:
        with torch.no_grad():
            # The unwrapped function bypasses step hooks and the schedulers' counters.
            inspect.unwrap(type(optimizer).step)(optimizer)
    except Exception as e:
        raise ConfigError(
            f"the state of {type(optimizer).__name__} could not be created by a trial step with "
            f"zero gradients: {e}"
        ) from e
    finally:
        for each, entries in zip(optimizer.param_groups, before, strict=True):
            each.clear()
            each.update(entries)
        group["params"] = []
        state: dict[str, Any] = optimizer.state.pop(stand_in, {})
    for key, value in (("step", 0), ("mu_product", 1), ("mu", 1), ("eta", group.get("lr"))):
        if key in state and value is not None:
            _set(state, key, value)
    return state


def _set(state: dict[str, Any], key: str, value: Any) -> None:
    if isinstance(state[key], torch.Tensor):
        state[key].copy_(torch.as_tensor(value))
    else:
        state[key] = type(state[key])(value)


def is_zero(optimizer: object) -> bool:
    """Return whether an optimizer is torch's ZeroRedundancyOptimizer, whose import is slow."""
    return type(optimizer).__name__ == "ZeroRedundancyOptimizer"


def save_zero(optimizer: Any) -> dict[str, Any]:
    """Return this rank's shard of a ZeroRedundancyOptimizer, whose own `state_dict` needs all shards."""
    _copy_options(optimizer, optimizer.optim)
    prepare_optimizer_state(optimizer.optim)
    return {_SHARD: optimizer.optim.state_dict()}


def _copy_options(source: torch.optim.Optimizer, target: torch.optim.Optimizer) -> None:
    for theirs, own in zip(source.param_groups, target.param_groups, strict=True):
        own.update({key: value for key, value in theirs.items() if key != "params"})


def load_optimizer_state(
    optimizer: torch.optim.Optimizer, state_dict: dict[str, Any], *, adopts: bool = False
) -> None:
    """Load a state dict and keep the dtype of each state tensor.

    torch casts floating-point state to the dtype of its parameter. That would round the float32 moments of a
    bfloat16 model, and the receiving replica would diverge from its source. If a sharded parameter gets an
    unsharded tensor, as from a single-process checkpoint, each rank takes its shard.

    With `adopts`, an optimizer of bitsandbytes may keep the given tensors, as torch's optimizers do.
    """
    if _SHARD in state_dict:
        local = nested_optimizers(optimizer)["optim"]
        load_optimizer_state(local, state_dict[_SHARD])
        _copy_options(local, optimizer)
        return
    if not {"state", "param_groups"} <= state_dict.keys():  # The optimizer has a layout of its own.
        optimizer.load_state_dict(state_dict)
        return
    order = parameters_of(optimizer)
    ids = [i for group in state_dict["param_groups"] for i in group["params"]]
    states = dict(state_dict["state"])  # Some entries may not belong to a parameter.
    states |= {
        i: {key: _part(value, parameter) for key, value in state_dict["state"][i].items()}
        for parameter, i in zip(order, ids, strict=False)  # torch reports a mismatch below.
        if isinstance(state_dict["state"].get(i), dict)
    }
    moments = _take_moments(optimizer, states, zip(order, ids, strict=False))
    if type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict:  # It does not keep the ids.
        groups = [{**group, "params": _Ids(group["params"])} for group in state_dict["param_groups"]]
        state_dict = {**state_dict, "param_groups": groups}
    with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)():  # torch 2.16 warns otherwise.
        optimizer.load_state_dict({**state_dict, "state": states})
    for parameter, key, value, kept in moments:
        optimizer.state[parameter][key] = _load_moment(optimizer, parameter, value, kept, adopts=adopts)
    for parameter, i in zip(order, ids, strict=True):
        given = states.get(i, {})
        loaded = optimizer.state.get(parameter, {})
        if isinstance(given, dict):
            for key, value in given.items():
                mine = loaded.get(key)
                if (
                    isinstance(value, torch.Tensor)
                    and isinstance(mine, torch.Tensor)
                    and mine.dtype != value.dtype
                ):
                    loaded[key] = value.to(device=mine.device)


def _take_moments(
    optimizer: torch.optim.Optimizer, states: dict[Any, Any], places: Iterable[tuple[torch.Tensor, Any]]
) -> list[tuple[torch.Tensor, str, torch.Tensor, torch.Tensor | None]]:
    """Remove the moments of an optimizer of bitsandbytes from `states`, because it would copy them all.

    Return each with its parameter, its key, and the optimizer's own tensor if that can hold it.
    """
    found = []
    if hasattr(optimizer, "get_state_buffer"):
        for parameter, i in places:
            entries = states.get(i, {})
            nested = {key: dict(value) for key, value in entries.items() if isinstance(value, dict)}
            entries.update(
                nested
            )  # Newer releases keep the moments in a nested dict, which belongs to the caller.
            for holder, key in product((entries, *nested.values()), _MOMENTS):
                if key in holder:
                    value = holder.pop(key)
                    own = optimizer.state.get(parameter, {}).get(key)
                    fits = own is not None and (own.shape, own.dtype) == (value.shape, value.dtype)
                    # Paged memory is never freed, so it is used again.
                    is_kept = fits and (own.data_ptr() == value.data_ptr() or getattr(own, "is_paged", False))
                    found.append((parameter, key, value, own if is_kept else None))
    return found


def _load_moment(
    optimizer: Any, parameter: torch.Tensor, value: torch.Tensor, kept: torch.Tensor | None, *, adopts: bool
) -> torch.Tensor:
    """Return a tensor with the values of a moment, in paged memory if the optimizer would use that."""
    if kept is None and optimizer.is_paged and value.shape == parameter.shape:
        kept = optimizer.get_state_buffer(parameter, dtype=value.dtype)
    return value.to(parameter.device, copy=not adopts) if kept is None else kept.copy_(value)


class _Ids(list[object]):
    """The ids of a group's parameters. torch searches them for each tensor that it loads."""

    @cached_property
    def _set(self) -> set[object]:
        return set(self)

    def __contains__(self, item: object) -> bool:
        return item in self._set


def _part(value: Any, parameter: torch.Tensor) -> Any:
    """Cut a full optimizer state tensor down to this rank's shard.

    This applies if `parameter` is a DTensor and `value` is an ordinary tensor of the same shape. Any other
    value is returned unchanged.
    """
    if not isinstance(parameter, DTensor) or not isinstance(value, torch.Tensor):
        return value
    if isinstance(value, DTensor) or value.shape != parameter.shape:
        return value
    return distribute_tensor(value.to(parameter.device), parameter.device_mesh, parameter.placements)
