"""Keep the workers of torch's loaders alive while their machine shuts down.

A shutdown signals every process. torch lets a worker die of that signal, and then raises an error in the
trainer, which still has to finish its step and to save. A shielded worker ends only with its loader or its
trainer. Programs that a worker starts keep their usual signals, because a dataset may have to terminate them.

A script may create a loader anywhere, so this module wraps the start of a process. It uses private parts of
`multiprocessing` and torch (invariant H7).
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial, wraps
from multiprocessing import resource_tracker
from multiprocessing.process import BaseProcess
from typing import Any

from ftkit.config import child_environment, launch_pipe
from ftkit.process.changes import Patch, replace_handler

SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
"""The signals of a shutdown. systemd adds SIGHUP for the processes of a login shell."""
_WORKER_MODULES = ("torch.utils.data.", "torchdata.stateful_dataloader.")


def stop_signals() -> list[signal.Signals]:
    """Return the signals that ask this process to leave, unless the script handles them.

    A scheduler signals every process of a task, so a rank must survive whatever stops its launcher.
    """
    found = [*SHUTDOWN_SIGNALS]
    if launch_pipe()[0]:
        found += [signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2]
        # Elsewhere, SIGINT reaches a rank only from code that expects KeyboardInterrupt.
        found += [signal.SIGINT] if "SLURM_JOB_ID" in child_environment() else []
    return found


def shield_workers(opened: ExitStack | None = None) -> None:
    """Shield each loader worker that this process starts until `opened` is closed, or until its exit."""
    _START.hold(opened or ExitStack())


def _shielded(start: Callable[[Any], None]) -> Callable[[Any], None]:
    @wraps(start)
    def start_shielded(process: Any) -> None:
        target = getattr(process, "_target", None)
        is_worker = str(getattr(target, "__module__", "")).startswith(_WORKER_MODULES)
        method = getattr(process, "_start_method", "") or multiprocessing.get_start_method(allow_none=True)
        if not is_worker and method != "forkserver":
            start(process)
            return
        if method in ("spawn", "forkserver"):
            resource_tracker.ensure_running()  # Starting the tracker would unblock SIGTERM.
        # The mask protects a worker during its imports, and a new fork server for its whole life.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals())
        try:
            if is_worker:
                process._target = partial(_run_worker, process._target)
            else:
                process._ftkit_mask = _Mask(mask)
            start(process)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if is_worker:
            process._popen.terminate = partial(_kill, weakref.proxy(process._popen))

    return start_shielded


_START = Patch(BaseProcess, "start", _shielded)


class _Mask(frozenset[int]):
    """Becomes the signal mask of the process that receives it, in place of the fork server's mask."""

    def __reduce__(self) -> tuple[Any, ...]:
        return signal.pthread_sigmask, (signal.SIG_SETMASK, set(self))


def _run_worker(loop: Callable[..., object], *args: object, **kwargs: object) -> None:
    """Run torch's loop of a worker, with other handlers for the signals of a shutdown."""
    from torch.utils.data._utils import signal_handling  # `import ftkit` must not import torch.

    inside = vars(signal_handling)
    inside["_set_worker_signal_handlers"]()
    inside["_set_worker_signal_handlers"] = lambda: None
    for number in stop_signals():
        replace_handler(number, _outlive)
        signal.siginterrupt(number, False)  # A library's read must not fail with EINTR.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, stop_signals())
    loop(*args, **kwargs)


def _outlive(number: int, _: object) -> None:
    """Ignore a signal, except in a worker whose trainer has died."""
    trainer = multiprocessing.parent_process()
    if trainer is None or not trainer.is_alive():
        os._exit(128 + number)


def _kill(worker: Any) -> None:
    """End a worker that torch or Python's exit would have ended with SIGTERM."""
    with suppress(RuntimeError):  # torch's handler of SIGCHLD reports the death, unless `wait` is faster.
        worker.kill()
        worker.wait(5.0)
