"""Run the script's hooks once between two batches of a step, although a failed step is repeated.

With gradient accumulation, `on_train_batch_end` and the next `on_train_batch_start` run before the vote. They
may update an EMA or a counter, and a failed step keeps those changes. The state therefore records how many of
these pairs it contains. A repeat runs only the further ones, and a replica that joins skips the earlier ones.
A repeat with fewer batches than the failed step keeps the effects of the surplus pairs. A repeat does not
end the epoch if a hook returns -1, and it leaves out the callbacks that derive from one of Lightning's own.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from ftkit.data.proxy import patched
from ftkit.lightning import lightning_inside as inside
from ftkit.lightning.attributes import is_from_lightning


class BatchHooks:
    """The batch hooks of the module and of the script's own callbacks."""

    def __init__(self, num_batches: Callable[[], int]) -> None:
        """`num_batches` returns how many batches of the running step have begun."""
        self._num_batches = num_batches
        self.num_done = 0
        """After how many batches of a failed step the hooks have run."""
        self._skipping = ExitStack()

    def load(self, trainer: Any, num_done: int) -> None:
        """Skip the hooks that a received state contains, until the step is committed."""
        self.clear()
        self.num_done = num_done
        if num_done:
            for owner in (*_own_callbacks(trainer), trainer.lightning_module):
                hooks = {
                    name: partial(self._unless_done, getattr(owner, name)) for name in inside.BATCH_HOOKS
                }
                self._skipping.enter_context(patched(owner, **hooks))

    def clear(self) -> None:
        """Run all hooks from now on."""
        self.num_done = 0
        self._skipping.close()

    def _unless_done(self, hook: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return None if 0 < self._num_batches() <= self.num_done else hook(*args, **kwargs)

    def run_in_repeat(self, trainer: Any, output: Any, before: Any, batch: Any) -> None:
        """Run the hooks between the batch `before`, which gave `output`, and the one that was just drawn."""
        if self._num_batches() - 1 > self.num_done:
            inside.run_batch_hooks(trainer, _own_callbacks(trainer), output, before, batch)


def _own_callbacks(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.callbacks if not is_from_lightning(callback)]
