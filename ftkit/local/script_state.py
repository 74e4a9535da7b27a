"""Continue the script's state from a peer or a checkpoint at the point of the loop at which it was saved.

With DiLoCo and LocalSGD, the state is mostly saved within `optimizer.step()`, in the middle of an iteration.
At that point, the script may have counted the step, but has not yet stepped its scheduler. A new process
loads the state before its loop, so it runs the first half of that iteration a second time, and would count
the step twice.

Its first inner step is therefore a *dry run*, whose update sees no gradients. When the script reaches the
point at which the state was saved, ftkit restores the objects in `state`. If the script has callbacks
instead, ftkit loads all values other than tensors again.

All code here runs on the training thread. `ftkit.runtime.drivers.lending` transfers the state.
"""

from __future__ import annotations

import copy
import enum
import logging
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import cache, partial
from typing import Any, NamedTuple

import torch
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ftkit.loop.savepoint import Savepoint
from ftkit.process.changes import Patch
from ftkit.runtime.drivers.peers import Peers
from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.objects import load_object, save_object
from ftkit.runtime.state.tree import map_leaves, memory_of, tensors_in
from transport.state.match import Examples

logger = logging.getLogger(__name__)

_TENSOR = torch.empty(0, device="cpu")
"""Stands for a tensor in a copy of the state that must not keep the tensor's memory."""


class LoopPoint(enum.IntEnum):
    """Where the script is while ftkit saves or loads its state. Checkpoints store the values."""

    OUTSIDE = 0
    """Before or after the loop, or in `sync`."""
    DRAW = 1
    """In ftkit's DataLoader."""
    BEFORE_UPDATE = 2
    AFTER_UPDATE = 3


class _Pending(NamedTuple):
    """What is loaded again when the script reaches `point`."""

    point: LoopPoint
    values: Any
    options: list[dict[str, Any]]
    """The hyperparameters of each parameter group, from which a scheduler may compute the next ones."""
    objects: Savepoint


