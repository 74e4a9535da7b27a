"""Forward the internal operations that `Manager` once exposed to its engine."""

from __future__ import annotations

import warnings
from typing import Any


class _Forward:
    """A deprecated attribute of `Manager` that resolves to an attribute of the engine."""

    def __init__(self, target: str = "") -> None:
        self._target = target

    def __set_name__(self, owner: type, name: str) -> None:
        self._name, self._target = name, self._target or name

    def __get__(self, manager: Any, owner: type | None = None) -> Any:
        if manager is None:  # `Manager.name(manager, ...)`, as a subclass may call it
            return lambda manager, *args, **kwargs: self.__get__(manager)(*args, **kwargs)
        warnings.warn(
            f"Manager.{self._name} is internal to ftkit and deprecated as public API",
            DeprecationWarning,
            stacklevel=2,
        )
        return getattr(manager._engine, self._target)


class DeprecatedManagerNames:
    """The deprecated attributes of `Manager`."""

    break_off_backward = _Forward()
    cuts_differ = _Forward()
    data_has_ended = _Forward()
    dealer = _Forward()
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
    share = _Forward()
    step_members = _Forward()
    train_locally = _Forward()
