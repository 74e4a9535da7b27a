"""Wrap an optimizer so that all replicas apply its update or none does.

`zero_grad` begins a training step, and `step` ends it. In `step`, the replicas first agree on whether the
step succeeded. If it did, the optimizer updates the parameters and the schedulers advance. Otherwise nothing
changes, and the next `zero_grad` discards the gradients.
"""

from __future__ import annotations

import functools
import inspect
import logging
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from operator import attrgetter, is_
from typing import Any, NoReturn, Protocol

import torch
from torch.utils.weak import TensorWeakRef

from ftkit.algorithms.combined import CombinedOptimizer
from ftkit.algorithms.gradients import average_gradients
from ftkit.algorithms.own_gradients import refuse_own_gradients
from ftkit.algorithms.torch_inside import creates_state, unscales_gradients, versions
from ftkit.errors import ConfigError, FtkitError
from ftkit.loop.savepoint import Savepoint
from ftkit.loop.small_state import steps_left
from ftkit.manager import Manager, passes_of, refusals_of, state_of, wrapper_interface
from ftkit.runtime.state.objects import load_object, save_object
from ftkit.runtime.state.optimizer_state import (
    calls_closure_once,
    load_optimizer_state,
    members_of,
    needs_closure,
    nested_optimizers,
    parameters_of,
    prepare_optimizer_state,
)
from ftkit.runtime.state.registry import refuse_step_in_backward
from ftkit.runtime.state.torch_inside import note_step_call

logger = logging.getLogger(__name__)


class Scheduler(Protocol):
    """A learning rate scheduler whose `step` takes no argument, unlike ReduceLROnPlateau."""

    def step(self) -> None:
        """Set the learning rates for the next step."""

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's state."""

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the scheduler's state."""


def step_schedule(scheduler: Scheduler) -> bool:
    """Advance a scheduler unless it has reached the end of its own plan, and return whether it has moved."""
    if steps_left(scheduler) < 1:
        return False
    scheduler.step()
    return True


class _StepLost(Exception):
    """Signals that the replicas have decided to discard the current training step.

    A hook raises this exception inside a method of the wrapped optimizer. The method then stops before it
    applies the update.
    """


def _inner(name: str) -> Any:
    """Return a property that reads and assigns an attribute of the wrapped optimizer."""
    return property(
        lambda self: getattr(self.optimizer, name), lambda self, new: setattr(self.optimizer, name, new)
    )