class ScriptState:
    """The state that the script has given to the manager, such as its inner optimizer and its counters."""

    def __init__(
        self,
        peers: Peers,
        model: torch.nn.Module,
        since: Callable[[], int],
        inner: Sequence[Optimizer],
        outer: Sequence[Optimizer],
        after_reload: Callable[[], None],
    ) -> None:
        """`since` returns the number of inner steps that count towards the job's next round."""
        self._after_reload = after_reload
        self._peers = peers
        self._model = model
        self.sharded: list[torch.Tensor] = []
        """One DTensor of each sharding that the model and the state are known to have."""
        self.learn(list(model.parameters()))
        self._since = since
        self._optimizers = [*outer, *inner]
        self._outer = outer
        self.first_rates = [str(group.get("lr")) for group in groups_of(inner)]
        """The inner learning rates with which the job has started."""
        self.point = LoopPoint.OUTSIDE
        self.has_lent = False
        """Whether a peer expects the next round at the step at which this replica has announced it."""
        self.received: dict[str, Any] | None = None
        """A result of `lend` from a peer or a checkpoint that is not loaded yet."""
        self._pending: _Pending | None = None

    @property
    def is_dry(self) -> bool:
        """Whether the next inner step is a dry run."""
        return self._pending is not None and self._pending.point is LoopPoint.AFTER_UPDATE

    def save(self) -> object:
        """Return the script's state, without copying it."""
        if self._peers.inner is None:
            return {}
        if self.received is not None:
            return self.received["state"]
        state = self._peers.inner[1]()
        self.learn(state)
        return state if self._pending is None else _with_tensors(self._pending.values, state)

    def learn(self, state: object) -> None:
        """Add the shardings of a state's tensors to `sharded`."""
        found = (one for one in (*tensors_in(state), *self.sharded) if isinstance(one, DTensor))
        self.sharded = list({(one.device_mesh, one.placements): one for one in found}.values())

    def place(self) -> dict[str, object]:
        """Return the place in the loop that belongs to the result of `save`, and the outer learning rates."""
        if self.received is not None:
            return {key: self.received[key] for key in self.received.keys() & {"since", "point", "rates"}}
        point = self.point if self._pending is None else self._pending.point
        rates = [group.get("lr") for group in groups_of(self._outer)]
        return {"since": self._since(), "point": point.value, "rates": copy.deepcopy(rates)}

    def lend(self) -> dict[str, object]:
        """Return the state, and the place in the loop at which it was taken."""
        self.has_lent = True
        return {"state": self.save(), **self.place()}

    def examples(self) -> Examples:
        """Return the tensors that show a transport how to create a peer's, such as the meshes of DTensors."""
        try:
            own = self.save()
        except Exception as error:  # The callback may need a variable that only the loop defines.
            logger.debug("could not collect this replica's own state before its heal: %r", error)
            own = None
        return Examples(self.sharded, {"state": own})

    def receive(self, lent: dict[str, Any]) -> None:
        """Keep a result of `lend` until the model adopts the global parameters."""
        self.received = lent

    def postpones(self) -> bool:
        """Return True once if the received state is best loaded at the next draw, where it was saved.

        The rest of this iteration would otherwise change it a second time.
        """
        lent = self.received
        if lent is None or self.point is not LoopPoint.AFTER_UPDATE or lent.get("point") != LoopPoint.DRAW:
            return False
        lent["delays"] = lent.get("delays", 0) + 1
        return bool(lent["delays"] == 1)

    def load(self) -> int | None:
        """Load the received state, and return its steps since the last round, if they are known."""
        lent = self.received
        self.received = None
        if lent is None or self._peers.inner is None:
            return None if lent is None else lent.get("since")
        point = LoopPoint(lent.get("point", LoopPoint.OUTSIDE))
        self._pending = None
        is_elsewhere = point not in (LoopPoint.OUTSIDE, self.point)
        values = map_leaves(lent["state"], _without_tensor) if is_elsewhere else None
        with nullcontext() if self.point is LoopPoint.OUTSIDE else _keeping_loaders():
            self._peers.load_inner(lent["state"], lent.get("origin", "a peer"))
        # The outer optimizers have arrived earlier, and their schedulers may have stepped since.
        if len(groups := groups_of(self._outer)) == len(lent.get("rates", ())):
            for group, rate in zip(groups, lent.get("rates", ()), strict=True):
                group["lr"] = rate
        if is_elsewhere:
            options = [{**group, "params": None} for group in groups_of(self._optimizers)]
            self._pending = _Pending(point, values, copy.deepcopy(options), self._copy_objects())
        return lent.get("since")

    def _copy_objects(self) -> Savepoint:
        """Copy the objects in `state`. The trained weights are left out, because a round may replace them."""
        trained = {*map(memory_of, plain_tensors(self._model.parameters()))}
        found = Savepoint(on_host=True)
        for item in self._peers.objects.values():
            if isinstance(item, Optimizer | DataLoader):
                continue
            state = save_object(item)
            has_weights = not trained.isdisjoint(map(memory_of, plain_tensors(tensors_in(state))))
            if not (has_weights and isinstance(item, torch.nn.Module)):
                found.add(state, partial(load_object, item), below=0 if has_weights else math.inf)
        return found

    def reach(self, point: LoopPoint) -> bool:
        """If the loaded state was saved at this point, undo the changes since the load and return True."""
        pending = self._pending
        if pending is None or pending.point > point:
            return False
        if pending.point < point:  # This script does not pass that point.
            self._pending = None
            return False
        state: Any = self.save()
        self._pending = None
        if not self._peers.objects:
            with _keeping_loaders():
                self._peers.load_inner(state, "a peer or the checkpoint")
        pending.objects.restore()
        for group, options in zip(groups_of(self._optimizers), pending.options, strict=False):
            group.update(options, params=group["params"])
        self._after_reload()
        return True


def groups_of(optimizers: Sequence[Optimizer]) -> list[dict[str, Any]]:
    """Return the parameter groups of all these optimizers."""
    return [group for optimizer in optimizers for group in optimizer.param_groups]


@contextmanager
def _keeping_loaders() -> Iterator[None]:
    """Make torchdata's loaders ignore a position. One that is in use would apply it to its next epoch."""
    kind = getattr(sys.modules.get("torchdata.stateful_dataloader"), "StatefulDataLoader", None)
    with ExitStack() as opened:
        if kind is not None:
            _without_loading(kind).hold(opened)
        yield


@cache
def _without_loading(kind: type) -> Patch:
    return Patch(kind, "load_state_dict", lambda _: lambda *_, **__: None)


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
    has_tensors = next(iter(tensors_in([before, now])), None) is not None
    return now if has_tensors else before
