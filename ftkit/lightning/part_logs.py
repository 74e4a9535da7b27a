"""Let `self.log(..., sync_dist=True)` cover the batches of all planned ranks.

The ranks exchange such values before each vote, so each of them holds the job's totals of the epoch. Those
totals are a part of the replicated state, and a failure loses none of them. Any other value is that of the
rank's own batch, as under DDP.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec
import torch
from msgspec.structs import replace

from ftkit.algorithms.torch_inside import outside_compiler
from ftkit.data.drawn import LoadedPart
from ftkit.data.proxy import patched
from ftkit.lightning import lightning_inside as inside
from ftkit.manager import Manager, adapter_interface, passes_of
from ftkit.preparation.numbers import try_exchange
from ftkit.runtime.feature import Feature

_REDUCTIONS: dict[str, Callable[[list[float]], float]] = {"sum": sum, "max": max, "min": min}
_OPTIONS = ("prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx")


class _Entry(msgspec.Struct, frozen=True, array_like=True):
    """One call of `self.log` for one batch."""

    draw: int
    """Counts the loops over parts since the last exchange."""
    slot: int
    hook: str
    name: str
    value: Any
    is_double: bool
    batch_size: int
    reduction: str
    options: dict[str, bool]


def _unchanged(value: Any, **_: object) -> Any:
    return value


def _reduced(entries: list[_Entry]) -> float:
    values = [entry.value for entry in entries]
    reduce = _REDUCTIONS.get(entries[0].reduction)
    return float(sum(values) / len(values) if reduce is None else reduce(values))


class PartLogs(Feature):
    """Collects the values that the parts log, and gives Lightning their reduction over the planned ranks."""

    def __init__(self, manager: Manager, trainer: Any) -> None:
        self._manager = manager
        self._planned = passes_of(manager).planned
        self._trainer = trainer
        self._entries: list[_Entry] = []
        self._num_draws = 0
        self._epoch = 0
        self._totals: dict[str, tuple[float, int]] = {}
        """For each key, the epoch's value and number of samples. A mean is kept as a weighted sum."""
        self._running: tuple[LoadedPart, Any, bool] | None = None
        self._untraced = outside_compiler(self._log)  # A compiled module must always find the same function.
        adapter_interface(manager).add_feature(self)

    @contextmanager
    def collecting(self, part: LoadedPart, batch: Any, *, is_own: bool) -> Iterator[None]:
        """Collect what the block logs for one part."""
        running = part, batch, is_own
        with (
            patched(self, _running=running),
            patched(inside.logged_totals(self._trainer), log=self._untraced),
        ):
            yield

    def _log(self, hook: str, name: str, value: Any, **options: Any) -> None:
        assert self._running is not None, "a part is running"
        part, batch, is_own = self._running
        is_shared = options["sync_dist"] and not options["rank_zero_only"] and torch.is_tensor(value)
        reduction = getattr(options["reduce_fx"], "__name__", str(options["reduce_fx"])).lower()
        if not is_shared or reduction not in ("mean", "avg", *_REDUCTIONS):
            if is_own:
                inside.log(self._trainer, hook, name, value, **options)
        elif part.counts:
            size = options["batch_size"]
            if size is None:
                is_weighted = options["on_epoch"] and reduction not in _REDUCTIONS
                size = inside.batch_size_of(self._trainer, batch) if is_weighted else 1
            place = self._num_draws, part.slot, hook, name
            chosen = {option: bool(options[option]) for option in _OPTIONS}
            is_double = value.dtype is torch.float64
            kept = value.detach().clone()  # The next part would overwrite the output of a CUDA graph.
            self._entries.append(_Entry(*place, kept, is_double, int(size), reduction, chosen))

    def share(self) -> None:
        """Log the values of a loop over parts. They are this rank's own until the step's last batch."""
        latest = [entry for entry in self._entries if entry.draw == self._num_draws]
        self._num_draws += 1
        if inside.accumulates(self._trainer):  # An exchange would make the ranks wait for each other.
            for entry in latest:
                self._show(entry, entry.value)
            return
        entries = self._exchange()
        self._entries = []
        self._num_draws = 0
        if self._epoch != self._trainer.current_epoch:
            self._epoch = self._trainer.current_epoch
            self._totals = {}
        by_key: defaultdict[str, list[_Entry]] = defaultdict(list)
        for entry in sorted(entries, key=lambda entry: (entry.draw, entry.slot)):
            by_key[f"{entry.hook}.{entry.name}"].append(entry)
        for key, found in by_key.items():
            last = found[-1]
            dtype = torch.float64 if last.is_double else torch.get_default_dtype()
            value = _reduced([entry for entry in found if entry.draw == last.draw])
            self._show(last, torch.tensor(value, dtype=dtype, device=self._trainer.strategy.root_device))
            if last.options["on_epoch"]:
                inside.set_logged_total(self._trainer, key, *self._add(key, found))

    def _exchange(self) -> list[_Entry]:
        """Return the entries of all ranks, or this rank's own if the step has failed."""
        own = [replace(entry, value=float(entry.value)) for entry in self._entries]
        with self._planned.own_collectives():
            answers = try_exchange(self._manager, msgspec.msgpack.encode(own)) or []
        return [entry for one in answers for entry in msgspec.msgpack.decode(one, type=list[_Entry])] or own

    def _add(self, key: str, entries: list[_Entry]) -> tuple[float, int]:
        """Add a step's entries to the totals of a key, and return those."""
        before, count = self._totals.get(key, (None, 0))
        reduce = _REDUCTIONS.get(entries[0].reduction)
        values = [entry.value * (1 if reduce else entry.batch_size) for entry in entries]
        total = (reduce or sum)(values if before is None else [before, *values])
        self._totals[key] = total, count + sum(entry.batch_size for entry in entries)
        return self._totals[key]

    def _show(self, entry: _Entry, value: torch.Tensor) -> None:
        """Give Lightning a value that it must not reduce over the ranks again."""
        options = {"reduce_fx": entry.reduction, "batch_size": entry.batch_size, **entry.options}
        inside.log(
            self._trainer, entry.hook, entry.name, value, sync_dist=True, sync_dist_fn=_unchanged, **options
        )

    def save_entries(self) -> Mapping[str, object]:
        """Return the totals of the epoch."""
        return {"logged": json.dumps([self._epoch, self._totals])}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Continue with the job's totals, and forget the values of the running step."""
        self._epoch, totals = json.loads(entries.get("logged", "[0, {}]"))
        self._totals = {key: (total, count) for key, (total, count) in totals.items()}
        self._entries = []
        self._num_draws = 0
