"""Turn SIGTERM, such as the preemption notice of a spot instance, into a graceful exit."""

from __future__ import annotations

import atexit
import math
import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    pass


def install_sigterm(notify: Callable[[], None], opened: ExitStack) -> None:
    """Call `notify` when SIGTERM arrives, until `opened` is closed; a handler of the script is left alone."""
    if threading.current_thread() is not threading.main_thread():
        return
    if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        return  # the script has its own idea

    asked_at = math.inf

    def leave(signum: int, frame: FrameType | None) -> None:
        nonlocal asked_at
        now = time.monotonic()
        asked_at = min(asked_at, now)
        if now > asked_at + 1.0:  # sooner it is the same: of systemd, say, and once more of the launcher
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)  # a second one ends at once
            return
        notify()

    def forget() -> None:
        """Leave the signal to whoever comes next, unless this process is about to end for it."""
        on_main = threading.current_thread() is threading.main_thread()
        if not on_main or signal.getsignal(signal.SIGTERM) is not leave:
            return
        if asked_at == math.inf:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        else:  # at its very end Python would let the same notice kill it, and its exit code be another
            atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)

    signal.signal(signal.SIGTERM, leave)
    opened.callback(forget)
