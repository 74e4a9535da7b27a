"""Mark each `torch.compile` compilation as a known slow phase, so that it is not taken for a hang.

A replica that joins later has to compile while its peers do not. This module uses undocumented callbacks of
torch (invariant H7).
"""

from __future__ import annotations

import sys
from contextlib import ExitStack, suppress

from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.activity.sections import section
from ftkit.runtime.activity.timer import StepTimer


def mark_compilations(progress: ProgressReporter, timer: StepTimer, opened: ExitStack) -> None:
    """Ask `torch.compile` to report when each compilation starts and ends.

    Closing `opened` removes the callbacks.
    """
    handler = getattr(sys.modules.get("torch._dynamo"), "callback_handler", None)
    if handler is None:
        return
    running = opened.enter_context(ExitStack())

    def start(*_: object) -> None:
        running.enter_context(section(progress, timer, "compilation", None))

    def end(*_: object) -> None:
        running.close()

    def remove() -> None:
        with suppress(ValueError):  # `torch.compiler.reset` has removed both
            handler.remove_start_callback(start)
            handler.remove_end_callback(end)

    handler.register_start_callback(start)
    handler.register_end_callback(end)
    opened.callback(remove)
