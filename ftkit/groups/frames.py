"""Look at what another thread is executing, so that the watchdog can tell a wait for peers from a hang."""

from __future__ import annotations

import gc
import inspect
import sys
import threading
from functools import partial
from operator import methodcaller
from types import CodeType, FrameType


def frame_of(thread_id: int) -> FrameType | None:
    """Return the frame that a thread is executing.

    In Python 3.11, `sys._current_frames` holds the interpreter's thread list lock while it may trigger a
    garbage collection. The process deadlocks if another thread starts during that collection. A threshold of
    0 therefore pauses the collector. Unlike `gc.disable`, it does not interfere with a thread that switches
    the collector on or off. `map` makes the three calls without a thread switch, so no other thread notices.
    """
    pause, resume = partial(gc.set_threshold, 0), partial(gc.set_threshold, *gc.get_threshold())
    _, frames, _ = map(methodcaller("__call__"), (pause, sys._current_frames, resume))
    frame: FrameType | None = frames.get(thread_id)
    return frame


def is_interrupted(function: CodeType) -> bool:
    """Return whether a signal handler has interrupted `function`, or something that it has called.

    Python runs signal handlers on the main thread. A handler is recognized by its frame argument, because
    `signal.getsignal` does not return a handler that has unregistered itself.
    """
    called: list[FrameType] = []
    frame = frame_of(threading.main_thread().ident or 0)
    while frame is not None and frame.f_code is not function:
        called.append(frame)
        frame = frame.f_back
    return frame is not None and any(map(_has_frame_argument, called))


def _has_frame_argument(frame: FrameType) -> bool:
    names, rest, _, values = inspect.getargvalues(frame)
    arguments = [values.get(name) for name in names]
    if rest is not None and isinstance(values.get(rest), tuple):
        arguments += values[rest]
    return any(isinstance(argument, FrameType) for argument in arguments)
