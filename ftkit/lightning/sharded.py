"""Split the model of a Lightning script over the processes of each replica group, by FSDP2.

Lightning calls `training_step`, never the module itself. So the modules within it are sharded, each as a
whole, and the blocks of each `ModuleList` one by one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn

from ftkit.algorithms.hsdp import shard
from ftkit.errors import ConfigError
from ftkit.frameworks.numbers import average_statistics
from ftkit.lightning.ranks import (
    RanksOfGroup,
    is_sharded,
    load_whole_model,
    tell_first,
    whole_model,
    whole_optimizer,
)
from ftkit.lightning.strategy import ReplicaStrategy
from ftkit.runtime.optimizer_state import load_optimizer_state
from ftkit.runtime.state import reshard


class ShardedStrategy(RanksOfGroup, ReplicaStrategy):
    """A replica is a group of processes, which hold a part of the model each."""

    shards = True
    _averaged_at = 0
    """The step at which BatchNorm's running statistics were last averaged."""

    def model_to_device(self) -> None:
        """Move the model to the device of this process, unless `configure_model` has sharded it there."""
        if not is_sharded(self.lightning_module):
            super().model_to_device()

    def _setup_model(self, model: Any) -> Any:
        """Shard before the optimizers are made, unless `configure_model` has done so."""
        module, trainer = self.lightning_module, self._trainer
        reshard(module)  # else the optimizers of another fit would get the gathered weights
        loops = (trainer.validate_loop, trainer.test_loop, trainer.predict_loop)
        for loop in (trainer.fit_loop.epoch_loop.val_loop, *loops):
            loop.inference_mode = False  # what it gathers is used in training
        if trainer.state.fn == "fit" and not is_sharded(module):
            own = [name for name, _ in module.named_parameters(recurse=False)]
            if own:
                raise ConfigError(f"put {', '.join(own)} into a module of its own: only modules are sharded")
            for part in _parts(module):
                shard(part, mesh=self._mesh)
        return model

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Average BatchNorm's statistics first, because the buffers of a sharded model are not broadcast.

        Otherwise the groups would get different results, and might change their learning rates differently.
        """
        manager = self._reachable
        if manager is not None and self._averaged_at != manager.current_step():
            self._averaged_at = manager.current_step()
            average_statistics(manager, self.lightning_module)
        return super().validation_step(*args, **kwargs)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return what the first process of this group has; what replicas decide is told by one of them."""
        if isinstance(obj, bool) and self.joined:
            return super().broadcast(obj, src)
        return tell_first(obj)

    def barrier(self, name: str | None = None) -> None:
        """Wait for the other processes of this group, and then for the other groups."""
        RanksOfGroup.barrier(self, name)
        ReplicaStrategy.barrier(self, name)

    # -- checkpoints are whole, as those of one process ----------------------------------------------------

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Gather the model for a checkpoint; all processes of the group call it."""
        return whole_model(self.lightning_module)

    def optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        """Gather an optimizer's state."""
        return whole_optimizer(getattr(optimizer, "_optimizer", optimizer))  # Lightning wraps it

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        """Take this process's part of the model."""
        load_whole_model(self.lightning_module, checkpoint["state_dict"], strict)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Take this process's part of each optimizer's state."""
        for optimizer, state in zip(self.optimizers, checkpoint["optimizer_states"], strict=True):
            load_optimizer_state(optimizer, state)


def _parts(module: nn.Module) -> Iterator[nn.Module]:
    """Return the modules with parameters right within this one, looking into lists."""
    for part in module.children():
        if isinstance(part, nn.ModuleList | nn.ModuleDict):
            yield from _parts(part)
        elif any(True for _ in part.parameters()):
            yield part
