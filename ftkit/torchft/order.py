"""Let replicas join where the order of a torchft program's calls allows it.

torchft changes its quorum only in `start_quorum`, and loads a joiner's state as late as `should_commit`.
ftkit does both whenever a step begins. That is too late if the forward pass has already run, and too early
between two votes of one iteration, which a joiner could only begin with its first optimizer.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

_RECENT = 8
"""The number of iterations from which the number of votes is predicted."""


class Votes:
    """Counts the votes that follow each `start_quorum`, as with several wrapped optimizers."""

    def __init__(self) -> None:
        self.num_cast = 0
        self._recent: deque[int] = deque(maxlen=_RECENT)

    @property
    def has_voted(self) -> bool:
        """Whether this replica has ever voted."""
        return bool(self.num_cast or self._recent)

    def restart(self) -> None:
        """Record a call of `start_quorum`."""
        if self.num_cast:
            self._recent.append(self.num_cast)
        self.num_cast = 0

    def cast(self, num_optimizers: int) -> bool:
        """Record a vote, and return whether it is expected to be the iteration's last one."""
        self.num_cast += 1
        return self.num_cast >= max(self._recent, default=num_optimizers)


class Rotation:
    """Follows wrapped optimizers that take turns, each with its own `start_quorum`, as a GAN's do."""

    def __init__(self) -> None:
        self._order: dict[object, None] = {}
        self._recent: deque[object] = deque(maxlen=2 * _RECENT)

    def is_last(self, optimizer: object, num_optimizers: int) -> bool:
        """Record an optimizer's vote, and return whether it ends the iteration."""
        self._order.setdefault(optimizer)
        self._recent.append(optimizer)
        active = [one for one in self._order if one in self._recent]
        return optimizer is active[-1] and len(self._recent) >= num_optimizers


class EarlyForward:
    """Reports the first training forward pass on this thread between `watch` and `stop`.

    The manager knows no module, so the hook is a global one. It exists only between two steps.
    """

    def __init__(self, on_forward: Callable[[torch.nn.Module], None]) -> None:
        self._on_forward = on_forward
        self._hook: RemovableHandle | None = None
        self._thread = 0

    def watch(self) -> None:
        """Begin to watch the calling thread."""
        self._thread = threading.get_ident()
        self._hook = self._hook or register_module_forward_pre_hook(self._before_forward)

    def stop(self) -> None:
        """Remove the hook."""
        hook = self._hook
        self._hook = None
        if hook is not None:
            hook.remove()

    def _before_forward(self, module: torch.nn.Module, inputs: object) -> None:
        if torch.is_grad_enabled() and module.training and not torch.compiler.is_compiling():  # noqa: SIM102
            if threading.get_ident() == self._thread:  # torch.compile could not trace this call.
                self._on_forward(module)
