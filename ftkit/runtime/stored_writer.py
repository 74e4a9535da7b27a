"""Let a script keep "is this rank the writer?" and its loggers in variables, although the writer changes."""

from __future__ import annotations

import atexit
import functools
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ParamSpec, TypeVar, cast

from ftkit.process.changes import in_this_process

P = ParamSpec("P")
T = TypeVar("T")

_CLOSERS = ("finish", "close")


class StoredWriter:
    """The type of `Manager.writer`. Each test of its truth asks whether this rank is the writer now."""

    def __init__(self, is_writer: Callable[[], bool], has_successor: Callable[[], bool]) -> None:
        """`has_successor` tells a rank that is not the writer whether another one was chosen."""
        self._is_writer = is_writer
        self._has_successor = has_successor
        self._loggers: list[_Logger] = []
        self._was_writer = False

    def only(self, create: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return a stand-in for the logger `create(*args, **kwargs)`, which only the writer opens.

        Call this on all replicas, and use the result on the training thread::

            board = manager.writer.only(SummaryWriter, "runs/first")
            board.add_scalar("loss", loss, step)

        On the other ranks, the stand-in is false, its methods do nothing, and its attributes have no values.
        The writer opens the logger at once. A later writer does so when it tests `manager.writer` or uses a
        stand-in, so `if is_main: wandb.log(...)` finds an open run.

        A rank that has lost the role calls the logger's `finish` or `close`, and calls `create` again if it
        regains the role. `create` must therefore continue an existing log, as `open(path, "a")` does. A
        logger without those methods is created once per process.
        """
        logger = _Logger(functools.partial(create, *args, **kwargs))
        self._loggers.append(logger)
        # The manager keeps the logger alive, so its finalizer may never run.
        atexit.register(in_this_process(logger.flush))
        if self:
            logger.open()
        return cast(T, _StandIn(self, logger, ()))

    def handler(
        self, create: Callable[P, logging.Handler], /, *args: P.args, **kwargs: P.kwargs
    ) -> logging.Handler:
        """Return a `logging` handler that passes only the writer's records to `create(*args, **kwargs)`.

        Call this on all replicas::

            logging.getLogger().addHandler(manager.writer.handler(logging.FileHandler, "train.log"))

        Any thread may log. A new writer begins to pass records on when it commits a step or tests
        `manager.writer`. It then calls `create`, which must continue an existing log. A formatter that you
        set on the result replaces that of the real handler.
        """
        handler = _Handler(functools.partial(create, *args, **kwargs), lambda: self._was_writer)
        if self:
            handler.target.open()
        return handler

    def note_role(self, *, writes: bool) -> None:
        """Record for the handlers whether this rank is the writer.

        They must not ask themselves, because that question ends a step that waits for further optimizers, and
        only the training thread may ask it.
        """
        self._was_writer = writes

    def __bool__(self) -> bool:
        is_writer = self._is_writer()
        if is_writer or self._has_successor():
            self.note_role(writes=is_writer)
        for logger in self._loggers:
            if is_writer:
                logger.open()
            elif self._has_successor():  # After a failed step, no rank is the writer for a moment.
                logger.hand_over()
        return is_writer

    def __eq__(self, other: object) -> bool:
        return bool(self) == other if isinstance(other, int) else self is other

    __hash__ = object.__hash__

    def __deepcopy__(self, memo: object) -> StoredWriter:
        return self

    def __repr__(self) -> str:
        return "manager.writer"


class _Logger:
    """One logger of the script, which is open while this rank writes."""

    def __init__(self, create: Callable[[], object]) -> None:
        self._create = create
        self._is_ended = False
        self.is_open = False
        self.real: Any = None

    def open(self) -> None:
        if self.is_open or self._is_ended:
            return
        self._is_ended = True  # `create` may test the writer itself, and is not retried if it raises.
        self.real = self._create()
        self._is_ended = False
        self.is_open = True

    def flush(self) -> None:
        if self.is_open and not self._is_ended and hasattr(self.real, "flush"):
            with suppress(ValueError):  # The script has closed the file itself.
                self.real.flush()

    def hand_over(self) -> None:
        names = [name for name in _CLOSERS if self.is_open and hasattr(self.real, name)]
        if names and not self._is_ended:
            self.is_open = False
            getattr(self.real, names[0])()

    def end(self, method: str, /, *args: object, **kwargs: object) -> Any:
        """Close the logger for good with one of its methods, even if this rank has just lost the role."""
        self._is_ended = True
        return getattr(self.real, method)(*args, **kwargs) if self.is_open else None


class _Handler(logging.Handler):
    """Forwards records to a handler that is open while this rank writes."""

    def __init__(self, create: Callable[[], logging.Handler], writes: Callable[[], bool]) -> None:
        super().__init__()
        self.target = _Logger(create)
        self._writes = writes

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if not self._writes():
                self.target.hand_over()
                return
            self.target.open()
            if self.target.is_open and record.levelno >= self.target.real.level:
                self.target.real.setFormatter(self.formatter or self.target.real.formatter)
                self.target.real.handle(record)
        except Exception:  # As with any handler, a failure must not reach the code that logs.
            self.handleError(record)

    def flush(self) -> None:
        self.target.flush()

    def close(self) -> None:
        self.target.hand_over()
        super().close()


class _StandIn:
    """A logger, or the attribute of it at `path`. A stored method thus follows the writer too."""

    def __init__(self, writer: StoredWriter, logger: _Logger, path: tuple[str, ...]) -> None:
        vars(self).update(_writer=writer, _logger=logger, _path=path)

    def _target(self) -> Any:
        return functools.reduce(getattr, self._path, self._logger.real)

    def __bool__(self) -> bool:
        return bool(self._writer and self._logger.is_open)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Python's protocols, such as copying, must not depend on the role.
            raise AttributeError(name)
        if name in _CLOSERS and not self._path:
            return functools.partial(self._logger.end, name)
        if self and not callable(value := getattr(self._target(), name)):
            return value
        return _StandIn(self._writer, self._logger, (*self._path, name))

    def __setattr__(self, name: str, value: object) -> None:
        if self:
            setattr(self._target(), name, value)

    def __setitem__(self, key: object, value: object) -> None:
        if self:
            self._target()[key] = value

    def __call__(self, /, *args: object, **kwargs: object) -> Any:
        return self._target()(*args, **kwargs) if self else None

    def __deepcopy__(self, memo: object) -> _StandIn:
        return self

    def __enter__(self) -> _StandIn:
        return self

    def __exit__(self, *error: object) -> None:
        self._logger.end("__exit__", *error)
