"""Find, add and remove reparametrizations, which compute a module's tensor from other tensors.

This covers pruning, parametrizations, and the older hooks of `weight_norm` and `spectral_norm`. Adding one
here creates only placeholder tensors. The caller then corrects their shapes, and the state transfer fills in
their values.
"""

from __future__ import annotations

import warnings
from typing import Any

import torch
from torch import nn
from torch.nn.utils import parametrize, prune
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from ftkit.runtime.state.structure.specs import HookSpec
from ftkit.runtime.state.torch_inside import children_of, hook_table, parameters_of, pruned_name

PRUNE = "prune"

_KINDS: dict[str, tuple[Any, Any, Any]] = {
    PRUNE: (prune.identity, prune.remove, ("_orig",)),
    "weight_norm": (nn.utils.weight_norm, nn.utils.remove_weight_norm, ("_v", "_g")),
    "spectral_norm": (nn.utils.spectral_norm, nn.utils.remove_spectral_norm, ("_orig",)),
}
"""Maps each kind of hook to its add function, its remove function and its parameter suffixes.

For example, `weight_norm` creates parameters with the suffixes `_v` and `_g`. The parameter with the first
suffix has the shape of the tensor that the hook computes.
"""


def describe_hook(hook: object) -> HookSpec | None:
    """Return the `HookSpec` of a pruning, `weight_norm` or `spectral_norm` hook, or None for other hooks."""
    if isinstance(hook, prune.BasePruningMethod):
        return HookSpec(PRUNE, pruned_name(hook))  # the mask holds the result of all pruning so far
    if isinstance(hook, WeightNorm):
        return HookSpec("weight_norm", hook.name, {"dim": hook.dim})
    if isinstance(hook, SpectralNorm):
        options = {"dim": hook.dim, "n_power_iterations": hook.n_power_iterations, "eps": hook.eps}
        return HookSpec("spectral_norm", hook.name, options)
    return None


def hooks_of(module: nn.Module) -> list[HookSpec]:
    """Return a module's pruning, `weight_norm` and `spectral_norm` hooks, in the order in which they run."""
    return [spec for hook in hook_table(module, "forward_pre").values() if (spec := describe_hook(hook))]


def parametrizations_of(module: nn.Module) -> dict[str, nn.Module]:
    """Return the list of parametrizations of each parametrized tensor of this module."""
    if "parametrizations" not in children_of(module) or not parametrize.is_parametrized(module):
        return {}
    return dict(module.get_submodule("parametrizations").named_children())


def match(module: nn.Module, hooks: list[HookSpec], parametrized: list[str]) -> None:
    """Add and remove a module's reparametrizations until they match the given description.

    Each new parametrization starts as `nn.Identity`. The caller replaces it later, like any other submodule.
    """
    for name in parametrizations_of(module).keys() - parametrized:
        parametrize.remove_parametrizations(module, name)
    for hook in reversed(hooks_of(module)):
        if hook not in hooks:
            _KINDS[hook.kind][1](module, hook.name)
            _drop_load_hooks(module, hook.name)
    for hook in hooks:
        if hook not in hooks_of(module):
            _ensure(module, hook.name)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", FutureWarning)  # the script has chosen the deprecated form
                _KINDS[hook.kind][0](module, hook.name, **hook.options)
    for name in parametrized:
        if not parametrize.is_parametrized(module, name):
            _ensure(module, name)
            parametrize.register_parametrization(module, name, nn.Identity(), unsafe=True)


def _drop_load_hooks(module: nn.Module, name: str) -> None:
    """Remove the load hook that `remove_spectral_norm` leaves behind.

    That hook would make `load_state_dict` demand the spectral norm's tensors, which no longer exist.
    """
    for key, wrapped in list(hook_table(module, "load_state_dict_pre").items()):
        owner = getattr(getattr(wrapped, "hook", wrapped), "fn", None)
        if isinstance(owner, SpectralNorm) and owner.name == name:
            del hook_table(module, "load_state_dict_pre")[key]


def _ensure(module: nn.Module, name: str) -> None:
    """Add a placeholder parameter `name` if the module lacks it, so that it can be reparametrized."""
    if getattr(module, name, None) is None:
        parameters_of(module)[name] = nn.Parameter(torch.ones(1, 1, 1, 1, 1))


def recompute(module: nn.Module) -> None:
    """Recompute the tensors that a module's hooks derive from its parameters, such as pruned weights."""
    for hook in list(hook_table(module, "forward_pre").values()):
        if isinstance(hook, prune.BasePruningMethod | WeightNorm):  # `SpectralNorm` would change its buffers
            hook(module, ())


def underived_parameters(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return a module's own parameters with the names and shapes from before any reparametrization.

    For example, the parameter `weight_orig` of a pruned layer is returned as `weight`.
    """
    found: dict[str, torch.Tensor] = {n: p for n, p in parameters_of(module).items() if p is not None}
    for name, chain in parametrizations_of(module).items():
        if originals := list(underived_parameters(chain).values()):
            found[name] = max(originals, key=torch.Tensor.numel)
    hooks = hooks_of(module)
    for hook in sorted(hooks, key=lambda hook: -len(hook.name)):  # a derived tensor may be derived again
        parts = [found.pop(hook.name + suffix, None) for suffix in _KINDS[hook.kind][2]]
        if parts[0] is not None:
            found[hook.name] = parts[0]
    return found
