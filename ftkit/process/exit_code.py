"""Use a distinct exit code for errors that a restart cannot fix, and detect how a script has ended.

Python exits with code 1 after any uncaught exception, so a launcher would otherwise restart the process.
"""

from __future__ import annotations

import atexit
import ctypes
import dis
import functools
import importlib
import io
import os
import signal
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from types import FrameType, TracebackType

from ftkit.config import launch_pipe
from ftkit.config.scrub import scrub
from ftkit.core.exits import Failure, Kind, kind_of_exception
from ftkit.errors import FINAL_ERRORS, FINAL_EXIT, LEFT_EXIT, SICK_EXIT, ConfigError, Overtaken, ReplicaSick
from ftkit.keeper.status_pipe import Raised, StatusWriter
from ftkit.process.changes import in_this_process

_GRACEFUL = (None, 0, LEFT_EXIT, 128 + signal.SIGTERM)
"""The exit codes that do not mean a failure. Many SIGTERM handlers use the last one."""
_AROUND_A_CALL = ("PUSH_NULL", "PRECALL", "EXTENDED_ARG", "RAISE_VARARGS")
_LOADS_A_CONSTANT = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
_unsaved: dict[tuple[int, str], int] = {}
"""The exit code that each process owes for each checkpoint directory that lacks its final state."""


@functools.cache
def install_exit_code() -> None:
    """Install an exception hook that tells the launcher when a restart is pointless.

    After an uncaught error such as `ConfigError`, the process exits with the code `FINAL_EXIT` instead of 1.
    """
    report = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        is_final = _code_of(error) != 1
        if is_final and isinstance(sys.stderr, io.StringIO):
            # torch.distributed's hook collects the report, and would print it only if this hook returned.
            sys.stderr = sys.__stderr__
        if is_final and not isinstance(error, ConfigError):
            report(kind, error.with_traceback(None), None)  # The script has not caused this error.
        else:
            report(kind, error, trace)
        if is_final:  # This replaces the exit code 1.
            raise SystemExit(_code_of(error))

    sys.excepthook = hook
    atexit.register(_fail_if_unsaved)
    report_exception_at_exit()


@functools.cache
def report_exception_at_exit() -> None:
    """Tell the launcher of an uncaught exception before Python waits for threads that may never end."""
    before_thread_pools_close(_tell_launcher)


def _code_of(error: BaseException) -> int:
    if isinstance(error, ReplicaSick):
        return SICK_EXIT
    return FINAL_EXIT if isinstance(error, FINAL_ERRORS) else 1


def _tell_launcher() -> None:
    if (error := getattr(sys, "last_value", None)) is not None:
        StatusWriter(*launch_pipe()).send(Raised(os.getpid(), _code_of(error)))


def note_final_save(directory: str, code: int) -> None:
    """Make this process exit with `code` because `directory` lacks the final state. 0 withdraws that.

    An exception would skip the rest of the script, which may still save the model somewhere else.
    """
    _unsaved[os.getpid(), directory] = code


def unsaved_code() -> int:
    """Return the exit code that this process owes for final states that it could not store, or 0."""
    return max((code for (pid, _), code in _unsaved.items() if pid == os.getpid()), default=0)


def _fail_if_unsaved() -> None:
    replace_exit_code(unsaved_code())


def replace_exit_code(code: int) -> None:
    """Make this exiting process return `code`, unless that is 0 or an exception has ended the script."""
    if code and getattr(sys, "last_value", None) is None:
        # `os._exit` would skip the other exit handlers and drop the buffers of open files. The C library
        # calls `_exit(code)` only after Python has shut down.
        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(code), None)


def running_script() -> FrameType | None:
    """Return the top-level frame of the script or module (`python -m`) that this process runs.

    The result is None if there is no script file, as in an interactive session or with `python -c`. It is
    also None outside the main thread, because inspecting another thread's frames can deadlock the
    interpreter.
    """
    program = vars(sys.modules["__main__"])
    found = [frame for frame in stack() if frame.f_globals is program and frame.f_code.co_name == "<module>"]
    return found[-1] if found and "__file__" in program else None


def has_run_to_its_end(script: FrameType | None) -> bool | None:
    """Return whether the script has run to its last line. Call this during interpreter shutdown.

    The result is None if the script has called `sys.exit` or if the answer is unknown. `script` is an earlier
    result of `running_script`.
    """
    if getattr(sys, "last_value", None) is not None:  # Python stores an uncaught exception there.
        return False
    if script is None:
        return None
    # If an exception, including `SystemExit`, has ended a frame, its last instruction is not a return.
    last = dis.opname[script.f_code.co_code[script.f_lasti]]
    return True if last.startswith("RETURN_") else None


