"""Stop a script that has broken out of its loop alone, before the code after the loop uses the model.

A replica that may not decide can take a `break` that its peers do not take, for example because a metric
stands still in its rehearsal. Python ignores an exception from a generator that a `break` closes. The script
is therefore stopped when it next runs a model, reads a model's state, or asks whether it should save.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress

from torch.utils.hooks import RemovableHandle

from ftkit.process.exit_code import has_crashed
from ftkit.runtime.checks.batch_check import UncopiedHook
from ftkit.runtime.joining.copy_ahead import CopyAhead
from ftkit.runtime.state.registry import StateRegistry


class LoneExit:
    """Watches the models after the script has left a loop that the job is still in."""

    def __init__(self, state: StateRegistry, copy_ahead: CopyAhead, stop: Callable[[], None]) -> None:
        """`stop` raises an exception unless the script may go on."""
        self._state = state
        self._copy_ahead = copy_ahead
        self._stop = stop
        self._hooks: ExitStack | None = None

    def watch(self, num_loops_left: int) -> None:
        """Record that the script has left its outermost loop alone, as the last of so many."""
        copy = self._copy_ahead.result
        # A script with several loops must pass through those that its peers have left before.
        if copy is not None and copy.num_loops_left >= num_loops_left:
            return
        self._hooks, hook = ExitStack(), UncopiedHook(lambda _: self.check())
        for model in self._state.models():
            before_save: Callable[..., RemovableHandle] = model.register_state_dict_pre_hook
            with suppress(RuntimeError):  # TorchScript modules do not accept hooks.
                self._hooks.enter_context(model.register_forward_pre_hook(hook, prepend=True))
                self._hooks.enter_context(before_save(hook))

    def check(self) -> None:
        """Stop the script if it has left its loop alone. An exception that has ended the loop stands."""
        if self._hooks is not None and not (self._state.in_callback or has_crashed()):
            self.close()
            self._stop()

    def close(self) -> None:
        """Stop watching, for example because the script has entered a loop again."""
        hooks = self._hooks
        self._hooks = None
        if hooks is not None:
            hooks.close()
