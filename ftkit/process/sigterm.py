"""Turn a signal to stop, such as the preemption notice of a spot instance, into a graceful exit."""

from __future__ import annotations

import atexit
import os
import select
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType

from ftkit.config.settings import launch_pipe
from ftkit.keeper.processes import handles_signal
from ftkit.process.changes import is_main_thread, replace_handler, restore_handler
from ftkit.process.loader_workers import SHUTDOWN_SIGNALS, shield_workers, stop_signals


def is_second_request(asked_at: float) -> bool:
    """Return whether a signal asks this process to end at once, given the time of the first one.

    Signals within one second count as one request. Under a launcher all of them do, because both a shutdown
    and the launcher send one, and the launcher has SIGKILL for a rank that takes too long.
    """
    return time.monotonic() > asked_at + 1.0 and not launch_pipe()[0]


def _is_unhandled(number: signal.Signals) -> bool:
    handler = signal.getsignal(number)
    if number is signal.SIGINT:
        return handler is signal.default_int_handler
    # Python does not know of the handler that `faulthandler.register` installs to print the stacks.
    return handler is signal.SIG_DFL and (number in SHUTDOWN_SIGNALS or not handles_signal(number))


def install_sigterm(notify: Callable[[str], None], opened: ExitStack) -> None:
    """Install handlers that call `notify` with the signal's name. Closing `opened` removes them.

    A signal is left alone if the script has its own handler for it, or ignores it, as under `nohup`.
    """
    if not is_main_thread():
        return
    shield_workers(opened)
    numbers = [number for number in stop_signals() if _is_unhandled(number)]
    asked_at: dict[int, float] = {}
    pid: int | None = os.getpid()

    def leave(number: int, frame: FrameType | None) -> None:
        is_repeated = is_second_request(asked_at.setdefault(number, time.monotonic()))
        # A later handler may call this one even in a child, and then expects the default action.
        if os.getpid() != pid or (is_repeated and number == signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
            return
        notify(signal.Signals(number).name)

    @opened.callback
    def forget() -> None:
        """Restore the default handlers, unless this process is already exiting because of a signal."""
        nonlocal pid
        if not asked_at:
            pid = None  # The handler stays if this is not the main thread, and a library may put it back.
            restore_handler(leave)
        for number in numbers:
            if asked_at and signal.getsignal(number) is leave:
                # Otherwise a duplicate signal during interpreter shutdown would change the exit code.
                atexit.register(replace_handler, number, signal.SIG_IGN)

    for number in numbers:
        replace_handler(number, leave)


def discard_unread_output() -> None:
    """Redirect each standard stream whose reader has gone, such as a terminal or `tee`, to /dev/null.

    A shutdown ends those readers too, and the script's next `print` would then raise an error.
    """
    poll = select.poll()
    for descriptor in (1, 2):
        poll.register(descriptor, 0)
    for descriptor, _ in poll.poll(0):
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), descriptor)
