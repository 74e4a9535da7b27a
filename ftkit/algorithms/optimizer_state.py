"""Re-export names from `ftkit.runtime.optimizer_state`, so that imports from earlier releases still work."""

from ftkit.runtime.optimizer_state import (
    ScheduleBefore,
    load_optimizer_state,
    materialize_optimizer_state,
    needs_closure,
)

__all__ = ["ScheduleBefore", "load_optimizer_state", "materialize_optimizer_state", "needs_closure"]
