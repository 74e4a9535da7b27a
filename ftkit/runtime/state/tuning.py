"""Give a training that continues the hyperparameters and the schedules of the script as it is now.

A received state holds the values with which the training has started. Only what the user has changed since
is replaced, so a rate that the loop or a scheduler has lowered stays as far below the new start.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from ftkit.core.experiment import short_hash
from ftkit.runtime.state.digest import checksum
from ftkit.runtime.state.hyperparameters import compared_keys
from ftkit.runtime.state.torch_inside import has_scheduler
from ftkit.runtime.state.tree import tensors_in

SCHEDULE = (
    *("T_max", "T_0", "T_mult", "eta_min", "total_iters", "total_steps", "total_size", "step_size", "gamma"),
    *("milestones", "_milestones", "factor", "start_factor", "end_factor", "power", "patience", "min_lrs"),
    *("t_initial", "warmup_t", "decay_t", "decay_rate", "lr_min", "warmup_lr_init"),
)
"""The arguments that the schedulers of torch and timm keep in their state dicts, and never change."""
BASE_RATES = ("initial_lr", "max_lr", "min_lr")
"""The constants that schedulers store in an optimizer's parameter groups."""
START_RATES = ("base_lrs", "base_values")
"""The rates at the start, as schedulers store them."""
_DERIVED = (*START_RATES, "warmup_steps", "_schedule_phases")
"""What schedulers compute from their arguments and from the rates at the start."""

Options = list[list[dict[str, Any]]]
"""The hyperparameters of each parameter group of each optimizer."""


class Tuning:
    """How one rank's script has set up its optimizers, and how the training that it continues was set up."""

    def __init__(self) -> None:
        self._setups: list[_Setup] = []
        self.digest = ""
        """A hash of the script's setup. It is empty if the script has loaded a state of its own."""
        self.in_force: tuple[str, Options] = "", []
        """The hash and the options of the setup that the present state follows."""
        self.is_due = False
        """Whether the script's setup is to replace the one in force."""
        self.knows_schedulers = True
        """False if only the script's own functions save a scheduler, so that its arguments cannot be set."""
        self._more: Callable[[], Iterable[object]] = tuple
        self._is_postponed: Callable[[], bool] = bool

    def follow(
        self, schedulers: Callable[[], Iterable[object]], is_postponed: Callable[[], bool] = bool
    ) -> None:
        """Add a framework's schedulers. `is_postponed` says whether it will load a received state again."""
        self._more = schedulers
        self._is_postponed = is_postponed

    def record(self, optimizers: Sequence[torch.optim.Optimizer], objects: Iterable[object]) -> None:
        """Remember the setup, before any state is received. The schedulers are among `objects`."""
        objects = [*objects, *self._more()]
        found = (
            part for one in filter(_is_scheduler, map(_unwrapped, objects)) for part in (one, *_parts(one))
        )
        schedulers = [*{id(one): one for one in found}.values()]
        if not optimizers or any(map(has_stepped, optimizers)) or any(map(_position, schedulers)):
            return
        self._setups = [_Setup(optimizer, schedulers) for optimizer in optimizers]
        wrappers = [one for one in objects if isinstance(one, torch.optim.Optimizer)]
        self.knows_schedulers = bool(schedulers) or not any(map(has_scheduler, [*optimizers, *wrappers]))
        self.digest = short_hash([(one.options, one.arguments) for one in self._setups])
        self.in_force = self.digest, [one.options for one in self._setups]

    def forget(self) -> None:
        """Never apply the setup, because it has come from the script's own checkpoint."""
        self._setups = []

    @property
    def can_apply(self) -> bool:
        """Whether both the script's setup and the one in force are known."""
        return bool(self._setups and self.in_force[1])

    def settle(self) -> None:
        """Put the script's setup in force if that is due, and need not wait."""
        if not (self.is_due and self.can_apply) or self._is_postponed():
            return
        digest, earlier = self.in_force
        for setup, options in zip(self._setups, earlier, strict=False):
            setup.apply(options, has_same_arguments=digest == self.digest)
        self.in_force = self.digest, [one.options for one in self._setups]
        self.is_due = False


