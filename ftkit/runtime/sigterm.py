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


def install_sigterm(notify: Callable[[], None], opened: ExitStack) -> None:
    """Install a SIGTERM handler that calls `notify`. Closing `opened` removes the handler.

    Nothing is installed if the script already has its own handler.
    """
    if threading.current_thread() is not threading.main_thread():
        return
    if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
        return  # The script has installed its own handler.

    asked_at = math.inf

    def leave(signum: int, frame: FrameType | None) -> None:
        nonlocal asked_at
        now = time.monotonic()
        asked_at = min(asked_at, now)
        # Signals within one second count as one request, because systemd and the launcher may both send it.
        if now > asked_at + 1.0:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)  # A second request terminates the process immediately.
            return
        notify()

    def forget() -> None:
        """Restore the default handler, unless this process is already exiting because of SIGTERM."""
        on_main = threading.current_thread() is threading.main_thread()
        if not on_main or signal.getsignal(signal.SIGTERM) is not leave:
            return
        if asked_at == math.inf:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        else:  # Otherwise a duplicate signal during interpreter shutdown would change the exit code.
            atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)

    signal.signal(signal.SIGTERM, leave)
    opened.callback(forget)
