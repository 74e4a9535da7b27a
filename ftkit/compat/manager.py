"""Keep deprecated attributes of `Manager` working, by forwarding them to its internal objects."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Callable
from typing import Any

from ftkit.compat import deprecated


class _Forward:
    """A descriptor that forwards a deprecated attribute of `Manager` to the manager's driver or engine."""

    def __init__(self, target: str = "", *, of_engine: bool = False) -> None:
        self._target, self._of_engine = target, of_engine

    def __set_name__(self, owner: type, name: str) -> None:
        self._name, self._target = name, self._target or name

    def __get__(self, manager: Any, owner: type | None = None) -> Any:
        if manager is None:  # a subclass may call `Manager.name(self, ...)`

            def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
                return forward(self)(*args, **kwargs)

            path = "engine:Engine" if self._of_engine else "drivers.driver:StepDriver"
            forward, kind = self.__get__, pkgutil.resolve_name(f"ftkit.runtime.{path}")
            return functools.wraps(getattr(kind, self._target, call))(call)
        deprecated(f"Manager.{self._name}", "it is internal to ftkit")
        return getattr(manager._engine if self._of_engine else manager._driver, self._target)


class DeprecatedManagerNames:
    """The deprecated attributes of `Manager`."""

    break_off_backward = _Forward()
    cuts_differ = _Forward("shardings_differ")
    data_has_ended = _Forward()
    dealer = _Forward("allocator")
    declare_data = _Forward()
    declare_model = _Forward()
    declare_optimizer = _Forward()
    gather = _Forward()
    give_step_up = _Forward()
    highest = _Forward()
    in_state_callback = _Forward()
    is_left_out = _Forward()
    note_merge = _Forward()
    num_contributors = _Forward()
    on_epoch = _Forward("on_quorum")
    on_give_up = _Forward()
    passes = _Forward()
    reduce_bucket = _Forward()
    share = _Forward("fraction")
    step_members = _Forward()
    train_locally = _Forward(of_engine=True)

    def register_update(self, fn: Callable[[], bool | None]) -> None:
        """Do nothing; `fn` is never called.

        A replica that misses a commit now always copies the state of a peer instead.
        """
        deprecated(
            "Manager.register_update",
            "it has no effect, because a replica that misses a step now copies a peer's state; "
            "remove the call to it",
        )

    def drop_gradients(self) -> None:
        """Do nothing. The gradients of a step that was not committed are never applied anyway."""
        deprecated(
            "Manager.drop_gradients",
            "it has no effect, because the gradients of a failed step are never used; remove the call to it",
        )
