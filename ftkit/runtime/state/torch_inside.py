"""The private interfaces of torch's autograd that the runtime and the wrappers both use (invariant H7)."""

from __future__ import annotations

from collections.abc import Callable

import torch

OUTSIDE = -1
"""The id that `backward_id` returns outside of autograd, for example in a pipeline schedule."""

backward_id: Callable[[], int] = torch._C._current_graph_task_id
"""Returns the id of the running backward pass, or `OUTSIDE` if there is none."""


def steps_in_backward(parameter: torch.Tensor) -> bool:
    """Return True if torch's `_apply_optimizer_in_backward` has attached an optimizer to the parameter."""
    return hasattr(parameter, "_in_backward_optimizers")
