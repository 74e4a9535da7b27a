"""Keep deprecated attributes of `Manager` working, by forwarding them to its internal objects."""

from __future__ import annotations

import functools
import operator
import pkgutil
from collections.abc import Callable
from typing import Any

from ftkit.compat import deprecated

_CLASSES = {
    "": "engine:Engine",
    "driver": "drivers.driver:StepDriver",
    "loaders": "interfaces.loaders:LoaderInterface",
    "standing": "step.standing:Standing",
    "state": "state.registry:StateRegistry",
    "step": "step.training_step:TrainingStep",
    "wrappers": "interfaces.wrappers:WrapperInterface",
}
"""The class of each part, from which a forwarded method takes its signature."""


class _Forward:
    """A descriptor that forwards a deprecated attribute of `Manager` to a part of the manager's engine."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, manager: Any, owner: type | None = None) -> Any:
        if manager is None:  # a subclass may call `Manager.name(self, ...)`

            def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
                return forward(self)(*args, **kwargs)

            part, _, target = self._path.rpartition(".")
            forward, kind = self.__get__, pkgutil.resolve_name(f"ftkit.runtime.{_CLASSES[part]}")
            return functools.wraps(getattr(kind, target, call))(call)
        deprecated(f"Manager.{self._name}", "it is internal to ftkit")
        return operator.attrgetter(self._path)(manager._engine)


class DeprecatedManagerNames:
    """The deprecated attributes of `Manager`."""

    break_off_backward = _Forward("wrappers.break_off_backward")
    cuts_differ = _Forward("wrappers.shardings_differ")
    data_has_ended = _Forward("loaders.data_has_ended")
    dealer = _Forward("loaders.allocator")
    declare_data = _Forward("loaders.declare_data")
    declare_model = _Forward("wrappers.declare_model")
    declare_optimizer = _Forward("state.declare_optimizer")
    gather = _Forward("wrappers.gather")
    give_step_up = _Forward("driver.give_step_up")
    highest = _Forward("wrappers.highest")
    in_state_callback = _Forward("wrappers.in_state_callback")
    is_left_out = _Forward("standing.is_left_out")
    note_merge = _Forward("driver.note_merge")
    num_contributors = _Forward("step.num_contributors")
    on_epoch = _Forward("wrappers.on_quorum")
    on_give_up = _Forward("wrappers.on_give_up")
    passes = _Forward("step.passes")
    reduce_bucket = _Forward("wrappers.reduce_bucket")
    share = _Forward("wrappers.fraction")
    step_members = _Forward("wrappers.step_members")
    train_locally = _Forward("train_locally")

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
