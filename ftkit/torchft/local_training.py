"""Give DiLoCo and LocalSGD the behavior that torchft's programs rely on, under the switch.

torchft calls a program's state callbacks only within a step of the inner optimizer, and a replica holds up no
peer before its first step. A replica therefore joins in its first inner step, and not in `__enter__`.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from types import MethodType
from typing import Any

from ftkit.errors import AlreadyFinished, ConfigError
from ftkit.local import diloco, local_sgd
from ftkit.manager import Manager, register_with_job, state_of
from ftkit.torchft.overrides import refuse_overrides
from ftkit.torchft.switched_manager import Manager as SwitchedManager

_OWN_WAY = "its local training runs the rounds on a thread of its own"
_POLL_S = 0.05


def _as_one_state(manager: Manager) -> Manager:
    """Combine all registered callbacks into the one pair that local training sends to a joiner."""
    state = state_of(manager)
    names = [name for name in state.names if name != "ftkit"]
    if names not in ([], ["user"]) and not state.objects.by_name:
        parts = {name: part for name in names if (part := state.take(name))}
        contexts = list(state.around_load)
        state.around_load.clear()  # They belong to these parts, so the round thread must not enter them.

        def load(saved: Any) -> None:
            with ExitStack() as stack:
                for context in contexts:
                    stack.enter_context(context())
                for name, (load_part, _) in parts.items():
                    load_part(saved[name])

        state.register("user", load, lambda: {name: save() for name, (_, save) in parts.items()})
    return manager


class _JoinsInFirstStep(diloco.DiLoCo):
    """Local training that joins the job when the script first calls the inner optimizer's `step()`."""

    _has_final_round = False  # As in torchft, each replica ends with its own weights, which hold its steps.
    _is_pending = False
    """Whether the script is in the `with` block, but has not joined yet."""

    def __enter__(self) -> Any:
        if self._begun or self._is_pending:
            return super().__enter__()
        refuse_overrides(self, _OWN_WAY, "sync")
        refuse_overrides(self._manager, _OWN_WAY, "allreduce should_commit start_quorum")
        self._is_pending = True
        if isinstance(self._manager, SwitchedManager):
            self._manager.follow(self)
        for optimizer in self._inner:
            # A hook could not join, because that adds hooks while torch iterates over them.
            vars(optimizer)["step"] = MethodType(self._joining(optimizer.step), optimizer)
        self._guards = [optimizer.register_step_pre_hook(self._refuse_step) for optimizer in self._inner]
        if self._awaits_late_starters:
            register_with_job(self._manager)
        return self

    def _joining(self, step: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(step)
        def join_and_step(_: object, *first: Any, **given: Any) -> Any:
            if self._is_pending and self._join():
                # These gradients belong to the weights that this replica had before it received the job's.
                self._hide_gradients(self._trained())
            return step(*first, **given)

        return join_and_step

    def _refuse_step(self, *_: object) -> None:
        raise ConfigError(
            "call optimizer.step() itself in the `with` block, not a method that was stored before"
        )

    def _stop_pending(self) -> None:
        self._is_pending = False
        for guard in self._guards:
            guard.remove()

    def _join(self) -> bool:
        """Join the job, and return whether that has moved this replica to a later round."""
        before = self._manager.current_step()
        self._stop_pending()
        super().__enter__()
        return self._manager.current_step() > before

    def meet(self) -> bool:
        """Join the job for the script's own `start_quorum`. Return False after the first inner step."""
        if self._is_pending:
            self._join()
        return bool(self._hooks) and not self.local_step

    def vote(self) -> None:
        """Run one round for the script's own `should_commit`, which counts as a step in torchft too."""
        self._syncing = 1
        try:
            self._look_in()
        finally:
            self._syncing = 0

    def _look_in(self) -> None:
        if self._is_pending:  # The script has called `sync`, or draws from ftkit's loader.
            self._join()
        super()._look_in()

    def __exit__(self, kind: Any, error: Any, trace: Any) -> None:
        try:
            if self._hooks and error is None and self._awaits_late_starters:
                with suppress(AlreadyFinished):
                    self._wait_for_late_starters()
        finally:
            self._stop_pending()
            super().__exit__(kind, error, trace)

    @property
    def _awaits_late_starters(self) -> bool:
        """Whether this replica may wait at its end. Spares never join, and ranks would have to agree."""
        settings = self._manager.settings
        has_spares = bool(settings.max_replicas)
        return settings.group_world_size == 1 and not (
            settings.alone or has_spares or self._peers.checkpoints
        )

    def _wait_for_late_starters(self) -> None:
        """Serve the result to the replicas that have entered their block but not joined, for up to `timeout`.

        They would otherwise find the job finished, and torchft's programs expect no exit from a step.
        """
        deadline = time.monotonic() + self._manager.settings.timeout
        # A replica may already be a member, and still lack the script's state.
        late = (self._peers.registered() or set()) - {self._manager.replica_id, *self.last_round.members}
        while late and time.monotonic() < deadline:
            are_members = late.issubset(self._peers.members())
            self._rounds.look()
            self._round_thread.check()
            if are_members and self._rounds.in_quorum:
                return
            time.sleep(_POLL_S)
            late &= self._peers.registered() or late


class DiLoCo(_JoinsInFirstStep):
    """DiLoCo with torchft's merge, which drops the updates that a replica makes during a round."""

    def __init__(self, manager: Manager, *first: Any, **given: Any) -> None:
        given.setdefault("keep_overlap", False)
        super().__init__(_as_one_state(manager), *first, **given)


class LocalSGD(_JoinsInFirstStep, local_sgd.LocalSGD):
    """LocalSGD for a manager with any number of state callbacks."""

    def __init__(self, manager: Manager, *first: Any, **given: Any) -> None:
        super().__init__(_as_one_state(manager), *first, **given)
