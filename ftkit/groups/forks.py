"""Keep a forked child, such as a DataLoader worker, from collecting its parent's garbage.

A process group that has been replaced can remain in a reference cycle, for example through a traceback. If
the child collects that cycle, the group's destructor waits forever for threads that exist only in the parent.

The child therefore freezes all objects that it has inherited. The collector is paused during the fork,
because the fork handlers of other libraries could trigger a collection before that.
"""

from __future__ import annotations

import gc
import os
import threading

_forking = threading.local()


def _pause() -> None:
    _forking.was_enabled = gc.isenabled()
    if _forking.was_enabled:
        gc.disable()


def _resume() -> None:
    if getattr(_forking, "was_enabled", False):
        gc.enable()


def _freeze_and_resume() -> None:
    gc.freeze()
    _resume()


def keep_garbage_in_children() -> None:
    """Register the fork handlers. Call this function once per process."""
    os.register_at_fork(before=_pause, after_in_parent=_resume, after_in_child=_freeze_and_resume)
