"""Mark the phases of a script that are known to be slow, so that they are not mistaken for a hang."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

from ftkit.config import values
from ftkit.errors import ConfigError
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.activity.timer import StepTimer, Use

_USES = {"data": Use.DATA, "checkpoint": Use.CHECKPOINT, "saving": Use.CHECKPOINT}
"""The names of the sections whose time does not count as computing."""


@contextmanager
def section(
    progress: ProgressReporter, timer: StepTimer, name: str, timeout: float | str | None
) -> Iterator[None]:
    """Mark the `with` block as a named phase of the script, with its own time limit.

    The keeper then does not mistake the slow phase for a hang. See `Manager.section`.
    """
    if not (isinstance(name, str) and name):
        raise ConfigError(f"the name of a section must be a string that is not empty, got {name!r}")
    outer = progress.section
    try:
        limit = outer[1] if timeout is None else cast(float, values.seconds(above=0)(timeout))
    except (TypeError, ValueError) as error:
        raise ConfigError(f"the timeout of section {name!r} is invalid: {error}") from None
    progress.enter_section(name.encode(), limit)
    try:
        with timer.spend(_USES.get(name, Use.COMPUTE)):
            yield
    finally:
        progress.enter_section(*outer)