class Optimizer(torch.optim.Optimizer):
    """A torch optimizer whose steps are committed by all replicas or by none.

    All attributes and methods, such as `param_groups`, `state` and the step hooks, are those of the wrapped
    optimizer, so a scheduler may be built on either object. Clip gradients before `step`, as usual.

    If several optimizers get their gradients from the same backward pass, their updates are committed
    together as one step. Such optimizers may be wrapped separately or passed as a list. Between the `step()`
    calls of separate wrappers, do not run an `allreduce` or a forward pass in training mode, because either
    would begin a new step.

    This class steps the `schedulers` that you pass to it after each committed update, so the script must not
    step them. That differs from a scheduler that you pass to `ftkit.prepare`, which the script steps itself.
    For a scheduler that follows epochs or a metric, call `register_scheduler(schedule, every_step=False)`,
    and step the scheduler yourself.

    For mixed precision, use `ftkit.GradScaler`. An infinity in one replica's gradients appears in the
    average, so all replicas skip the update. The step still counts as committed.

    Args:
        manager: the manager of this replica.
        optimizer: the optimizer to wrap, or a list of optimizers of disjoint parameters.
        schedulers: schedulers that advance after each committed update; a joining replica receives their
            state.
        name: the name under which the schedulers' state is registered. Give each optimizer that has
            schedulers a different name.
    """

    # With this flag, torch's GradScaler calls `step` even after an overflow. A replica that skipped the call
    # would not vote, and the other replicas would wait for it.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        manager: Manager,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        schedulers: Iterable[Scheduler] = (),
        *,
        name: str = "optimizer",
    ) -> None:
        # The constructor of the base class is not called, because the wrapped optimizer owns all state.
        if isinstance(optimizer, Sequence):
            optimizer = CombinedOptimizer(optimizer)
        if not hasattr(optimizer, "param_groups"):
            raise ConfigError(f"expected an optimizer or a list of them, got {type(optimizer).__name__}")
        members = members_of(optimizer) or [optimizer]
        for member in members:
            refuse_own_gradients(manager, member)
            _refuse_state_across_groups(member, manager.settings.group_world_size)
        self._manager = manager
        self._runtime = wrapper_interface(manager)
        self._passes = passes_of(manager)
        self._passes.current_replicas()  # A model from the meta device has its weights by now.
        self._updates = self._passes.updates
        self._name = name
        self._schedulers: list[Scheduler] = []
        """The schedulers that advance with each update."""
        self.schedulers: list[Scheduler] = []
        """All registered schedulers, including those that the script steps itself."""
        self.committed = False
        """Whether the last `step` was committed and applied."""
        self.updates_before_vote = False
        """Whether a step has changed the weights before its vote, and has undone that itself if it failed."""
        self._averaged_in = 0
        """The last training step in which this optimizer ran its own gradient all-reduce.

        That all-reduce covers the parameters outside the models that ftkit has wrapped, because no hook
        averages their gradients.
        """
        self._averages: dict[torch.Tensor, tuple[TensorWeakRef, int]] | None = None
        """The gradient tensors that this optimizer has already averaged, with their version counters.

        A different tensor or counter shows that a gradient has changed and must be averaged again. The value
        is None until the optimizer first averages gradients.
        """
        self._outside: tuple[list[object], list[torch.Tensor]] = [], []
        """The objects that `_unwrapped` has last seen, and the parameters that were in no wrapped model."""
        self._warned_of_averaging = self._warned_of_schedule = False
        self.optimizer = optimizer
        for member in members:
            state_of(manager).declare_optimizer(member, create_state=prepare_optimizer_state)
        self._heal_nested_state()
        self._updates.add(self)
        self._runtime.on_give_up(self.optimizer.zero_grad)  # Some scripts reset gradients only after `step`.
        known = weakref.ref(self)  # The script may replace this optimizer with a new one.
        self._passes.on_end(lambda: _average_what_is_left(known()))
        for scheduler in schedulers:
            self.register_scheduler(scheduler)

    def __getattr__(self, name: str) -> Any:
        if name in ("optimizer", "_manager"):  # They are not set yet while the object is being copied.
            raise AttributeError(name)
        found = getattr(self.optimizer, name)
        if inspect.ismethod(found) and "_updates" in vars(self) and nested_optimizers(self.optimizer):
            return functools.partial(self._call_with_vote, found)
        return found

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "step":  # A scheduler assigns it, also on Fabric's wrapper, which derives from this class.
            state_of(self._manager).declare_wrapper(self)
        inner = vars(self).get("optimizer")
        is_own = name.startswith("_") or name in vars(self) or hasattr(type(self), name)
        if not is_own and name in getattr(inner, "__dict__", ()):
            setattr(inner, name, value)
        else:
            super().__setattr__(name, value)

    # A script may replace either attribute, for example with `optimizer.state = defaultdict(dict)`.
    state, param_groups = _inner("state"), _inner("param_groups")

    def _heal_nested_state(self) -> None:
        """Register the state of nested optimizers, so that a joining or recovering replica receives it.

        The wrapped optimizer may contain other optimizers and omit their state from its own state dict. SAM
        does this with its base optimizer.
        """
        if type(self.optimizer).__name__ == "ZeroRedundancyOptimizer":
            return
        for attribute, nested in nested_optimizers(self.optimizer).items():
            if nested.state is not self.optimizer.state and not self._runtime.joined:
                name = f"{self._name}.{len(self._updates.wrappers)}.{attribute}"
                self._manager.register_state_dict_fn(
                    name, functools.partial(self._load_nested, nested), nested.state_dict
                )

    def _load_nested(self, nested: torch.optim.Optimizer, state: Any) -> None:
        shares_groups = nested.param_groups is self.optimizer.param_groups
        load_optimizer_state(nested, state)
        if shares_groups:  # Loading has replaced the list.
            self.optimizer.param_groups = nested.param_groups

    def register_scheduler(self, scheduler: Scheduler, *, every_step: bool = True) -> None:
        """Step a scheduler after each committed update, and send its state to joining replicas.

        With `every_step=False`, ftkit only sends the state. The script must then step the scheduler itself,
        for example once per epoch, in the same way on all replicas.
        """
        if every_step and isinstance(scheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
            raise ConfigError(
                "ReduceLROnPlateau needs a metric, so ftkit cannot step it; call "
                "`register_scheduler(scheduler, every_step=False)`, and step it yourself with a metric "
                "that is the same on all replicas"
            )

        load = functools.partial(load_object, scheduler)
        save = functools.partial(save_object, scheduler)
        name = f"{self._name}.scheduler{len(self.schedulers)}"
        self._manager.register_state_dict_fn(name, load, save)
        self.schedulers.append(scheduler)
        if every_step:
            self._schedulers.append(scheduler)

    def zero_grad(self, set_to_none: bool = True) -> int:  # type: ignore[override]  # torch returns nothing
        """Begin a step, reset the gradients, and return the number of committed steps.

        A joining replica receives its peers' state during this call. Before the call, `current_step()` may
        therefore differ between replicas.

        The call does not begin a new step in these cases:

        * Several optimizers share the step, and another one has applied its update while this one has not.
        * The loop uses a prepared loader, `manager.epochs` or `manager.steps`, which begin the steps
          themselves.
        * The loop runs over `ftkit.DataLoader`, and the call comes after the update.
        """
        begins = not self._saves_or_loads()
        if begins and self._passes.has_loop:
            self._passes.drop()
            begins = False
        if begins and self._updates.is_incomplete:
            begins = not self._updates.has_stepped(self.optimizer)
            if begins:
                self._manager.finish_step()
        if begins and not self._runtime.data_has_ended():  # A script may call this after its last step.
            step = self._runtime.current_step() if self._passes.awaits_batch else self._runtime.start_step()
            self._passes.drop()
            if self._averages is not None:
                self._averages = None
        else:
            step = self._runtime.current_step()
        self.optimizer.zero_grad(set_to_none)
        self.mark_averaged()
        return step

    def step(self, closure: Callable[[], Any] | None = None, *args: Any, **kwargs: Any) -> Any:
        """Update the parameters and advance the schedulers, if the replicas agree that the step succeeded.

        For the optimizers in `torch.optim` except LBFGS, `closure` is evaluated once, before the replicas
        agree. For any other optimizer, a call with a closure goes to `step_with_rollback`. Further arguments
        are passed to the wrapped optimizer's `step`.

        Raises:
            ConfigError: this method is called within a backward pass.
            FtkitError: the update failed partway; this replica heals at the next step.
        """
        if self._saves_or_loads():
            return self.optimizer.step(closure, *args, **kwargs)
        refuse_step_in_backward()
        loss = None
        if closure is not None:
            if not calls_closure_once(self.optimizer):
                return self.step_with_rollback(lambda c: self.optimizer.step(c, *args, **kwargs), closure)
            with torch.enable_grad():
                loss = closure()
        if "found_inf" in self.__dict__ and not self._passes.shares_scale:
            self._passes.share_scale()  # Report it only once.
            self._passes.norms.note_unknown_scaler()
            refusals_of(self._manager).add(
                "torch's GradScaler keeps a separate loss scale on each replica. After a replica "
                "restarts, gradients with different scales would be averaged; use "
                "ftkit.GradScaler(manager, device) instead, or the result of ftkit.prepare"
            )
        if not self._vote():
            return loss
        try:
            result = self._update(*((None, *args) if args else ()), **kwargs)
        except BaseException as error:
            self._fail(error)
        self._finish()
        return result if closure is None else loss

    def step_with_rollback(self, run: Callable[[Callable[[], Any]], Any], closure: Callable[[], Any]) -> Any:
        """Step the wrapped optimizer with `run(closure)`, and undo the update unless it is committed.

        This method is for optimizers such as LBFGS and SAM, which change the parameters between calls of the
        closure. The replicas can decide whether such a step succeeded only after the update. To undo the
        update, the method keeps one copy of the parameters and of the optimizer's state.

        The optimizer sees the loss averaged over the replicas, so it takes the same decisions on every
        replica.
        """

        def share_draws() -> None:
            if type(self.optimizer) is not torch.optim.LBFGS:
                self._updates.draws.compare()
                self._updates.draws.begin()

        def evaluate() -> Any:
            self._updates.draws.end()  # Dropout uses this replica's own numbers.
            self._averages = None
            loss = closure()
            self._passes.end()
            loss = self._average_loss(loss)
            share_draws()
            return loss

        self.committed = False
        self.updates_before_vote = True
        if not needs_closure(self.optimizer):  # SAM begins with the gradients of an earlier backward pass.
            self._passes.end()
        self._runtime.start_step()
        parts = self.optimizer, *nested_optimizers(self.optimizer).values()  # SAM has a base optimizer.
        before = Savepoint().add([(part.state, part.param_groups) for part in parts])
        committed = False
        try:
            share_draws()
            result = run(evaluate)
            self.mark_averaged()
            committed = self._vote()
        finally:
            if not committed:
                self._updates.draws.end()
                before.restore()
        if committed:
            with self._applying():
                self._step_schedulers()
        return result

    def _average_loss(self, loss: Any) -> Any:
        """Return a closure's loss averaged over the replicas, or the local loss if the step has failed."""
        if not isinstance(loss, torch.Tensor | float):
            return loss
        device = parameters_of(self.optimizer)[0].device
        if isinstance(loss, torch.Tensor):
            average = loss.detach().to(device, copy=True)
        else:
            average = torch.tensor(loss, dtype=torch.float64, device=device)
        by_script = self._passes.by_script
        arrived = self._manager.allreduce(average).wait()
        self._passes.reset_averaged(by_script)
        if not arrived:
            return loss
        return average if isinstance(loss, torch.Tensor) else average.item()

    def _call_with_vote(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the wrapped optimizer, such as SAM's `second_step`.

        The method may step an inner optimizer. In that case, the replicas first agree on whether to commit
        the training step.
        """
        if self._runtime.in_state_callback():
            return method(*args, **kwargs)
        voted = False

        def vote(*_: object) -> None:
            nonlocal voted
            if not voted:
                voted = True
                if not self._vote():
                    raise _StepLost
                stack.enter_context(self._applying())

        try:
            with ExitStack() as stack:
                for nested in nested_optimizers(self.optimizer).values():
                    stack.callback(nested.register_step_pre_hook(vote).remove)
                result = method(*args, **kwargs)
                if voted:
                    self._step_schedulers()
                return result
        except _StepLost:
            self.optimizer.zero_grad()  # The rest of the method may have been responsible for this.
            return None

    def _vote(self) -> bool:
        vars(self)["committed"] = False  # This bypasses `__setattr__`, because it runs in every step.
        if not (is_committed := self._updates.vote(self.optimizer, self._manager)):
            for member in (self.optimizer, *members_of(self.optimizer)):
                note_step_call(member)
        return is_committed

    @contextmanager
    def _applying(self) -> Iterator[None]:
        """Return a context manager to put around the parameter update of a committed step.

        On exit, ftkit's `Manager` is told whether the update finished or raised an exception.
        """
        try:
            yield
        except BaseException as error:
            self._fail(error)
        self._finish()

    def _finish(self) -> None:
        self._updates.finish(self.optimizer, self._manager)
        vars(self)["committed"] = True

    def _fail(self, error: BaseException) -> NoReturn:
        self._updates.finish(self.optimizer, self._manager, error)
        if isinstance(error, ConfigError) or not isinstance(error, Exception):
            raise error
        raise FtkitError(
            f"the optimizer's update failed halfway on this replica ({type(error).__name__}: {error}); at "
            "the next step, the replica replaces its state with that of its peers"
        ) from error

    def _saves_or_loads(self) -> bool:
        """Return whether the current `step` or `zero_grad` call comes from code that saves or loads state.

        For example, torch's `get_state_dict` calls `step` only to create missing optimizer state. Such a call
        must not count as a training step.
        """
        return self._runtime.in_state_callback() or creates_state()

    def _unwrapped(self) -> list[torch.Tensor]:
        """Return this optimizer's trainable parameters that are not in a model wrapped by ftkit.

        No backward hook averages their gradients, so the optimizer has to do that.
        """
        own = parameters_of(self.optimizer)
        wrapped = [*map(attrgetter("parameters"), self._passes.replicas)]  # A change replaces the set.
        seen: list[object] = [*own, *wrapped]
        if len(seen) != len(self._outside[0]) or not all(map(is_, seen, self._outside[0])):
            self._outside = seen, [p for p in own if not any(p in known for known in wrapped)]
        return [*filter(attrgetter("requires_grad"), self._outside[1])]

    def has_new_gradients(self) -> bool:
        """Return whether a parameter outside the wrapped models has a gradient that is not averaged yet."""
        for parameter in self._unwrapped():
            if (grad := parameter.grad) is not None:
                known = (self._averages or {}).get(parameter)
                if known is None or known[0]() is not grad or known[1] != versions([grad])[0]:
                    return True
        return False

    def mark_averaged(self) -> None:
        """Record that the gradients, as they are now, need no further averaging.

        Call this after an operation that changes the gradients equally on all replicas, such as clipping. The
        change would otherwise look like a new local gradient.
        """
        if self._averages is not None:
            grads = ((p, p.grad) for p in self._unwrapped())
            self._averages = {p: (TensorWeakRef(g), versions([g])[0]) for p, g in grads if g is not None}

    def average_what_is_left(self) -> None:
        """Average the gradients that no model wrapper, such as `DistributedDataParallel`, takes care of.

        Without this, each replica would update those parameters from its own gradients, and the replicas
        would diverge. Nothing is averaged if the script has already averaged these gradients.
        """
        left = self._unwrapped() if self._passes.computes else []
        if not left:
            return
        if self._updates.is_between_steps:
            if not any(wrapper.has_new_gradients() for wrapper in self._updates.wrappers):
                return
        elif self._is_averaged_in(self._passes.step) and not self.has_new_gradients():
            return
        self._runtime.start_step()  # New replicas may join here.
        is_done = self._passes.by_script >= sum(parameter.numel() for parameter in left)
        if not is_done and (self._runtime.has_peers or self._passes.norms.is_exact):
            if not (self._warned_of_averaging or self._passes.has_framework):
                self._warn_of_averaging(len(left))
            by_script = self._passes.by_script
            unused = {p: number for number, p in enumerate(left) if p.grad is None}
            average_gradients(self._manager, left)
            for parameter in left:
                self._passes.note_used(parameter)
            for parameter, number in unused.items():
                self._passes.note_unused(parameter, f"{self._name}.{number}")
            self._passes.reset_averaged(by_script)
        self._averaged_in = self._passes.step
        self._averages = {}
        self.mark_averaged()

    def _is_averaged_in(self, step: int) -> bool:
        return self._averages is not None and self._averaged_in == step != self._updates.last_voted_in

    def _warn_of_averaging(self, num_unwrapped: int) -> None:
        self._warned_of_averaging = True
        is_whole = num_unwrapped == sum(p.requires_grad for p in parameters_of(self.optimizer))
        logger.warning(
            "%s is not wrapped, so step() averages its gradients; wrap it in "
            "ftkit.DistributedDataParallel to average them during the backward pass, which is faster",
            "the model" if is_whole else "a part of the trained parameters",
        )

    def _update(self, *args: Any, **kwargs: Any) -> Any:
        """Step the wrapped optimizer and the schedulers, unless a GradScaler has found an overflow."""
        found_inf = self.__dict__.get("found_inf")
        grad_scale = self.__dict__.get("grad_scale")
        inner: Any = self.optimizer
        if found_inf is None:
            result = inner.step(*args, **kwargs)
        elif unscales_gradients(inner):
            inner.found_inf = found_inf
            inner.grad_scale = grad_scale
            try:
                result = inner.step(*args, **kwargs)
            finally:
                del inner.found_inf, inner.grad_scale
            if self._schedulers and found_inf.item():
                return result
        elif found_inf.item():
            return None
        else:
            if grad_scale is not None:  # It is None if the script has called `unscale_`.
                for parameter in parameters_of(inner):
                    if parameter.grad is not None:
                        parameter.grad.div_(grad_scale.to(parameter.grad.device))
            result = inner.step(*args, **kwargs)
        self._step_schedulers()
        return result

    def _step_schedulers(self) -> None:
        for scheduler in self._schedulers:
            if not step_schedule(scheduler) and not self._warned_of_schedule:
                self._warned_of_schedule = True
                logger.warning(
                    "the learning rate schedule ends before training does, so training continues at the last "
                    "learning rate; compute the schedule's length from len(loader), or limit the loop with "
                    "manager.steps(n)"
                )

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the wrapped optimizer.

        The initial state of a `torch.optim` optimizer is created first, so that a joining replica can receive
        its peers' state in place.
        """
        prepare_optimizer_state(self.optimizer)
        return self.optimizer.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the wrapped optimizer without changing the dtype of its tensors."""
        load_optimizer_state(self.optimizer, state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group to the wrapped optimizer; all replicas must do so at the same step."""
        self.optimizer.add_param_group(param_group)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.optimizer!r})"


def _refuse_state_across_groups(optimizer: torch.optim.Optimizer, ranks: int) -> None:
    if type(optimizer).__name__ == "ZeroRedundancyOptimizer" and getattr(optimizer, "world_size", 1) > ranks:
        raise ConfigError(
            "ZeroRedundancyOptimizer spreads its state over several replicas, so none has a full "
            "state to heal from; create the optimizer with a process group that contains only the ranks of "
            "this replica"
        )


def _average_what_is_left(optimizer: Optimizer | None) -> None:
    if optimizer is not None:
        optimizer.average_what_is_left()
