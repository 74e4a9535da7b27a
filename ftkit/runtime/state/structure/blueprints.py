"""Copy an `nn.Module` that was created during training to another replica, without pickle.

The module is sent as a blueprint, which is a dict of its ordinary attributes. For safety, building the copy
imports nothing and calls no constructor. The module's class must already be loaded. It must come from
torch.nn, from the script, or from a package that the model already uses.
"""

from __future__ import annotations

import copy
import enum
import sys
from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch import nn
from torch.nn.utils import parametrize

from ftkit.runtime.state.structure.derived import describe_hook, hooks_of, parametrizations_of
from ftkit.runtime.state.torch_inside import hook_table
from transport.errors import UnsupportedState
from transport.state.tree import flatten

Blueprint = dict[str, Any]

_STANDARD = frozenset(vars(nn.Module()))
_SCRIPT = ("__main__", "__mp_main__")


class NotBuildable(Exception):
    """A module cannot be built from its blueprint; the message gives the reason."""


def name_of(kind: type) -> str:
    """Return the qualified name of a class."""
    return f"{kind.__module__}:{kind.__qualname__}"


def kind_of(module: nn.Module) -> str:
    """Return the name of a module's class, in a form that stays the same during training.

    torch replaces the class of parametrized, FSDP and lazy modules at run time. These changes do not affect
    the result.
    """
    kind: type = (
        parametrize.type_before_parametrizations(module) if parametrizations_of(module) else type(module)
    )
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is not None and issubclass(kind, fsdp.FSDPModule):
        kind = kind.__bases__[-1]
    return name_of(getattr(kind, "cls_to_become", None) or kind)


def package_of(kind: str) -> str:
    """Return the top-level package in the qualified name of a class."""
    return kind.partition(":")[0].partition(".")[0]


def blueprint_of(module: nn.Module) -> Blueprint:
    """Return the plain Python attributes of a module.

    If the module cannot be rebuilt from these attributes, the key "problem" holds the reason.
    """
    found: Blueprint = {"values": {}, "enums": {}, "functions": {}, "problem": ""}
    hooks = (*hook_table(module, "forward_pre").values(), *hook_table(module, "forward").values())
    has_backward_hooks = hook_table(module, "backward") or hook_table(module, "backward_pre")
    if has_backward_hooks or not all(map(describe_hook, hooks)):
        found["problem"] = "it has hooks"
    derived = {hook.name for hook in hooks_of(module)}
    for name, value in vars(module).items():
        if name in _STANDARD or name in derived:
            continue
        if isinstance(value, enum.Enum):
            found["enums"][name] = (name_of(type(value)), value.name)
        elif callable(value) and vars(nn.functional).get(function := getattr(value, "__name__", "")) is value:
            found["functions"][name] = function
        else:
            try:
                flatten(value)
                # A copy, because a heal writes into the tensors that the joiner's own description holds.
                is_tensor = isinstance(value, torch.Tensor)
                found["values"][name] = value.detach().clone() if is_tensor else copy.deepcopy(value)
            except (UnsupportedState, RuntimeError):
                found["problem"] = f"its attribute {name!r} is a {type(value).__name__}"
    return found


def build(kind: str, blueprint: Blueprint, packages: Collection[str]) -> nn.Module:
    """Create a module from its description (blueprint), without parameters, buffers or children.

    `packages` lists the packages that the model already uses. Module classes from them are allowed.
    """
    if blueprint["problem"]:
        raise NotBuildable(blueprint["problem"])
    package = package_of(kind)
    if not (kind.startswith("torch.nn.") or package in _SCRIPT or package in {*packages} - {"torch"}):
        raise NotBuildable(f"its class {kind} is not from torch.nn, the script or a package of the model")
    module: nn.Module = object.__new__(_loaded_class(nn.Module, kind))
    nn.Module.__init__(module)
    set_attributes(module, blueprint)
    return module


def set_attributes(module: nn.Module, blueprint: Blueprint) -> None:
    """Set a module's plain Python attributes from `blueprint`, a result of `blueprint_of`."""
    attributes = dict(blueprint["values"])
    for name, (kind, member) in blueprint["enums"].items():
        attributes[name] = _loaded_class(enum.Enum, kind)[member]
    for name, function in blueprint["functions"].items():
        attributes[name] = getattr(nn.functional, function)
    vars(module).update({name: value for name, value in attributes.items() if name not in _STANDARD})


def _loaded_class(base: type, name: str) -> Any:
    found = next((kind for kind in _subclasses(base) if name_of(kind) == name), None)
    if found is None:
        raise NotBuildable(f"the class {name} is not defined in this process yet")
    return found


def _subclasses(base: type) -> Iterator[type]:
    direct: list[type] = type.__subclasses__(base)
    for kind in direct:
        yield kind
        yield from _subclasses(kind)
