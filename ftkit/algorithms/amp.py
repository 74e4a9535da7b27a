"""Keep the loss scale of mixed-precision training equal on all replicas.

The scale changes only after a committed step. Replicas with different scales would average gradients that are
multiplied by different factors.
"""

from __future__ import annotations

from typing import Any

import torch

from ftkit.errors import ConfigError
from ftkit.manager import Manager, passes_of, wrapper_interface


class GradScaler(torch.amp.GradScaler):
    """A version of torch's GradScaler that keeps the loss scale equal on all replicas.

    A joining replica receives the scale from its peers, and the scale changes only after committed steps.
    Infinities in a step that was not committed are ignored, because they may come from a failed all-reduce
    and differ between replicas.

    Args:
        manager: the manager of this replica.
        device: the device type of the gradients.
        name: distinguishes several scalers in one job.
        kwargs: the arguments of torch's GradScaler, such as `init_scale`, `growth_interval` and `enabled`.

    Raises:
        ConfigError: the first argument is not a manager, as in torch's `GradScaler("cuda")`.
    """

    def __init__(
        self, manager: Manager, device: str = "cuda", *, name: str = "grad_scaler", **kwargs: Any
    ) -> None:
        if not callable(getattr(manager, "register_state_dict_fn", None)):
            shown = repr(manager) if isinstance(manager, str | torch.device) else type(manager).__name__
            raise ConfigError(
                f"ftkit's GradScaler takes the manager first, but got {shown}: "
                'write GradScaler(manager, "cuda")'
            )
        super().__init__(device, **kwargs)
        self._passes = passes_of(manager)
        self._passes.share_scale()
        self._passes.norms.follow(self)
        self._committed = False
        self._lost = False
        """Whether a training step has failed since the last `update`.

        With several optimizers, one failed `step` call is enough. `update` then keeps the loss scale as it
        is.
        """
        manager.register_state_dict_fn(name, self._load, self.state_dict)
        manager.on_commit(lambda: self._vote(True))
        manager.on_abort(lambda: self._vote(False))
        wrapper_interface(manager).on_give_up(self._forget)

    def _vote(self, committed: bool) -> None:
        self._committed = committed

    def _is_committed(self) -> bool:
        """Return whether the replicas agreed to apply the last training step.

        A commit hook normally records that decision. With several optimizers, however, the hook does not run
        until the last optimizer has stepped. This method therefore also reads the decision directly.
        """
        updates = self._passes.updates
        return self._committed or (updates.is_incomplete and updates.committed)

    def _forget(self) -> None:
        """Reset the scaler after a training step was abandoned, and keep the loss scale.

        torch allows only one `unscale_` call per step. The abandoned step may already have made that call.
        """
        self._lost = False
        if self.is_enabled() and self._scale is not None:
            super().update(self.get_scale())

    def _load(self, state: Any) -> None:
        if state or self.is_enabled():
            self.load_state_dict(state)

    def unscale_(self, optimizer: torch.optim.Optimizer) -> None:
        """Finish averaging the gradients, and then unscale them, so that all replicas see the same values."""
        self._passes.end()
        super().unscale_(optimizer)
        self._passes.updates.mark_averaged()

    def step(self, optimizer: torch.optim.Optimizer, *args: Any, **kwargs: Any) -> float | None:
        """Call the optimizer's `step`, which updates the parameters if the replicas commit the step.

        The update is skipped if the averaged gradients contain an infinity or NaN.
        """
        self._passes.norms.follow(self)  # Each optimizer may have its own scaler.
        self._passes.end()
        result = super().step(optimizer, *args, **kwargs)
        self._lost = self._lost or not self._is_committed()
        return result

    def update(self, new_scale: float | torch.Tensor | None = None) -> None:
        """Adjust the loss scale as torch does. After a failed step, keep the scale unchanged."""
        if (self._lost or not self._is_committed()) and self.is_enabled():
            new_scale = self.get_scale()  # This clears the records but keeps the scale and growth count.
        self._lost = False
        super().update(new_scale)