def stack() -> list[FrameType]:
    """Return the frames of the calling thread, innermost first."""
    return [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]


def is_own_file(path: str) -> bool:
    """Return whether a source file is the user's, and not that of Python, ftkit or an installed package."""
    libraries = f"{Path(__file__).parents[1]}/", f"{sysconfig.get_path('stdlib')}/", "<frozen"
    return not (path.startswith(libraries) or "/site-packages/" in path or "/dist-packages/" in path)


def script_line(*, within: int | None = None) -> str:
    """Return the user's running line, as in `train.py:41`, or "". `within` limits the callers."""
    for frame in stack()[1:][:within]:
        if is_own_file(frame.f_code.co_filename):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
    return ""


def failed_exit(frames: Iterable[FrameType]) -> SystemExit | None:
    """Return the failure with which one of these finished frames has exited, as in `sys.exit(1)`, or None.

    Python has dropped the exit code when it shuts down. A frame still shows its last instruction, so the code
    is known if that instruction is a call of `exit` or `SystemExit` with a constant.

    This is a fallback for scripts without `with manager:`. If one of them gives up with `sys.exit(1)`, it
    relies on resuming from the last checkpoint, and not from the state that it has abandoned.
    """
    for frame in frames:
        done = (one for one in dis.get_instructions(frame.f_code) if one.offset <= frame.f_lasti)
        match [(one.opname, one.argval) for one in done if one.opname not in _AROUND_A_CALL]:
            case [*_, (_, "exit" | "quit" | "SystemExit"), (load, code), (call, 1)]:
                if load in _LOADS_A_CONSTANT and "CALL" in call and code not in _GRACEFUL:
                    return SystemExit(code)
    return None


def has_crashed() -> bool:
    """Return whether an exception is being handled or has ended the script, other than a graceful exit.

    In an `atexit` hook, the result is False after any `sys.exit`, because Python has dropped the exit code.
    """
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    return error is not None and not (isinstance(error, SystemExit) and error.code in _GRACEFUL)


def describe_exit() -> str:
    """Return how the script is ending, for the record of this replica's exit: `left`, or the failure.

    The exception's message is omitted, because it may hold a secret.
    """
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    if isinstance(error, SystemExit) and has_crashed():
        return f"exit {error.code if isinstance(error.code, int) else 1}"
    return f"raised {type(error).__name__}" if has_crashed() and not isinstance(error, Overtaken) else "left"


def exit_failure(rank: int) -> Failure:
    """Return how the script of `rank` is ending. The result names that rank unless others are to blame."""
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    if not has_crashed() or isinstance(error, Overtaken):
        return Failure(Kind.LEFT)
    if isinstance(error, SystemExit):
        return Failure(Kind.CRASH, rank=rank)
    kind = kind_of_own_exception(type(error).__name__, describe_error())
    return Failure(kind, rank=None if kind is Kind.OUTSIDE else rank, error=type(error).__name__)


def kind_of_own_exception(class_name: str, message: str) -> Kind:
    """Classify an exception of this process, and ask the GPU before blaming the hardware.

    A kernel's assertion is asynchronous, so cuBLAS, cuDNN or NCCL may be the first to fail after an index out
    of range. CUDA then answers each further call with the real cause. The query does not wait for the GPU.
    """
    torch = sys.modules.get("torch")
    if kind_of_exception(class_name, message) is Kind.HARDWARE and torch and torch.cuda.is_initialized():
        try:
            torch.cuda.current_stream().query()
        except RuntimeError as answer:
            message += f"\n{answer}"
    return kind_of_exception(class_name, message)


def describe_error() -> str:
    """Return the last line of the traceback with which the script is ending, without secrets, or ""."""
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    if error is None or isinstance(error, SystemExit | Overtaken):
        return ""
    lines = scrub("".join(traceback.format_exception_only(error))).splitlines()
    line = next((line for line in lines if not line.startswith(" ")), "")  # A SyntaxError quotes code first.
    places = [
        f" ({os.path.basename(f.filename)}:{f.lineno})" for f in traceback.extract_tb(error.__traceback__)
    ]
    return line + scrub("".join(places[-1:]))


def before_thread_pools_close(function: Callable[..., None], *arguments: object) -> None:
    """Call `function` at interpreter exit, earlier than `atexit` would.

    `atexit` is too late for writing a checkpoint to cloud storage. The storage clients use
    `concurrent.futures`, which accepts no more work by then.
    """
    importlib.import_module("concurrent.futures.thread")  # It must register first, so that it runs later.
    with suppress(AttributeError, RuntimeError):  # The function is private, and refuses calls during exit.
        threading._register_atexit(in_this_process(function), *arguments)  # type: ignore[attr-defined]
