"""Let Lightning's closure run all of a rank's batches under the setting `planned_batch`.

Lightning's loop, its batch hooks and its logs see only the rank's own batch. `training_step`, the transfer
hooks and `backward` also run for each extra batch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ftkit.data.part_watch import Marks, marks_of
from ftkit.data.parts import Parts, PlannedPart
from ftkit.data.proxy import patched
from ftkit.errors import ConfigError
from ftkit.lightning import lightning_inside as inside
from ftkit.manager import Manager, passes_of
from ftkit.runtime.features.batch_check import tensors_within
from ftkit.runtime.state.seeds import global_generators, seed, seeded

_EDITED = (
    "with planned_batch, on_train_batch_start must not edit the batch, because that hook does not see the "
    "batches that a rank runs for absent replicas. Move the edit to on_after_batch_transfer or training_step"
)


def _transfer_key(part: PlannedPart) -> str:
    return f"{part.key}/transfer"


class PartRunner:
    """Runs the parts of one fit's batches in a job that may lack a replica."""

    def __init__(self, manager: Manager, trainer: Any) -> None:
        self._trainer = trainer
        self._passes = passes_of(manager)
        self._parts: Parts | None = None
        self._own: tuple[Any, Marks] | None = None
        """The own batch as the transfer has left it. It is None while that batch is on its way."""

    def begin_transfer(self, parts: Parts) -> None:
        """Seed the hooks that Lightning calls next, for the own batch of a draw."""
        self._parts = parts
        self._own = None
        seed(_transfer_key(parts.members[-1]), global_generators())

    def end_transfer(self, batch: Any) -> None:
        """Record a batch that Lightning has moved to the device, if it is that own batch."""
        if self._parts is not None and self._own is None:
            self._own = batch, marks_of([*tensors_within(batch)])
            seed(self._parts.key, global_generators())

    def make_closure(self, make: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return Lightning's closure for a batch, extended to all parts of the latest draw."""
        closure = make(*args, **kwargs)
        closure.closure = partial(self._run, closure, closure.closure)
        return closure

    def _run(self, closure: Any, run: Callable[[], Any]) -> Any:
        parts = self._parts
        plugin = self._trainer.precision_plugin
        module = self._trainer.lightning_module
        assert parts is not None, "a batch was drawn"
        assert self._own is not None, "it was moved to the device"
        own, marks = self._own
        if marks.versions and not marks.matches(marks_of([*tensors_within(own)])):
            raise ConfigError(_EDITED)
        self._own = (
            own,
            marks_of(()),
        )  # LBFGS calls the closure again, after `training_step` has had the batch.
        # `on_after_backward` runs once, because it would otherwise see the sum of only some parts.
        with inside.reset_beforehand(closure), patched(plugin, post_backward=lambda loss, _: loss):
            for part in parts.run():
                is_own = part is parts.members[-1]
                log = partial(self._log, module.log) if is_own else lambda *_, **__: None
                extra = [] if is_own else [self._transfer(part)]
                with patched(self._trainer.strategy, extra_batch=extra), patched(module, log=log):
                    result = run()
        if result.closure_loss is not None:
            plugin.post_backward(result.closure_loss, module)
        return result

    def _transfer(self, part: PlannedPart) -> Any:
        if not part.is_moved:
            with seeded(_transfer_key(part), global_generators()):
                part.batch = inside.transfer(self._trainer, part.batch)
                part.is_moved = True
        return part.batch

    def _log(self, log: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with self._passes.planned.allowing_collectives():
            log(*args, **kwargs)
