"""Implement the Trainer's collective operations over the current replicas."""

from __future__ import annotations

from typing import Any

import torch

from ftkit.algorithms.gather import all_gather
from ftkit.errors import ConfigError
from ftkit.lightning.objects import broadcast
from ftkit.lightning.options import TIMER_REFUSAL, refuse_group
from ftkit.lightning.sections import Sections
from ftkit.manager import Manager, adapter_interface, note_final_hooks
from ftkit.preparation.numbers import gather, reduce

_OWN_BARRIERS = ("pre_setup", "post_setup", "run-stage", "_CheckpointConnector.resume_end")
"""Lightning's barriers before the loop. If they waited, a replica that hangs there would stop the job."""
_LIBRARIES = ("lightning.", "pytorch_lightning.", "ftkit.")
"""The packages whose hooks lose nothing with the writer, because they save through the strategy."""


class StrategyCollectives(Sections):
    """The methods of the strategy through which replicas exchange values."""

    @property
    def _reachable(self) -> Manager | None:
        """The manager if this replica can run a collective with the others right now, and otherwise None.

        For example, the value is None before the first step, during the sanity check, and after an interrupt.
        """
        if self.manager is None or not self.joined or self._shared.script.is_alone:
            return None
        if adapter_interface(self.manager).is_left_out(on_all_ranks=True):
            return None
        trainer = self.lightning_module.trainer
        return None if trainer.sanity_checking or trainer.interrupted else self.manager

    def on_train_end(self) -> None:
        """Remember the writer of the script's own hooks, because the next collective may elect another."""
        super().on_train_end()
        module = self.lightning_module
        hooks = [type(owner).on_train_end for owner in (module, *module.trainer.callbacks)]
        if self.manager is not None and not all(hook.__module__.startswith(_LIBRARIES) for hook in hooks):
            note_final_hooks(self.manager)

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over the replicas.

        During evaluation the reduction is always the mean, because each replica has seen all samples.
        """
        refuse_group(group)
        manager = self._reachable
        trains = self.lightning_module.trainer.training
        if manager is None or not isinstance(tensor, torch.Tensor):
            return tensor
        if not (trains or tensor.is_floating_point()):
            return tensor  # for example a loader's length, which a joining replica reads later than its peers
        return reduce(manager, tensor, str(reduce_op or "sum") if trains else "mean")

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        """Stack the tensors of all replicas.

        In evaluation, the result holds only this replica's tensor, because each replica reads all samples.
        Tensors of different lengths cannot be stacked, so they are joined into one as well.
        """
        refuse_group(group)
        own = (tensor if sync_grads else tensor.detach())[None]
        if self.manager is not None and self._in_training_step:
            return all_gather(self.manager, own, mesh=self._mesh).rows
        manager = self._reachable
        if manager is None or not self.lightning_module.trainer.training:
            return own
        parts = gather(manager, tensor)
        is_ragged = len({part.shape[:1] for part in parts}) > 1  # A joiner has collected fewer rows.
        return torch.cat(parts)[None] if is_ragged else torch.stack(parts)

    def barrier(self, name: str | None = None) -> None:
        """Wait for the other replicas.

        There is no wait outside a running fit, or in the middle of a training step.
        """
        if name == "train_dataloader()" and self.manager is not None:
            self.loaders.begin_setup()
        # A joining replica sets up its loaders later than its peers, and a save has already waited.
        if str(name).endswith(("_dataloader()", ".save_checkpoint")):
            return
        if (
            name not in _OWN_BARRIERS
            and self.manager is not None
            and not adapter_interface(self.manager).joined
        ):
            self.manager.barrier()  # The script has called it in a hook such as `setup`.
        manager = self._reachable
        if manager is not None and not adapter_interface(manager).in_step:
            manager.barrier()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the value that the replica with rank `src` has passed.

        Outside the training loop, nothing is sent, and `obj` is returned.
        """
        if isinstance(obj, bool) and self.joined:
            accumulates = self.lightning_module.trainer.accumulate_grad_batches > 1
            if accumulates and self._num_batches and not self._in_training_step:
                raise ConfigError(TIMER_REFUSAL)
            return self.reduce_boolean_decision(obj and self.global_rank == src, all=False)
        manager = self._reachable
        return obj if manager is None else broadcast(manager, obj, src)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Return whether `decision` is True on all replicas, or on any replica if `all` is False."""
        manager = self._reachable
        if manager is None:
            return decision
        fraction = float(reduce(manager, torch.tensor(float(decision)), "mean"))
        return fraction == 1.0 if all else fraction > 0.0
