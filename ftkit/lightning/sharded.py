"""Shard a LightningModule over the processes of each replica group with FSDP2.

Lightning calls `training_step` instead of the module's `forward`, so the root cannot be an FSDP unit. With
`shard=True`, each child module becomes one unit, and so does each item of a `ModuleList`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn

from ftkit.algorithms.hsdp import shard
from ftkit.data.proxy import patched
from ftkit.errors import ConfigError
from ftkit.lightning.lightning_inside import unwrap_optimizer
from ftkit.lightning.ranks import (
    RanksOfGroup,
    load_whole_model,
    tell_first,
    whole_model,
    whole_optimizer,
)
from ftkit.lightning.strategy import ReplicaStrategy
from ftkit.preparation.group import any_in_group
from ftkit.preparation.numbers import average_statistics, clip_alike
from ftkit.preparation.prepared import is_sharded
from ftkit.runtime.state.optimizer_state import load_optimizer_state
from ftkit.runtime.state.registry import reshard


class GroupStrategy(RanksOfGroup, ReplicaStrategy):
    """The Trainer's strategy for replica groups in which each process holds a shard of the model."""

    _averaged_at = 0
    """The step at which BatchNorm's running statistics were last averaged."""

    def setup(self, trainer: Any) -> None:
        """Set up the model, the optimizers, and gradient averaging across the replicas."""
        reshard(self.lightning_module)  # otherwise a second fit's optimizers would get the gathered weights
        loops = (trainer.validate_loop, trainer.test_loop, trainer.predict_loop)
        for loop in (trainer.fit_loop.epoch_loop.val_loop, *loops):
            loop.inference_mode = False  # weights gathered in an evaluation are reused in training
        super().setup(trainer)
        if trainer.state.fn == "fit":
            self._until_teardown.enter_context(patched(self.precision_plugin, clip_grad_by_norm=self._clip))

    def _clip(self, optimizer: Any, clip_val: float) -> None:
        parameters = [*self.precision_plugin.main_params(optimizer)]
        norm = nn.utils.get_total_norm([p.grad for p in parameters if p.grad is not None])
        clip_alike(self._fit_manager, parameters, clip_val, norm)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a validation step, after averaging BatchNorm's running statistics across the replicas.

        The buffers of a sharded model are not broadcast, so they differ between replicas. Without averaging,
        the replicas would get different validation results. They might then choose different learning rates.
        """
        manager = self._reachable
        if manager is not None and self._averaged_at != manager.current_step():
            self._averaged_at = manager.current_step()
            average_statistics(manager, self.lightning_module)
        return super().validation_step(*args, **kwargs)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Broadcast a value from rank `src`, or within this replica if it cannot reach the others now."""
        if (isinstance(obj, bool) and self.joined) or not any_in_group(self._reachable is None):
            return super().broadcast(obj, src)
        return tell_first(obj)


class ShardedStrategy(GroupStrategy):
    """The `GroupStrategy` for `shard=True`, which shards the model itself."""

    def model_to_device(self) -> None:
        """Move the model to this process's device. Do nothing if `configure_model` has sharded the model."""
        if not is_sharded(self.lightning_module):
            super().model_to_device()

    def _setup_model(self, model: Any) -> Any:
        """Shard the model before the optimizers are created, unless `configure_model` has done so."""
        module = self.lightning_module
        if self._trainer.state.fn == "fit" and not is_sharded(module):
            own = [name for name, _ in module.named_parameters(recurse=False)]
            if own:
                raise ConfigError(
                    "FtkitStrategy(shard=True) cannot shard parameters that belong directly to the "
                    f"LightningModule; move {', '.join(own)} into a submodule"
                )
            for part in _parts(module):
                shard(part, mesh=self._mesh)
        return model

    # -- checkpoints hold the full model -------------------------------------------------------------------

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Gather the full model for a checkpoint; all processes of the group must call this."""
        return whole_model(self.lightning_module)

    def optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        """Gather an optimizer's full state."""
        return whole_optimizer(unwrap_optimizer(optimizer))

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        """Load this process's shard of the model."""
        load_whole_model(self.lightning_module, checkpoint["state_dict"], strict)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load this process's shard of each optimizer's state."""
        for optimizer, state in zip(self.optimizers, checkpoint["optimizer_states"], strict=True):
            load_optimizer_state(optimizer, state)


def _parts(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the child modules that have parameters, descending into ModuleList and ModuleDict."""
    for part in module.children():
        if isinstance(part, nn.ModuleList | nn.ModuleDict):
            yield from _parts(part)
        elif any(True for _ in part.parameters()):
            yield part