class _Setup:
    """One optimizer and its schedulers, as the script has created them."""

    def __init__(self, optimizer: torch.optim.Optimizer, schedulers: Sequence[Any]) -> None:
        self._optimizer = optimizer
        groups = optimizer.param_groups
        keys = (*compared_keys(tuple(getattr(optimizer, "defaults", ()))), *BASE_RATES)
        values = ({key: _number(group.get(key)) for key in keys} for group in groups)
        self.options = [{key: value for key, value in one.items() if value is not None} for one in values]
        own = [one for one in schedulers if groups and one.optimizer.param_groups[0] is groups[0]]
        self._fresh = [(one, _copied(vars(one))) for one in own]
        self.arguments = sorted(_arguments(fresh) for _, fresh in self._fresh)

    def apply(self, earlier: Sequence[Mapping[str, Any]], *, has_same_arguments: bool) -> None:
        """Replace what differs from `earlier`, the options with which the training has started."""
        groups = self._optimizer.param_groups
        is_changed = False
        for group, own, theirs in zip(groups, self.options, earlier, strict=False):
            is_changed |= _change(group, own, theirs)
        schedulers = [one for one, _ in self._fresh]
        is_changed |= not has_same_arguments and self.arguments != sorted(
            map(_arguments, map(vars, schedulers))
        )
        if not (is_changed or any(map(_has_other_function, schedulers))):
            return
        # The other schedulers follow a metric, or compute each rate from their arguments alone.
        follows_steps = all(isinstance(one, LRScheduler) for one in schedulers)
        follows_steps &= not any(isinstance(one, ReduceLROnPlateau) for one in schedulers)
        if schedulers and follows_steps and len(groups) == len(self.options):
            self._replay()
            return
        for scheduler, fresh in self._fresh:
            for key in fresh.keys() & {*SCHEDULE, *_DERIVED}:
                value = copy.copy(fresh[key])
                if key in (*START_RATES, "min_lrs"):  # Training may have added groups.
                    value += vars(scheduler)[key][len(value) :]
                vars(scheduler)[key] = value

    def _replay(self) -> None:
        """Take the schedulers back to their start, and step them as often as the training has."""
        schedulers = [one for one, _ in self._fresh]
        driven = [part for one in schedulers if hasattr(one, "last_epoch") for part in _parts(one)]
        positions = [(one, _position(one)) for one in schedulers if one not in driven]
        for scheduler, fresh in self._fresh:
            vars(scheduler).update(_copied(fresh))
        for group, own in zip(self._optimizer.param_groups, self.options, strict=True):
            _assign(group, "lr", own["lr"])
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch expects an update between two steps.
            for step in range(int(max(position for _, position in positions))):
                for scheduler in (one for one, position in positions if position > step):
                    type(scheduler).step(scheduler)


def has_stepped(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer has the state of earlier steps, which the script must have loaded."""
    states = [one for one in optimizer.state.values() if isinstance(one, Mapping)]
    values = [one.get(key) for one in states for key in ("exp_avg", "momentum_buffer", "square_avg")]
    return checksum(tensors_in(values)) != checksum([])


def _change(group: dict[str, Any], own: Mapping[str, Any], earlier: Mapping[str, Any]) -> bool:
    """Give a group those of its `own` options that differ from `earlier`. Return whether any does."""
    new, old = ({**one, "lr": one.get("initial_lr", one.get("lr"))} for one in (own, earlier))
    changed = [key for key in new if old.get(key) is not None and _number(old[key]) != new[key]]
    for key in changed:
        now = _number(group.get(key))
        has_moved = isinstance(now, float | int) and old[key] not in (0, now)
        is_scaled = has_moved and (key != "lr" or "initial_lr" in own or "initial_lr" not in earlier)
        _assign(group, key, now * new[key] / old[key] if is_scaled else new[key])
    return bool(changed)


def _assign(group: dict[str, Any], key: str, value: Any) -> None:
    if isinstance(group.get(key), torch.Tensor):  # A compiled step holds on to this tensor.
        group[key].fill_(value)
    else:
        group[key] = value


def _number(value: object) -> Any:
    """Return a number or a tuple of numbers as plain data, and None for anything else."""
    if isinstance(value, tuple | list):
        numbers = tuple(map(_number, value))
        return None if None in numbers else numbers
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return value.item()
    return float(value) if isinstance(value, float) else value if type(value) in (int, bool) else None


def _unwrapped(item: object) -> object:
    """Return the scheduler in Accelerate's wrapper, and any other object as it is."""
    return vars(item)["scheduler"] if type(item).__name__ == "AcceleratedScheduler" else item


def _is_scheduler(item: object) -> bool:
    """Return whether an object is a scheduler of torch or of timm."""
    own = getattr(item, "__dict__", {})
    return isinstance(item, LRScheduler | ReduceLROnPlateau) or {"optimizer", "base_values"} <= own.keys()


def _parts(scheduler: object) -> list[Any]:
    return [one for part in vars(scheduler).get("_schedulers", ()) for one in (part, *_parts(part))]


def _position(scheduler: object) -> float:
    return max(getattr(scheduler, "last_epoch", 0), 0)


def _copied(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a scheduler's attributes, but not its optimizer, its functions or the schedulers in it."""

    def copied(value: object) -> object:
        if isinstance(value, torch.Tensor):
            return value.clone()
        return [*map(copied, value)] if type(value) is list else value

    return {key: copied(value) for key, value in attributes.items() if key != "optimizer"}


def _arguments(attributes: Mapping[str, Any]) -> str:
    return str({key: str(attributes[key]) for key in SCHEDULE if key in attributes})


def _has_other_function(scheduler: object) -> bool:
    """Return whether a scheduler's function gives another rate than the stored one, as for more steps."""
    if type(scheduler) is not LambdaLR or scheduler.last_epoch < 0:
        return False
    pairs = zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=False)
    return [base * function(scheduler.last_epoch) for base, function in pairs] != scheduler.get_last_lr()
