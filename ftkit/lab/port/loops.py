"""Observe two mistakes in the loops of an undisturbed script, whose effects do not reveal their cause."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Any

import torch

from ftkit.frameworks.prepared import PreparedLoader
from ftkit.lab.port.recorder import Recorder
from ftkit.lab.port.torch_inside import surround
from ftkit.loop.driver import Loops


def watch_loops(recorder: Recorder) -> None:
    """Set `Update.miscounts` and `Update.divides_evaluation` in the records of this process."""

    def steps(original: Callable[..., Generator[int]], *args: Any) -> Iterator[int]:
        previous = None
        with closing(original(*args)) as numbers:
            for number in numbers:
                recorder.update.miscounts |= previous not in (None, number - 1)
                previous = number
                yield number

    def batches(original: Callable[..., Iterator[Any]], loader: PreparedLoader) -> Iterator[Any]:
        update = recorder.update
        draws, layers, backwards = update.num_draws, update.num_layers, update.num_backwards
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
    for name in ("backward", "grad"):
        recorder.count(torch.autograd, name, "num_backwards")
