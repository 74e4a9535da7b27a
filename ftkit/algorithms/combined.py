"""Present several optimizers as one, for `ftkit.Optimizer(manager, [muon, adamw])`."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from ftkit.errors import ConfigError
from ftkit.runtime.state.optimizer_state import load_optimizer_state, needs_closure, parameters_of


class CombinedOptimizer(torch.optim.Optimizer):
    """An optimizer that steps several other optimizers in order. They must not share parameters."""

    def __init__(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        # The constructor of the base class is not called, because the members own all groups and state.
        self.optimizers = list(optimizers)
        if not self.optimizers:
            raise ConfigError("the list of optimizers is empty")
        taken: set[torch.Tensor] = set()
        for member in self.optimizers:
            name = type(member).__name__
            if not isinstance(member, torch.optim.Optimizer) or "_runtime" in vars(member):
                raise ConfigError(f"the list must contain unwrapped torch optimizers, but has a {name}")
            if needs_closure(member):
                raise ConfigError(
                    f"{name} needs a closure, so it cannot be in a list of optimizers; wrap it in its own "
                    "ftkit.Optimizer"
                )
            if not taken.isdisjoint(parameters_of(member)):
                raise ConfigError(f"{name} shares a parameter with an earlier optimizer in the list")
            taken.update(parameters_of(member))
        first, last = self.optimizers[0], self.optimizers[-1]
        self.defaults = {
            key: value
            for key, value in first.defaults.items()
            if all(key in member.defaults for member in self.optimizers)
        }
        # Step hooks run before the first update and after the last one.
        self._optimizer_step_pre_hooks = first._optimizer_step_pre_hooks
        self._optimizer_step_post_hooks = last._optimizer_step_post_hooks

    def __iter__(self) -> Iterator[torch.optim.Optimizer]:
        return iter(self.optimizers)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The parameter groups of all the optimizers. A scheduler may change the values in them."""
        return [group for member in self for group in member.param_groups]

    @property
    def state(self) -> ChainMap[torch.Tensor, Any]:  # type: ignore[override]
        """A view of the state of all the optimizers."""
        return ChainMap(*(dict(member.state) for member in self))

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients of all the optimizers."""
        for member in self:
            member.zero_grad(set_to_none)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Evaluate the closure once, then step each optimizer."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for member in self:
            member.step()
        return loss

    def train(self) -> None:
        """Call `train()` on each optimizer that has this method, such as a schedule-free optimizer."""
        for member in self:
            getattr(member, "train", lambda: None)()

    def eval(self) -> None:
        """Call `eval()` on each optimizer that has this method."""
        for member in self:
            getattr(member, "eval", lambda: None)()

    def state_dict(self) -> dict[str, Any]:
        """Return the state dicts of the optimizers, in order."""
        return {"optimizers": [member.state_dict() for member in self]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load what `state_dict` returned."""
        saved = state_dict.get("optimizers", ())
        if len(saved) != len(self.optimizers):
            raise ValueError(
                "cannot load the optimizer state dict, because it was not saved from a list of "
                f"{len(self.optimizers)} optimizers"
            )
        for member, state in zip(self, saved, strict=True):
            load_optimizer_state(member, state)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raise `ConfigError`, because it is unclear which optimizer should get the new group."""
        raise ConfigError(
            "this object wraps several optimizers; call add_param_group() on one of the original optimizers"
        )

    def __repr__(self) -> str:
        return repr(self.optimizers)
