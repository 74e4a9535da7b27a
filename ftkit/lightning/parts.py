"""Run all of a rank's batches under the setting `planned_batch`.

Lightning's loop and its batch hooks see only the rank's own batch. With automatic optimization, its closure
runs `training_step`, the transfer hooks and `backward` for each extra batch too. With manual optimization,
`training_step` gets the item that `ftkit.parts` opens.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from ftkit.data.drawn import Drawn, LoadedPart, Unloaded
from ftkit.data.proxy import patched
from ftkit.lightning import lightning_inside as inside
from ftkit.lightning.attributes import is_from_lightning
from ftkit.lightning.part_logs import PartLogs
from ftkit.manager import Manager, passes_of
from ftkit.preparation.parts.running import Parts, expect_parts
from ftkit.preparation.parts.traces import Traces
from ftkit.preparation.parts.watch import Marks, marks_of
from ftkit.runtime.checks.batch_check import tensors_within
from ftkit.runtime.state.seeds import global_generators, seed, seeded

_EDITED = (
    "with planned_batch, on_train_batch_start must not edit the batch, because that hook does not see the "
    "batches that a rank runs for absent replicas. Move the edit to on_after_batch_transfer or training_step"
)


def _transfer_key(part: LoadedPart) -> str:
    return f"{part.key}/transfer"


class _ModuleParts(Parts):
    """The parts of a `LightningModule`, whose hooks move each batch, and whose logs cover all batches."""

    def __init__(self, manager: Manager, drawn: Drawn, traces: Traces, trainer: Any, logs: PartLogs) -> None:
        super().__init__(manager, drawn, traces)
        self._trainer = trainer
        self._logs = logs

    def _moved(self, part: LoadedPart, batch: Any) -> Any:
        with seeded(_transfer_key(part), global_generators(self._passes.planned.seed.gpus)):
            return inside.transfer(self._trainer, batch)

    def run(self) -> Generator[tuple[LoadedPart, Any], None, None]:
        with closing(super().run()) as running:
            for part, batch in running:
                with self._logs.collecting(part, batch, is_own=part is self._drawn.parts[-1]):
                    yield part, batch
        self._logs.share()


class PartRunner:
    """Runs the parts of one fit's batches in a job that may lack a replica."""

    def __init__(self, manager: Manager, trainer: Any) -> None:
        self._manager = manager
        self._trainer = trainer
        self._planned = passes_of(manager).planned
        self.logs = PartLogs(manager, trainer)
        self._drawn: Drawn | None = None
        self._marks: Marks | None = None
        """The marks of the own batch after its transfer. They are None while that batch is on its way."""

    @cached_property
    def _traces(self) -> Traces:
        """Undoes the parts. It is created after the model's wrapper, which undoes a failed step first."""
        return Traces(self._manager)

    def begin_transfer(self, draws: Sequence[Drawn]) -> None:
        """Take each loader's latest draw, and seed the hooks that Lightning calls next for the own batch."""
        self._drawn = None
        if not all(draw.key for draw in draws):  # A loader allows no plan.
            return
        parts = [self._combined(alike) for alike in zip(*(draw.parts for draw in draws), strict=True)]
        self._drawn = replace(draws[-1], parts=parts)
        self._traces.note_draw()
        self._traces.include([one for one in self._trainer.callbacks if not is_from_lightning(one)])
        self._marks = None
        seed(_transfer_key(parts[-1]), global_generators(self._planned.seed.gpus))

    def _combined(self, parts: Sequence[LoadedPart]) -> LoadedPart:
        """Return the part that has one planned rank's batch from each loader, as Lightning arranges them."""
        if len(parts) > 1 and any(part.is_filler for part in parts):
            self._planned.object_to(
                "with planned_batch and several training loaders, a planned rank has run out of lanes. "
                "Let the lanes repeat, and limit the number of steps"
            )
        batch = Unloaded(
            lambda: inside.combine(self._trainer, [part.loaded() for part in parts]),
            lambda _: not any(type(part.batch) is Unloaded for part in parts),
        )
        return replace(parts[-1], batch=batch.load() if batch.keeps(None) else batch)

    def end_transfer(self, batch: Any) -> None:
        """Record a batch that Lightning has moved to the device, if it is that own batch."""
        if self._drawn is not None and self._marks is None:
            own = self._drawn.parts[-1]
            own.batch = batch
            own.is_moved = True
            self._marks = marks_of([*tensors_within(batch)])
            seed(self._drawn.key, global_generators(self._planned.seed.gpus))

    def item(self) -> Parts:
        """Return the parts of the latest draw."""
        assert self._drawn is not None, "a batch was drawn"
        assert self._marks is not None, "it was moved to the device"
        now = marks_of([*tensors_within(self._drawn.parts[-1].batch)])
        if self._planned.may_lack and self._marks.versions and not self._marks.matches(now):
            self._planned.object_to(_EDITED)
        self._marks = marks_of(())  # LBFGS calls the closure again, after `training_step` has had the batch.
        return _ModuleParts(self._manager, self._drawn, self._traces, self._trainer, self.logs)

    def for_script(self, batch: Any) -> Any:
        """Return what a `training_step` with manual optimization gets in place of its own batch."""
        if self._drawn is not None and self._planned.may_lack:
            return self.item()
        expect_parts(self._open_plain)
        return batch

    @contextmanager
    def _open_plain(self) -> Iterator[None]:
        """Collect the logs of a step that needs all replicas, because the epoch's totals are kept here."""
        with passes_of(self._manager).plain_part():
            if self._drawn is None:
                yield
                return
            own = self._drawn.parts[-1]
            with self.logs.collecting(own, own.batch, is_own=True):
                yield
        self.logs.share()

    def make_closure(self, make: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return Lightning's closure for a batch, extended to all parts of the latest draw."""
        closure = make(*args, **kwargs)
        if self._drawn is not None:
            closure.closure = partial(self._run, closure, closure.closure)
        return closure

    def _run(self, closure: Any, run: Callable[[], Any]) -> Any:
        plugin = self._trainer.precision_plugin
        parts = self.item()
        # `on_after_backward` runs once, because it would otherwise see the sum of only some parts.
        with (
            inside.reset_beforehand(self._trainer, closure),
            patched(plugin, post_backward=lambda loss, _: loss),
        ):
            for _, batch in parts.run():
                with patched(self._trainer.strategy, part_batch=[batch]):
                    result = run()
        if result.closure_loss is not None:
            plugin.post_backward(result.closure_loss, self._trainer.lightning_module)
        self._trainer.strategy.end_passes()
        return result
