"""Observe the mistakes in the loops of an undisturbed script, whose effects do not reveal their cause."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import torch

from ftkit.data.lanes.table import LaneTable
from ftkit.loop.driver import Loops
from ftkit.manager import Manager
from ftkit.portcheck.recorder import COLLECTIVES, UpdateRecorder
from ftkit.portcheck.torch_inside import surround
from ftkit.portcheck.variables import callers, is_script
from ftkit.preparation.prepared import PreparedLoader

_READ_VARIABLES = ("os", "collections.abc")
"""The modules through which a script reads a variable, as with `getenv` and `environ.get`."""


def watch_loops(recorder: UpdateRecorder) -> None:
    """Set `Update.miscounts` and `Update.divides_evaluation` in the records of this process."""

    def steps(original: Callable[..., Generator[int]], *args: Any, **kwargs: Any) -> Iterator[int]:
        previous = None
        with closing(original(*args, **kwargs)) as numbers:
            for number in numbers:
                recorder.update.miscounts |= previous not in (None, number - 1)
                previous = number
                yield number

    def batches(original: Callable[..., Iterator[Any]], loader: PreparedLoader) -> Iterator[Any]:
        update = recorder.update
        draws = update.num_draws
        layers = update.num_layers
        backwards = update.num_backwards
        is_complete = False
        try:
            yield from original(loader)
            is_complete = True
        finally:
            has_trained = recorder.update is not update or update.num_backwards > backwards
            # A script may look at one batch, for example to trace the model.
            is_pass = update.num_draws - draws > (0 if is_complete else 1)
            update.divides_evaluation |= is_pass and update.num_layers > layers and not has_trained

    surround(Loops, "steps", steps)
    surround(PreparedLoader, "__iter__", batches)


def watch_calls(recorder: UpdateRecorder) -> None:
    """Note the calls that are no mistakes by themselves, but may explain a difference."""
    measured: set[int] = set()
    prepared: set[int] = set()

    def note(datasets: set[int], loader: object) -> None:
        datasets.add(id(getattr(loader, "dataset", loader)))  # A framework may have copied the loader.
        recorder.update.has_old_length = bool(measured & prepared)

    def length(original: Callable[..., int], loader: object) -> int:
        if is_script(callers()[0]):
            note(measured, loader)
        return original(loader)

    def prepare(original: Callable[..., None], loader: PreparedLoader, *args: Any, **kwargs: Any) -> None:
        original(loader, *args, **kwargs)
        note(prepared, loader)

    def live_size(original: Callable[..., int], manager: Manager) -> int:
        recorder.update.has_live_size |= is_script(callers()[0])
        return original(manager)

    def planned_size(original: Callable[..., int], manager: Manager) -> int:
        first, *others = callers()
        is_property = first.f_code.co_name == "planned_world_size"
        recorder.update.has_planned_size |= is_script(others[0] if is_property else first)
        return original(manager)

    def assign(original: Callable[..., Any], table: LaneTable, *args: Any) -> Any:
        recorder.update.reads_lanes = True
        recorder.update.reads_lanes_in_order |= not table.interleaves
        return original(table, *args)

    def combine(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        update = recorder.update
        has_group = any(isinstance(one, torch.distributed.ProcessGroup) for one in (*args, *kwargs.values()))
        if update.batch and not (update.num_backwards or has_group):
            update.combines_in_replica |= is_script(callers()[0])
        return original(*args, **kwargs)

    def variable(original: Callable[..., str], environ: object, name: str) -> str:
        if name == "WORLD_SIZE":
            reader = next(one for one in callers() if one.f_globals.get("__name__") not in _READ_VARIABLES)
            if is_script(reader):
                place = f"{Path(reader.f_code.co_filename).name}, line {reader.f_lineno}"
                recorder.update.reads_world_size = recorder.update.reads_world_size or place
        return original(environ, name)

    surround(type(os.environ), "__getitem__", variable)
    for name in COLLECTIVES:
        surround(torch.distributed, name, combine)
    surround(torch.utils.data.DataLoader, "__len__", length)
    surround(PreparedLoader, "__init__", prepare)
    surround(LaneTable, "assign", assign)
    surround(Manager, "planned_replicas", planned_size)
    for name in ("data_parallel_size", "num_participants"):
        surround(Manager, name, live_size)
    for name in ("clip_grad_norm_", "clip_grad_value_"):
        recorder.count(torch.nn.utils, name, "num_clips")
