"""Keep the released import path of `ftkit.runtime.optimizer_state`."""

from ftkit.runtime.optimizer_state import (
    ScheduleBefore,
    load_optimizer_state,
    materialize_optimizer_state,
    needs_closure,
)

__all__ = ["ScheduleBefore", "load_optimizer_state", "materialize_optimizer_state", "needs_closure"]
