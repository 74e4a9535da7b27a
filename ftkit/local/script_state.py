"""Give a replica that heals the script's state of a peer, at the same place in the loop as on that peer.

The peer saves its state within `optimizer.step()`, when the script may have counted the step but has not yet
stepped its scheduler. A new replica loads the state before its loop, and so runs the start of that iteration
a second time. Its first inner step therefore stands in for the peer's. It does not count towards the next
round, and at its end the values other than tensors are loaded again.

All code here runs on the training thread. `ftkit.runtime.drivers.lending` transfers the state.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

from ftkit.runtime.drivers.peers import Peers
from ftkit.runtime.state.objects import load_object
from ftkit.runtime.state.tree import map_leaves, tensors_in
from transport.state.match import Examples

logger = logging.getLogger(__name__)

_TENSOR = object()
"""Stands for a tensor in a copy of the state that must not keep the tensor's memory."""


class ScriptState:
    """The state that the script has given to the manager, such as its inner optimizer and its counters."""

    def __init__(self, peers: Peers, model: torch.nn.Module, since: Callable[[], int]) -> None:
        """`since` returns the number of inner steps that count towards the job's next round."""
        self._peers = peers
        self.sharded: list[torch.Tensor] = []
        """One DTensor of each sharding that the model and the state are known to have."""
        self.learn(list(model.parameters()))
        self._since = since
        self.is_in_step = False
        """Whether the training thread is within the inner optimizer's `step()`."""
        self.has_lent = False
        """Whether a peer expects the next round at the step at which this replica has announced it."""
        self.received: dict[str, Any] | None = None
        """A peer's result of `lend` that is not loaded yet."""
        self._repeated: Any = None
        """The received state without its tensors, until the step that stands in for the peer's has ended."""

    def save(self) -> object:
        """Return the script's state, without copying it."""
        if self._peers.inner is None:
            return {}
        state = self._peers.inner[1]() if self.received is None else self.received["state"]
        self.learn(state)
        return state

    def learn(self, state: object) -> None:
        """Add the shardings of a state's tensors to `sharded`."""
        found = (one for one in (*tensors_in(state), *self.sharded) if isinstance(one, DTensor))
        self.sharded = list({(one.device_mesh, one.placements): one for one in found}.values())

    def lend(self) -> dict[str, object]:
        """Return the state, and the place in the loop at which it was taken."""
        self.has_lent = True
        if self.received is not None:
            return self.received
        is_in_step = self.is_in_step or self._repeated is not None
        return {"state": self.save(), "since": self._since(), "is_in_step": is_in_step}

    def examples(self) -> Examples:
        """Return the tensors that show a transport how to create a peer's, such as the meshes of DTensors."""
        try:
            own = self.save()
        except Exception as error:  # The callback may need a variable that only the loop defines.
            logger.debug("could not collect this replica's own state before its heal: %r", error)
            own = None
        return Examples(self.sharded, {"state": own})

    def receive(self, lent: dict[str, Any]) -> None:
        """Keep a peer's result of `lend` until the model adopts the global parameters."""
        self.received = lent

    def load(self) -> int | None:
        """Load the received state, and return the peer's steps since the last round. None means no state."""
        lent, self.received = self.received, None
        if lent is None:
            return None
        self._repeated = None
        if lent.get("is_in_step") and not self.is_in_step:
            self._repeated = map_leaves(lent["state"], _without_tensor)
        self._peers.load_inner(lent["state"], "a peer")
        return lent.get("since")

    def end_repeated_step(self) -> bool:
        """Return whether the step that ends stands in for the peer's. If so, undo what it has counted."""
        before, self._repeated = self._repeated, None
        if before is None:
            return False
        state = _with_tensors(before, self.save())
        if not self._peers.objects:
            self._peers.load_inner(state, "a peer")
        for name, item in self._peers.objects.items():
            # A loader would apply a loaded position to its next epoch.
            if not isinstance(item, torch.nn.Module | torch.optim.Optimizer | DataLoader):
                load_object(item, state[name])
        return True


def _without_tensor(value: object) -> object:
    return _TENSOR if isinstance(value, torch.Tensor) else copy.deepcopy(value)


def _with_tensors(before: Any, now: Any) -> Any:
    """Return the state `before`, with the tensors of the state `now`."""
    if isinstance(before, dict) and isinstance(now, dict) and before.keys() == now.keys():
        merged = copy.copy(now)
        for key, value in now.items():
            merged[key] = _with_tensors(before[key], value)
        return merged
    if type(before) in (list, tuple) and type(now) is type(before) and len(before) == len(now):
        return type(now)(map(_with_tensors, before, now))
    has_other_structure = isinstance(before, dict | list | tuple)
    return now if before is _TENSOR or has_other_structure or isinstance(now, torch.Tensor) else before
