"""Let a benchmark call a method of its running trainers, through JSON files beside their journal.

A call waits in its file until a trainer takes it, so it also reaches a process that is still starting.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

RELEASED = "released"
"""Once a file of this name lies beside the journal, trainers that have only answered calls train freely."""


def call(
    folder: Path, numbers: Sequence[int], wait_for: Callable[..., None], method: str, *args: object
) -> list[Any]:
    """Call a method of the trainers with these numbers at once, and return their results in that order."""
    for number in numbers:
        _put(folder / f"{number}.call", [method, args])
    answers = [folder / f"{number}.answer" for number in numbers]
    wait_for(lambda: all(path.exists() for path in answers), f"the trainers to finish `{method}`")
    return [_take(path) for path in answers]


def answer(folder: Path, number: int, trainer: object) -> None:
    """Carry out the call that waits for the trainer with this number, if there is one."""
    if (path := folder / f"{number}.call").exists():
        method, args = _take(path)
        _put(path.with_suffix(".answer"), getattr(trainer, method)(*args))


def _put(path: Path, content: object) -> None:
    """Write a file that is never seen half written."""
    path.with_suffix(".draft").write_text(json.dumps(content))
    path.with_suffix(".draft").rename(path)


def _take(path: Path) -> Any:
    content = json.loads(path.read_bytes())
    path.unlink()
    return content
