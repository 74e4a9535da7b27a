"""Observe how an undisturbed script stores gathered rows, because a fault changes their number."""

from __future__ import annotations

from collections.abc import Callable

import torch

from ftkit.portcheck.recorder import UpdateRecorder
from ftkit.portcheck.torch_inside import surround, surround_builtin
from ftkit.runtime.step.passes import Passes


def watch_queues(recorder: UpdateRecorder) -> None:
    """Set `Update.num_gathered` and `Update.queue_places` in the records of this process."""

    def gather(original: Callable[..., None], passes: Passes, num_rows: int, own_start: int) -> None:
        recorder.update.num_gathered = num_rows
        original(passes, num_rows, own_start)

    def assign(original: Callable[..., None], tensor: torch.Tensor, index: object, value: object) -> None:
        original(tensor, index, value)
        update = recorder.update
        for part in index if isinstance(index, tuple) else (index,):
            is_bounded = isinstance(part, slice) and part.start is not None and part.stop is not None
            if update.num_gathered and is_bounded and part.stop - part.start == update.num_gathered:
                update.queue_places.add(int(part.start))

    surround(Passes, "note_gathered", gather)
    surround_builtin(torch.Tensor, "__setitem__", assign)
