"""Divide the evaluation of a script that loops over `ftkit.parts(loader)` and adds up with `PlannedSum`.

A batch's result is the list of the values that the script has added for it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import torch
from torch.utils.data import DataLoader

from ftkit.data.sources.sharding import sharder_of, unsharded, world_size_of
from ftkit.data.sources.streamed import iterate_whole
from ftkit.errors import ConfigError
from ftkit.manager import Manager, adapter_interface, holds_shards
from ftkit.preparation.evaluation.division import DividedPass
from ftkit.preparation.evaluation.sharded import ShardedPass
from ftkit.preparation.parts.planned_sum import PlannedSum, evaluating, unused_sums

_WITH_GRADIENTS = (
    "`ftkit.parts(loader)` divides an evaluation, so it must run under torch.no_grad(). To train, loop over "
    "the loader itself, and pass each of its items to `ftkit.parts`"
)


def is_loader(value: object) -> bool:
    """Return whether `value` is torch's loader, a prepared one, or Fabric's wrapper of that."""
    return issubclass(type(value), DataLoader) or hasattr(type(value), "begin_evaluation")


def _pass_over(source: Any, manager: Manager, *, is_prepared: bool) -> DividedPass:
    """Return a pass. The ranks of a sharded replica get different batches only if its sampler says so."""
    sampler = None if is_prepared else sharder_of(source)
    by_group = sampler is None or world_size_of(sampler) != manager.settings.group_world_size
    with nullcontext() if source is None else unsharded(source):
        if holds_shards(manager):
            return ShardedPass(manager, source, lambda: None, by_group=by_group)
        return DividedPass(manager, source, lambda: None)


def evaluate(loader: Any) -> Iterator[Any]:
    """Yield this rank's batches. When the loop has ended, each `PlannedSum` covers all batches."""
    if torch.is_grad_enabled():
        raise ConfigError(_WITH_GRADIENTS)
    is_prepared = hasattr(type(loader), "begin_evaluation")
    source, move = loader.begin_evaluation() if is_prepared else (loader, None)
    device = getattr(loader, "device", None)
    sums = unused_sums()
    numbers = {one: number for number, one in enumerate(sums)}
    added: list[tuple[Any, Any, bool]] = []

    def record(target: PlannedSum, value: Any) -> None:
        value = value.detach().clone() if torch.is_tensor(value) else value
        # A sum that the peers do not know has no number. It cannot be sent, so they evaluate the batch too.
        added.append((numbers.get(target, target), value, torch.is_tensor(value) and not value.is_cpu))

    def run(batch: Any) -> Iterator[Any]:
        if sums:
            adapter_interface(sums[-1].manager).before_validation_batch()
        yield batch if move is None or device is None else move(batch, device)

    with evaluating(sums, record):
        division = _pass_over(source, sums[-1].manager, is_prepared=is_prepared) if sums else None
        if division is None or not division.begin(len(sums)):
            yield from loader if is_prepared else iterate_whole(loader)
        else:
            for position, batch in division.batches():
                yield from run(batch)
                division.results[position] = [*added]
                added.clear()
            for result, batch in division.in_order():
                if result is None:
                    yield from run(batch)
                added += result or []
    for target, value, is_on_gpu in added:
        moved = value.to(torch.accelerator.current_accelerator()) if is_on_gpu and value.is_cpu else value
        (sums[target] if isinstance(target, int) else target).add_evaluated(moved)
