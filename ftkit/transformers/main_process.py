"""Make the writer the only main process that a Trainer's script and callbacks see.

Accelerate's `process_index` cannot serve for this. It is 0 on every replica before the join, and again in an
evaluation, where each replica reads all samples.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any

from ftkit.data.proxy import patched


class _JobView:
    """Accelerate's state as `TrainingArguments` reads it, with this process's rank in the whole job."""

    def __init__(self, state: Any) -> None:
        self.real = state
        self.process_index = state.process_index

    def __getattr__(self, name: str) -> Any:
        return getattr(self.real, name)

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        """Leave the view out of `training_args.bin`, which must open without ftkit."""
        return copy.copy, (self.real,)


class _Watched(int):
    """A rank or a flag that counts how often it is tested."""

    num_tests = 0

    def __bool__(self) -> bool:
        return self != 0

    def __eq__(self, other: object) -> bool:
        self.num_tests += 1
        return int(self) == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = int.__hash__


class MainProcess:
    """Sets `args.should_save`, `args.process_index` and `state.is_world_process_zero` from one rank.

    A callback may open its log in `on_train_begin`, if it is on the main process. Elsewhere, such a callback
    gets that event again when its replica first becomes the writer.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        state = trainer.args.distributed_state
        self._view = trainer.args.distributed_state = _JobView(getattr(state, "real", state))
        self._waiting: list[Any] = []
        """The callbacks that have asked for the main process in `on_train_begin`, and were told no."""

    def set_rank(self, rank: int) -> None:
        """Take this rank in the job. Rank 0 is the writer, which alone prints, also on a shared host."""
        trainer = self._trainer
        state = self._trainer.state
        self._view.process_index = rank
        state.is_world_process_zero = state.is_local_process_zero = rank == 0
        if rank == 0 and self._waiting:
            with patched(trainer.callback_handler, callbacks=self._waiting):
                self._waiting = []
                trainer.callback_handler.call_event("on_train_begin", trainer.args, state, trainer.control)

    def as_in_accelerate(self) -> AbstractContextManager[None]:
        """Give `args.process_index` Accelerate's value, for the Trainer's code that seeds or names by it."""
        return patched(self._trainer.args, distributed_state=self._view.real)

    def begin_training(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call the handler's `on_train_begin`. The Trainer has just created or loaded its state."""
        self._waiting = []
        self.set_rank(self._view.process_index)
        with ExitStack() as patches:
            if self._view.process_index:
                for callback in self._trainer.callback_handler.callbacks:
                    watch = partial(self._watch, callback, callback.on_train_begin)
                    patches.enter_context(patched(callback, on_train_begin=watch))
            return method(*args, **kwargs)

    def _watch(self, callback: Any, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        rank = _Watched(self._view.process_index)
        flag = _Watched(False)
        flags = patched(self._trainer.state, is_world_process_zero=flag, is_local_process_zero=flag)
        with flags, patched(self._view, process_index=rank):
            result = hook(*args, **kwargs)
        if (
            rank.num_tests
            or flag.num_tests
            or any(one is rank or one is flag for one in vars(callback).values())
        ):
            self._waiting.append(callback)
        return result
