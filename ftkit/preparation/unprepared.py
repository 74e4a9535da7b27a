"""Refuse an optimizer that updates prepared parameters without waiting for the replicas' vote."""

from __future__ import annotations

import logging
import weakref

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from ftkit.errors import ConfigError
from ftkit.manager import Manager, adapter_interface, refusals_of, state_of, undo_at_shutdown
from ftkit.runtime.state.optimizer_state import calls_closure_once, nested_optimizers, parameters_of

logger = logging.getLogger(__name__)

_UNPREPARED = (
    "the optimizer %s updates a prepared model, but is not prepared itself, so its updates are not protected "
    "against faults and count as no step. Pass every optimizer to ftkit.prepare (or to the framework) before "
    "the first step, and use the returned object. To train further layers later, call add_param_group"
)
_APART = (
    "the optimizer %s and its model are in `state` but not prepared, so each rank trains its own copy, "
    "which a join replaces with a peer's. If the ranks should average its gradients, pass both to "
    "ftkit.prepare. Otherwise remove them from `state`"
)


class OptimizerCheck:
    """Looks at the first update of each optimizer in this process, through torch's global hook."""

    def __init__(self, manager: Manager) -> None:
        self._manager = weakref.ref(manager)
        self._seen: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
        self._named: dict[int, str] = {}
        """The class of each optimizer that has got a warning, by the job's step at that time."""
        handle = register_optimizer_step_pre_hook(self._before_update)
        undo_at_shutdown(manager, handle.remove)

    def _before_update(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or optimizer in self._seen or (manager := self._manager()) is None:
            return
        runtime = adapter_interface(manager)
        if runtime.closed or runtime.in_state_callback() or not runtime.step_members():
            return
        self._seen.add(optimizer)
        declared = state_of(manager).optimizers()
        if optimizer in declared:  # The script may have kept the object that it has passed to `prepare`.
            is_protected = not (runtime.in_step and calls_closure_once(optimizer))
        else:
            is_protected = any(optimizer in nested_optimizers(one).values() for one in declared)
        is_ours = not set(parameters_of(optimizer)).isdisjoint(state_of(manager).declared_parameters())
        if optimizer in declared and state_of(manager).unshared_parameters() >= {*parameters_of(optimizer)}:
            refusals_of(manager).add(_APART % type(optimizer).__name__)
        elif is_ours and not (is_protected or runtime.is_committing):
            # The inner loop of meta-learning updates parameters that a prepared optimizer has too.
            if set(parameters_of(optimizer)).isdisjoint(state_of(manager).optimized()):
                refusals_of(manager).add(_UNPREPARED % type(optimizer).__name__)
            else:
                logger.warning(_UNPREPARED, type(optimizer).__name__)
            self._named[runtime.current_step()] = type(optimizer).__name__

    def end_epoch(self) -> None:
        """Raise `ConfigError` if no prepared optimizer has stepped since an unprepared one did.

        Until then, a warning must do, because the inner loop of meta-learning may have such an optimizer.
        """
        runtime = None if (manager := self._manager()) is None else adapter_interface(manager)
        if runtime is not None and runtime.in_step and (name := self._named.get(runtime.current_step())):
            raise ConfigError(_UNPREPARED % name)
