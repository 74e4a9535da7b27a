"""Fail a script whose last saved model lacks steps that a later round has averaged.

Only the final round shows that a save was the last one and came too early. The script may also save again
after its `with` block, which an exception would prevent. The process therefore fails only at its exit.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.utils.hooks import RemovableHandle

from ftkit.errors import FINAL_EXIT
from ftkit.process.exit_code import before_thread_pools_close, note_final_save, unsaved_code
from ftkit.runtime.checks.batch_check import UncopiedHook

logger = logging.getLogger(__name__)

_LACKS_STEPS = (
    "the weights that the script has read or saved in its last global_parameters() block lack the last steps "
    "of the job, because the final round came later. Call sync() on all replicas before that block, or save "
    "after the `with` block of LocalSGD or DiLoCo"
)


class _SaveHook(UncopiedHook):
    """A pre-hook of `state_dict` that also reports when its module is pickled or copied."""

    def __init__(self, on_save: Callable[[], None]) -> None:
        super().__init__(lambda _: on_save())
        self._on_save = on_save

    def register(self, modules: Sequence[Any]) -> list[RemovableHandle]:
        """Add this hook to the modules."""
        return [module.register_state_dict_pre_hook(self) for module in modules]

    def __reduce__(self) -> tuple[Any, ...]:
        self._on_save()
        return super().__reduce__()


class LastSave:
    """The script's last save of its model, if no inner step has followed it."""

    def __init__(self, modules: Sequence[nn.Module]) -> None:
        self._modules = modules
        self._exists = False
        self._is_outdated = False
        self._hooks: list[RemovableHandle] = []

    def forget(self) -> None:
        """Record that the last save is not meant to be the final one."""
        self._exists = False
        self._is_outdated = False
        if self._hooks:  # They stay registered, because torch may be iterating over them.
            self._hooks = []
            note_final_save(self._name, 0)

    def note_round(self) -> None:
        """Record that a round has changed the global parameters."""
        self._is_outdated = self._exists

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Record a block that reads the model as a save, unless it only runs forward passes."""
        seen: set[str] = set()
        saves = _SaveHook(lambda: seen.add("save"))
        evaluates = UncopiedHook(lambda _: seen.add("forward"))
        hooks = saves.register(self._modules)
        hooks += [module.register_forward_pre_hook(evaluates) for module in self._modules]
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()
        if seen != {"forward"}:
            self.forget()
            self._exists = True

    def fail_if_outdated(self) -> None:
        """Make this process exit with an error if the save lacks steps, unless the script saves again."""
        if self._is_outdated:
            self._hooks = _SaveHook(self.forget).register(self._modules)
            note_final_save(self._name, FINAL_EXIT)
            before_thread_pools_close(self._report)

    @property
    def _name(self) -> str:
        return f"the model of {id(self)}"

    def _report(self) -> None:
        if self._is_outdated and unsaved_code():
            logger.error(_LACKS_STEPS)
