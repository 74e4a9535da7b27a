"""Build the modules that `import torchft` gives once the switch is on.

They have the names of `ftkit.torchft`, except where that package has released a behavior that differs from
torchft's. This module defines the optimizer among those.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec
from numbers import Real
from typing import Any

import torch

import ftkit.torchft
from ftkit.errors import ConfigError
from ftkit.manager import state_of
from ftkit.runtime.state.optimizer_state import members_of
from ftkit.runtime.state.tree import map_tensors
from ftkit.torchft import groups, replica
from ftkit.torchft.lighthouse import LighthouseServer
from ftkit.torchft.local_training import DiLoCo, LocalSGD
from ftkit.torchft.switched_manager import Manager


class Optimizer(torch.optim.Optimizer):
    """An optimizer that only begins each step and votes on it, as torchft's does.

    Unlike ftkit's wrapper, it averages no gradient, and the replicas compare the optimizer only once this
    wrapper begins a step. torchtitan 0.3 relies on that, because it also creates the wrapper under DiLoCo,
    and around an optimizer that calls the wrapper.

    A joiner receives the parameter groups' current numbers, such as the learning rate. That release's
    own state has those of its start, because it caches the optimizer's `state_dict`.
    """

    def __init__(self, manager: Manager, optim: torch.optim.Optimizer) -> None:
        self.manager = manager
        self.optim = optim
        manager.note_optimizer(optim)
        self._received: Any = None
        state = state_of(manager)
        number = sum(name.startswith(replica.GROUPS) for name in state.names)
        state.register(f"{replica.GROUPS} {number}", self._load_groups, self._save_groups)
        state.around_load.append(self._groups_last)

    def _groups(self) -> list[dict[str, Any]]:
        return [group for member in members_of(self.optim) for group in member.param_groups]

    def _save_groups(self) -> object:
        """Return copies, because a heal writes into them, and the script may overwrite the originals."""
        numbers = [{key: one for key, one in group.items() if _is_numbers(one)} for group in self._groups()]
        return map_tensors(numbers, lambda tensor: tensor.detach().clone())

    def _load_groups(self, saved: Any) -> None:
        self._received = saved

    @contextmanager
    def _groups_last(self) -> Iterator[None]:
        """Apply the received numbers after the script's own state, in whichever order the parts load."""
        self._received = None
        yield
        if self._received is not None:
            for group, numbers in zip(self._groups(), self._received, strict=True):
                group.update({key: _replaced(group.get(key), value) for key, value in numbers.items()})

    def __getattr__(self, name: str) -> Any:
        if name == "optim":
            raise AttributeError(name)
        return getattr(self.optim, name)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Begin a step, and reset the gradients."""
        self.manager.declare_optimizers()
        self.manager.start_quorum()
        self.optim.zero_grad(set_to_none)

    def step(self, closure: Any = None) -> Any:
        """Update the parameters if the replicas agree that the step has succeeded."""
        if closure is not None:
            raise ConfigError("torchft's Optimizer takes no closure; ftkit.Optimizer does")
        self.manager.note_turn(self.optim)
        if self.manager.should_commit():
            try:
                self.optim.step()
            except BaseException as error:
                self.manager.finish_step(error)
                raise
            self.manager.finish_step()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped optimizer."""
        return self.optim.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the wrapped optimizer."""
        self.optim.load_state_dict(state_dict)


def _is_numbers(value: object) -> bool:
    """Return whether a value is a number, a tensor with one number, or a tuple of these, such as `betas`."""
    if isinstance(value, tuple):
        return all(map(_is_numbers, value))
    if isinstance(value, torch.Tensor):
        return value.numel() == 1
    return isinstance(value, Real) and not isinstance(value, bool)


def _replaced(own: Any, received: Any) -> Any:
    """Return the received numbers. A tensor is filled in place, because a CUDA graph may read its memory."""
    if isinstance(own, tuple) and isinstance(received, tuple):
        return tuple(map(_replaced, own, received))
    if isinstance(own, torch.Tensor) and isinstance(received, torch.Tensor):
        own.detach().copy_(received)
        return own
    return received


_REPLACED = {
    "DiLoCo": DiLoCo,
    "ErrorSwallowingProcessGroupWrapper": groups.ErrorSwallowingProcessGroupWrapper,
    "LighthouseServer": LighthouseServer,
    "LocalSGD": LocalSGD,
    "Manager": Manager,
    "Optimizer": Optimizer,
    "OptimizerWrapper": Optimizer,
    "ProcessGroup": groups.ProcessGroup,
    "ProcessGroupBabyGloo": groups.ProcessGroupGloo,
    "ProcessGroupBabyNCCL": groups.ProcessGroupNCCL,
    "ProcessGroupDummy": groups.ProcessGroupDummy,
    "ProcessGroupGloo": groups.ProcessGroupGloo,
    "ProcessGroupNCCL": groups.ProcessGroupNCCL,
    "ProcessGroupWrapper": groups.ProcessGroupWrapper,
    "ReconfigureOptions": groups.ReconfigureOptions,
    "create_store_client": groups.create_store_client,
    "reconfigure_with_store": groups.reconfigure_with_store,
}


def replace_torchft() -> None:
    """Put torchft's package and its submodules into `sys.modules`."""
    names = {name: getattr(ftkit.torchft, name) for name in ftkit.torchft.__all__} | _REPLACED
    for path in ("torchft", *(f"torchft.{name}" for name in ftkit.torchft.MODULES)):
        module = sys.modules[path] = module_from_spec(ModuleSpec(path, None, is_package=True))
        # torch inspects the files of all modules, and fails on one whose `__file__` is None.
        vars(module).update(names, __getattr__=ftkit.torchft.__getattr__, __file__=ftkit.torchft.__file__)
        parent, _, name = path.rpartition(".")
        if parent:
            setattr(sys.modules[parent], name, module)
