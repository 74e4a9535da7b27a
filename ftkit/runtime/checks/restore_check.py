"""Stop a job in its first steps if a new process could not restore its state.

Optimizers and other objects create their state in the first update, so the transfer at step 0 does not show
whether that state can be sent. Without this check, the job would find out at its first failure.

docs/gpus.md lists the limits of sharded tensor subclasses, such as quantized weights.
"""

from __future__ import annotations

from itertools import filterfalse

import torch
from torch.distributed.tensor import DTensor

from ftkit.core.rank import Rank
from ftkit.core.role import Role
from ftkit.errors import ConfigError, FtkitError
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.garbage import rare_collections
from ftkit.runtime.state.moments import is_hidden
from ftkit.runtime.state.registry import Save, StateRegistry
from ftkit.runtime.state.tree import tensors_in
from transport import UnsupportedState
from transport.state.subclasses import is_wrapper, recipe_of
from transport.state.tree import flatten

_STEPS = (2, 32)
"""After how many steps of this process the check is due. A loss scaler may skip the first updates."""


class RestoreCheck(Feature):
    """Runs a `StateProbe` between data-parallel steps."""

    in_local_training = False  # It runs its own probe, on the training thread (L6).

    def __init__(self, state: StateRegistry, rank: Rank) -> None:
        self._probe = StateProbe(state.save_for_check, self._unusual_state)
        self._state = state
        self._rank = rank

    def before_step(self) -> None:
        """Check the state if that is due."""
        rank = self._rank
        has_healed = rank.plan is not None and rank.plan.heals
        self._probe.at(rank.version.step, may_save=rank.role is Role.MEMBER, has_healed=has_healed)

    def _unusual_state(self) -> list[torch.Tensor]:
        """Return the optimizers' tensors that may be subclasses. A trial step creates the sharded ones."""
        optimizers = filterfalse(is_hidden, self._state.optimizers())  # torch's own have no such tensors.
        entries = (entry for optimizer in optimizers for entry in optimizer.state.values())
        unusual = [e for e in entries if type(e) is not dict or {*map(type, e.values())} != {torch.Tensor}]
        return [tensor for tensor in tensors_in(unusual) if not isinstance(tensor, DTensor)]


class StateProbe:
    """Collects the state after this process's first updates, and looks for what cannot be restored."""

    def __init__(self, save: Save, optimizer_state: Save) -> None:
        self._save = save
        self._optimizer_state = optimizer_state
        self._is_lazy: bool | None = None
        """Whether the optimizers began without tensors that only they can create."""
        self._due: set[int] = set()

    def at(self, step: int, *, may_save: bool = True, has_healed: bool = False) -> None:
        """Raise a `ConfigError` if the check is due and fails. All ranks of a group check together (H5).

        The first call must precede the first update. If this process `has_healed` from peers that had
        trained by then, the heal replaces the first check, for which all members would wait.
        """
        if self._is_lazy is None:
            self._is_lazy = not self._without_recipe()
            is_proven = has_healed and step >= _STEPS[0]
            self._due = {step + steps for steps in (_STEPS[1:] if is_proven else _STEPS)}
        if step not in self._due or not may_save:
            return
        self._due.remove(step)
        try:
            self._check(self._save())
        except UnsupportedState as error:
            raise ConfigError(f"a replica that joins or resumes could not restore the {error}") from None
        except FtkitError:
            raise
        except Exception as error:  # The script's callbacks raise errors of any type.
            raise ConfigError(
                f"could not collect the state that a join or a resume needs: {error!r}"
            ) from error

    @rare_collections()
    def _check(self, saved: object) -> None:
        flatten(saved)
        missing = set(map(id, self._without_recipe())) if self._is_lazy else set()
        for tensor in (tensor for tensor in tensors_in(saved) if id(tensor) in missing):
            raise UnsupportedState(
                "an optimizer",
                f"a new process cannot create its {type(tensor).__qualname__}. Create the optimizer's state "
                "during the setup, or use an optimizer without tensor subclasses. An unsharded subclass also "
                "works if it is defined at a module's top level and __tensor_flatten__ returns plain values",
            )

    def _without_recipe(self) -> list[torch.Tensor]:
        """Return the optimizer state that a receiver cannot create."""
        return [t for t in tensors_in(self._optimizer_state()) if is_wrapper(t) and recipe_of(t) is None]
