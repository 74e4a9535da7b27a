"""Keep the loss scale equal on all replicas.

It decides when the scale may move: only with a committed step. Replicas with different scales would
average gradients of different units.
"""

from __future__ import annotations

from typing import Any

import torch

from ftkit.errors import ConfigError
from ftkit.manager import Manager, engine_of


class GradScaler(torch.amp.GradScaler):
    """torch's GradScaler whose scale is healed, and moves with committed steps only.

    The infinities found in a step that was not committed may be those of a broken all-reduce, and differ
    from replica to replica.

    Args:
        manager: the manager of this replica.
        device: the device type of the gradients.
        name: tells several scalers of one job apart.
        kwargs: what torch's GradScaler takes (`init_scale`, `growth_interval`, `enabled` …).

    Raises:
        ConfigError: the first argument is no manager, as in torch's `GradScaler("cuda")`.
    """

    def __init__(
        self, manager: Manager, device: str = "cuda", *, name: str = "grad_scaler", **kwargs: Any
    ) -> None:
        if not callable(getattr(manager, "register_state_dict_fn", None)):
            shown = repr(manager) if isinstance(manager, str | torch.device) else type(manager).__name__
            raise ConfigError(
                f"ftkit's GradScaler takes the manager first, and got {shown}: "
                'write GradScaler(manager, "cuda")'
            )
        super().__init__(device, **kwargs)
        self._passes = engine_of(manager).passes
        self._passes.share_scale()
        self._committed = False
        self._lost = False
        """Whether one of several optimizers has lost its step since the last `update`."""
        manager.register_state_dict_fn(name, self._load, self.state_dict)
        manager.on_commit(lambda: self._vote(True))
        manager.on_abort(lambda: self._vote(False))
        engine_of(manager).on_give_up(self._forget)

    def _vote(self, committed: bool) -> None:
        self._committed = committed

    def _is_committed(self) -> bool:
        """Return whether the last vote has succeeded; the commit hook waits for the last optimizer."""
        updates = self._passes.updates
        return self._committed or (updates.is_incomplete and updates.committed)

    def _forget(self) -> None:
        """A step was given up, perhaps after its gradients were unscaled: those of the next are not yet."""
        self._lost = False
        if self.is_enabled() and self._scale is not None:
            super().update(self.get_scale())

    def _load(self, state: Any) -> None:
        if state or self.is_enabled():
            self.load_state_dict(state)

    def unscale_(self, optimizer: torch.optim.Optimizer) -> None:
        """Unscale the averages: what was only accumulated is averaged first, so that all see the same."""
        self._passes.end()
        super().unscale_(optimizer)
        self._passes.updates.mark_averaged()

    def step(self, optimizer: torch.optim.Optimizer, *args: Any, **kwargs: Any) -> float | None:
        """Let the optimizer vote, and update unless the averages hold an infinity."""
        self._passes.end()
        result = super().step(optimizer, *args, **kwargs)
        self._lost = self._lost or not self._is_committed()
        return result

    def update(self, new_scale: float | torch.Tensor | None = None) -> None:
        """Adapt the scale to what this step found; leave it alone when the step was not committed."""
        if (self._lost or not self._is_committed()) and self.is_enabled():
            new_scale = self.get_scale()  # forgets what was found and keeps scale and growth count
        self._lost = False
        super().update(new_scale)
