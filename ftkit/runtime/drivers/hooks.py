"""Let a script's callback take part in the step as a feature."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from ftkit.runtime.feature import Event, Feature

Hook = Callable[[], Any] | Callable[[int], Any]
"""A callback; if it has a parameter, it receives the number of committed steps."""


class HookFeature(Feature):
    """A feature whose method `event` calls `fn`, with the step number if `fn` requires an argument."""

    def __init__(self, event: Event, fn: Callable[..., Any], current_step: Callable[[], int]) -> None:
        parameters: Iterable[inspect.Parameter] = ()
        with suppress(ValueError):  # Some builtins have no signature.
            parameters = inspect.signature(fn).parameters.values()
        positional = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
        takes_step = any(p.kind in positional and p.default is inspect.Parameter.empty for p in parameters)
        setattr(self, event.__name__, (lambda: fn(current_step())) if takes_step else fn)
