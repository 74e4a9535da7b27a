"""Run a script's callbacks at a given point in the step."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

Hook = Callable[[], Any] | Callable[[int], Any]
"""A callback; if it has a parameter, it receives the number of committed steps."""


class Hooks:
    """The callbacks for one event, in the order of their registration."""

    def __init__(self, current_step: Callable[[], int]) -> None:
        self._current_step = current_step
        self._callbacks: list[tuple[Callable[..., Any], bool]] = []
        """Pairs of a callback and a flag. The flag says whether the callback takes the step number."""
        self.running = False

    def add(self, fn: Hook) -> None:
        """Register `fn`, which is passed the step number if it has a required positional parameter."""
        parameters: Iterable[inspect.Parameter] = ()
        with suppress(ValueError):  # Some builtins have no signature.
            parameters = inspect.signature(fn).parameters.values()
        positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
        takes_step = any(p.kind in positional and p.default is inspect.Parameter.empty for p in parameters)
        self._callbacks.append((fn, takes_step))

    def call(self) -> None:
        """Run all callbacks."""
        self.running = True
        try:
            for fn, takes_step in tuple(self._callbacks):
                if takes_step:
                    fn(self._current_step())
                else:
                    fn()
        finally:
            self.running = False
