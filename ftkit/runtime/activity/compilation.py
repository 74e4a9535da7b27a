"""Mark each `torch.compile` compilation as a known slow phase, and report one that holds up other replicas.

A replica may have to compile while its peers do not. This module uses undocumented callbacks of torch
(invariant H7).
"""

from __future__ import annotations

import logging
import sys
import time
from contextlib import ExitStack, suppress

from ftkit.core.rank import Rank
from ftkit.process.changes import undo_later
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.activity.sections import section
from ftkit.runtime.activity.timer import StepTimer
from ftkit.runtime.feature import Feature, Numbers

logger = logging.getLogger(__name__)

REPORT_MS = 1000
"""A compilation is reported if it has taken this much longer than the rank's own compilations in the step."""
_RANK_BITS = 20


class Compilations(Feature):
    """Measures this rank's compilations, and finds the longest one of each step through the vote."""

    in_local_training = False  # Nobody waits for an inner step.

    def __init__(self, rank: Rank) -> None:
        self._rank = rank
        self._ms = 0
        """The milliseconds that this rank has spent compiling since its last committed step or heal."""

    def mark(self, progress: ProgressReporter, timer: StepTimer, opened: ExitStack) -> None:
        """Ask `torch.compile` to report when each compilation starts and ends.

        Closing `opened` removes the callbacks.
        """
        handler = getattr(sys.modules.get("torch._dynamo"), "callback_handler", None)
        if handler is None:
            return
        running = opened.enter_context(ExitStack())

        def start(*_: object) -> None:
            timer.has_compiled = True
            running.enter_context(section(progress, timer, "compilation", None))
            running.callback(self._count, time.monotonic())

        def end(*_: object) -> None:
            running.close()

        def remove() -> None:
            with suppress(ValueError):  # `torch.compiler.reset` has removed both
                handler.remove_start_callback(start)
                handler.remove_end_callback(end)

        handler.register_start_callback(start)
        handler.register_end_callback(end)
        undo_later(opened, remove)

    def _count(self, began: float) -> None:
        self._ms += int((time.monotonic() - began) * 1000)

    def on_heal(self) -> None:
        """Forget the compilations for which nobody has waited, such as those of a rehearsal."""
        self._ms = 0

    def _members(self) -> list[str]:
        return [] if self._rank.quorum is None else [entry.replica_id for entry in self._rank.quorum.members]

    def ballot(self) -> Numbers:
        """Return the time spent compiling and this replica's rank, as one integer."""
        own = self._ms and self._ms << _RANK_BITS | self._members().index(self._rank.replica_id)
        return Numbers(job=[own])

    def read_ballot(self, reduced: Numbers) -> None:
        """Name the replica for whose compilation this rank has waited."""
        (longest, rank), own, self._ms = divmod(reduced.job[0], 1 << _RANK_BITS), self._ms, 0
        if longest - own >= REPORT_MS and (name := self._members()[rank]) != self._rank.replica_id:
            text = "this step has waited for %s, which has spent %.1f s in torch.compile"
            logger.warning(text, name, longest / 1000)
