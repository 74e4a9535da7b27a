"""Put the vote in front of an optimizer's step.

`zero_grad` begins the step, `step` ends it: vote, then update, then the schedulers. When the members do
not commit, nothing moves and the next `zero_grad` drops the gradients.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Protocol

import torch

from ftkit.algorithms.gradients import average_gradients
from ftkit.algorithms.torch_inside import creates_state
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, engine_of
from ftkit.runtime.optimizer_state import (
    load_optimizer_state,
    materialize_optimizer_state,
    needs_closure,
)

logger = logging.getLogger(__name__)


class Scheduler(Protocol):
    """A learning rate scheduler whose step needs no argument; each of torch's but ReduceLROnPlateau."""

    def step(self) -> None:
        """Set the rates for the next step."""

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's place."""

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Take over a scheduler's place."""


def step_schedule(scheduler: Scheduler) -> bool:
    """Step a schedule, and say whether there was a step left: at its end, torch's OneCycleLR would raise.

    How many steps a training takes depends on who is there, and is not known when the schedule is made.
    """
    one_cycle = torch.optim.lr_scheduler.OneCycleLR
    if isinstance(scheduler, one_cycle) and scheduler.last_epoch >= scheduler.total_steps:
        return False
    scheduler.step()
    return True


def _inner(name: str) -> Any:
    """Return an attribute that is the inner optimizer's, to be read and to be replaced."""
    return property(
        lambda self: getattr(self.optimizer, name), lambda self, new: setattr(self.optimizer, name, new)
    )


