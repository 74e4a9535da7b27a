"""Limit a change to the whole process to the manager that needs it.

A change ends when its manager shuts down. A forked child has no manager, so it begins without any change.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from types import FrameType
from typing import Any

Handler = Callable[[int, FrameType | None], object]
Disposition = Handler | int | None

_undo: dict[object, Callable[[], object]] = {}
"""What ends each current change, in the order of the changes."""
_handlers: list[tuple[int, Disposition, Disposition]] = []
"""The number of each replaced signal, with ftkit's handler and the one before it."""
_forking = threading.local()
_patching = threading.RLock()


def undo_later(opened: ExitStack, undo: Callable[[], object]) -> None:
    """Call `undo` when `opened` is closed, and in each child that is forked before then.

    `undo` must take no lock that another thread may hold during a fork.
    """
    key = object()
    _undo[key] = undo
    opened.callback(lambda: _undo.pop(key, None) and undo())


def in_this_process(function: Callable[..., None]) -> Callable[..., None]:
    """Wrap an exit handler, so that it does nothing in a forked child."""
    pid = os.getpid()
    return lambda *arguments: function(*arguments) if os.getpid() == pid else None


class Patch:
    """A wrapper around a library's method, which is installed while at least one manager needs it."""

    def __init__(self, owner: object, name: str, wrap: Callable[[Any], object]) -> None:
        self._owner = owner
        self._name = name
        self._wrap = wrap
        self._num_holders = 0
        self._original: object = None
        self._wrapper: object = None

    def hold(self, opened: ExitStack) -> None:
        """Keep the wrapper installed until `opened` is closed."""
        with _patching:
            self._num_holders += 1
            undo_later(opened, self._release)
            if self._wrapper is None:
                self._original = getattr(self._owner, self._name)
                self._wrapper = self._wrap(self._original)
                setattr(self._owner, self._name, self._wrapper)

    def _release(self) -> None:
        """Restore the method after the last holder, unless another library has wrapped it too."""
        with _patching:
            self._num_holders -= 1
            if not self._num_holders and getattr(self._owner, self._name) is self._wrapper:
                setattr(self._owner, self._name, self._original)
                self._wrapper = None


def replace_handler(number: int, ours: Disposition) -> None:
    """Install a signal handler that a forked child does not inherit. Call this on the main thread."""
    _handlers.append((number, ours, signal.getsignal(number)))
    signal.signal(number, ours)


def restore_handler(ours: Disposition) -> None:
    """Undo `replace_handler`, unless the script has installed another handler since, or Python forbids it."""
    if is_main_thread():
        for entry in _handlers[::-1]:
            number, handler, before = entry
            if handler is ours:
                if signal.getsignal(number) is ours:
                    signal.signal(number, before)
                _handlers.remove(entry)


def is_main_thread() -> bool:
    """Return whether this thread may change signal handlers."""
    return threading.current_thread() is threading.main_thread()


def _block_signals() -> None:
    """Postpone the replaced signals. Python would drop one that reaches the child right after the fork."""
    _forking.blocked = {number for number, *_ in _handlers} - signal.pthread_sigmask(signal.SIG_BLOCK, ())
    signal.pthread_sigmask(signal.SIG_BLOCK, _forking.blocked)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, vars(_forking).pop("blocked", ()))


def _begin_child() -> None:
    global _patching
    _patching = threading.RLock()
    try:
        for _, ours, _ in _handlers[::-1]:
            restore_handler(ours)
    finally:
        _unblock_signals()
    while _undo:
        _undo.popitem()[1]()


os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_begin_child)