class Optimizer(torch.optim.Optimizer):
    """A torch optimizer whose steps are committed by all replicas or by none.

    It passes for the optimizer it wraps: `param_groups`, `state`, `state_dict` and everything else are the
    inner one's, so schedulers may be built on either. Gradients may be clipped before `step` as usual.

    With a GradScaler, use `ftkit.GradScaler`: an infinity in one replica's gradients is in
    everybody's average, so all replicas skip the update alike (the step still counts as committed).

    Args:
        manager: the manager of this replica.
        optimizer: the optimizer to wrap; not one that needs a closure, such as LBFGS.
        schedulers: stepped after each committed update; their state is healed with the rest.
        name: tells the schedulers of several optimizers apart.
    """

    # torch's GradScaler then always calls `step` and says what it found, instead of leaving the step out:
    # a replica that did not vote would make the others wait.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        manager: Manager,
        optimizer: torch.optim.Optimizer,
        schedulers: Iterable[Scheduler] = (),
        *,
        name: str = "optimizer",
    ) -> None:
        # torch's own constructor is left out on purpose: all it would set up belongs to the inner optimizer.
        if needs_closure(optimizer):
            raise ConfigError(
                f"{type(optimizer).__name__} evaluates the loss several times per step, so there is no one "
                "gradient to average and vote on"
            )
        ranks = manager.settings.group_world_size
        if (
            type(optimizer).__name__ == "ZeroRedundancyOptimizer"
            and getattr(optimizer, "world_size", 1) > ranks
        ):
            raise ConfigError(
                "ZeroRedundancyOptimizer spreads its state over several replica groups, and none has a whole "
                "one to heal from; give it a process group within this one"
            )
        self.optimizer = optimizer
        self._manager = manager
        self._engine = engine_of(manager)
        self._name = name
        self._schedulers: list[Scheduler] = []
        """Those that are stepped with each update."""
        self._num_schedulers = 0
        self.committed = False
        """Whether the last `step` was committed and applied."""
        self._averaged_in = 0
        """The step whose gradients this has averaged itself, until they are used."""
        self._has_told = self._told_of_end = False
        self._engine.declare_optimizer(optimizer, create_state=materialize_optimizer_state)
        self._engine.passes.turns.optimizers.add(self)
        self._engine.on_give_up(self.optimizer.zero_grad)  # a script may drop gradients after `step` only
        known = weakref.ref(self)  # a script may make another one in its place
        self._engine.passes.on_end(lambda: _average_what_is_left(known()))
        for scheduler in schedulers:
            self.register_scheduler(scheduler)

    def __getattr__(self, name: str) -> Any:
        if name in ("optimizer", "_manager"):  # not yet set: a copy or an unpickled object in the making
            raise AttributeError(name)
        return getattr(self.optimizer, name)

    # A script may replace either as a whole: `optimizer.state = defaultdict(dict)` resets it.
    state, param_groups = _inner("state"), _inner("param_groups")

    def register_scheduler(self, scheduler: Scheduler, *, every_step: bool = True) -> None:
        """Heal this scheduler's state, and step it after each committed update.

        `every_step=False`: the script steps it, once in an epoch or by a metric, alike on all replicas.
        """
        if every_step and isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise ConfigError(
                "ReduceLROnPlateau follows a metric: register it with `every_step=False`, and step it "
                "yourself by a metric that is the same on all replicas"
            )

        load: Any = scheduler.load_state_dict
        name = f"{self._name}.scheduler{self._num_schedulers}"
        self._manager.register_state_dict_fn(name, load, scheduler.state_dict)
        self._num_schedulers += 1
        if every_step:
            self._schedulers.append(scheduler)

    def zero_grad(self, set_to_none: bool = True) -> int:  # type: ignore[override]  # torch returns nothing
        """Begin the step, and drop the gradients of the last one.

        Returns how many steps were committed before it: a replica that joins is healed here, so that a
        `current_step()` which was read earlier is not the same on all of them.
        """
        if self._saves_or_loads() or self._engine.data_has_ended():
            step = self._manager.current_step()  # the script may call this at the end of its loop
        else:
            step = self._manager.start_step()
            self._engine.passes.drop()
            self._averaged_in = 0
        self.optimizer.zero_grad(set_to_none)
        return step

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Vote; if all members commit, update the parameters and step the schedulers.

        Returns what the closure returns, which is called once, before the vote.

        Raises:
            FtkitError: the update failed half way; this member heals at the next step.
        """
        if self._saves_or_loads():
            return self.optimizer.step(closure)
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self.committed = False
        if "found_inf" in self.__dict__ and not self._engine.passes.shares_scale:
            self._engine.passes.share_scale()  # or the user knows, from now on
            logger.warning(
                "torch's GradScaler has a loss scale of its own on each replica, and gradients of different "
                "scales are averaged once one comes back: use ftkit.GradScaler(manager, device) in its place"
            )
        self._engine.passes.turns.take(self.optimizer)
        committed = self._manager.should_commit()
        self._averaged_in = 0
        if not committed:
            return loss
        try:
            self._update()
        except BaseException as error:
            self._manager.finish_step(error)
            if not isinstance(error, Exception):
                raise
            raise FtkitError(
                "the update that all members have committed failed half way on this replica "
                f"({type(error).__name__}: {error}); it heals from its peers at the next step"
            ) from error
        self._manager.finish_step()
        self.committed = True
        return loss

    def _saves_or_loads(self) -> bool:
        """Say whether this is called for the state's sake, and so belongs to no step."""
        return self._engine.in_state_callback() or creates_state()

    def average_what_is_left(self) -> None:
        """Average what is in no wrapped model, unless the script does so.

        An update by this replica's own gradients would make the replicas differ.
        """
        manager, passes = self._manager, self._engine.passes
        if not passes.computes or self._averaged_in == passes.step:
            return
        groups = self.optimizer.param_groups
        left = trained = [p for group in groups for p in group["params"] if p.requires_grad]
        for replica in passes.replicas:
            left = [parameter for parameter in left if parameter not in replica.parameters]
        if not left or passes.by_script >= sum(parameter.numel() for parameter in left):
            return
        manager.start_step()  # which may find that others have come
        self._averaged_in = passes.step
        if len(self._engine.step_members()) == 1:
            return
        if not self._has_told:
            self._has_told = True
            what = "the model" if len(left) == len(trained) else "a part of what is trained"
            logger.warning(
                "%s is not wrapped, so step() averages its gradients; ftkit.DistributedDataParallel does so "
                "during the backward pass, which is faster. (It knows those parameters only that require a "
                "gradient when it is made.)",
                what,
            )
        average_gradients(manager, left)
        passes.reset_averaged()

    def _update(self) -> None:
        found_inf, grad_scale = self.__dict__.get("found_inf"), self.__dict__.get("grad_scale")
        inner: Any = self.optimizer
        if found_inf is None:
            inner.step()
        elif getattr(inner, "_step_supports_amp_scaling", False):
            inner.found_inf, inner.grad_scale = found_inf, grad_scale
            try:
                inner.step()
            finally:
                del inner.found_inf, inner.grad_scale
            if self._schedulers and found_inf.item():
                return
        elif found_inf.item():
            return
        else:
            if grad_scale is not None:  # None: `unscale_` was called, by a script that clips
                for parameter in (p for group in self.param_groups for p in group["params"]):
                    if parameter.grad is not None:
                        parameter.grad.div_(grad_scale.to(parameter.grad.device))
            inner.step()
        for scheduler in self._schedulers:
            if not step_schedule(scheduler) and not self._told_of_end:
                self._told_of_end = True
                logger.warning(
                    "the schedule of learning rates ends before training does, which goes on with the last "
                    "rate. With `global_batch_size` the number of steps does not depend on who is there"
                )

    def state_dict(self) -> dict[str, Any]:
        """Return the inner optimizer's state; created first when it is still empty.

        So a joiner can receive its peers' state in place.
        """
        if not self.optimizer.state:
            with suppress(ConfigError):  # for example, a schedule-free optimizer before its `train()`
                materialize_optimizer_state(self.optimizer)
        return self.optimizer.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state of the inner optimizer, without rounding."""
        load_optimizer_state(self.optimizer, state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group to the inner optimizer; on all replicas at the same step."""
        self.optimizer.add_param_group(param_group)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.optimizer!r})"


def _average_what_is_left(optimizer: Optimizer | None) -> None:
    if optimizer is not None:
        optimizer.average_what_is_left()
