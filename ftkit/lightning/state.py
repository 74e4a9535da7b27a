"""Collect the Trainer's state for a joining replica, and apply the state that a peer has sent."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from ftkit import migrations
from ftkit.core.script import Do
from ftkit.core.trainer_script import TrainerScript
from ftkit.data.proxy import patched
from ftkit.errors import ConfigError, FtkitError, JobMismatch
from ftkit.lightning import lightning_inside as inside
from ftkit.lightning import progress
from ftkit.lightning.attributes import attributes_of_fit
from ftkit.lightning.before_hooks import BeforeHooks
from ftkit.lightning.metrics import ValidatedMetrics
from ftkit.manager import adapter_interface, loops_of, refusals_of, state_of
from ftkit.preparation.evaluation.effects import effects_on
from ftkit.preparation.torch_inside import host_copy, remember_members
from ftkit.runtime.features.trained_weights import WeightChanges
from ftkit.runtime.state.objects import load_object
from ftkit.runtime.state.registry import can_be_sent

logger = logging.getLogger(__name__)
_END_FAILED = (
    "the job has resumed within a validation, and the end of that epoch has failed. A hook probably needs a "
    "value from the epoch's training batches that is not in the state. Let it handle that case, or delete "
    "the newest checkpoint to resume from the previous one"
)

_KNOWN = ("callbacks", "loops", "lr_schedulers", "optimizer_states")
"""The standard keys of a Lightning checkpoint, as opposed to the keys that checkpoint hooks add.

A joining replica receives the values of these keys separately, so `_save_hooks` leaves them out.
"""


def save_place(trainer: Any, clone: Callable[[Any], Any] = copy.deepcopy) -> dict[str, Any]:
    """Return how far the Trainer has got.

    The result holds the loop counters, the state of the callbacks and the logged metrics.
    """
    states = {c.state_key: progress.pack_scores(c.state_dict()) for c in trainer.callbacks}
    last = {c.state_key: {k: v for k, v in vars(c).items() if k in inside.UNSAVED} for c in trainer.callbacks}
    return {
        "loops": progress.save_progress(trainer),
        # These are copied because a state is received in place, and they may be Lightning's own constants.
        "callbacks": clone(_sendable(trainer, states, "the state_dict() of the callback")),
        "last_saved": {key: known for key, known in last.items() if known},
        "metrics": clone(progress.pack_scores(inside.callback_metrics(trainer))),
    }


def load_place(trainer: Any, state: Mapping[str, Any]) -> None:
    """Load the loop counters, callback states and logged metrics that a peer's `save_place` returned."""
    for callback in trainer.callbacks:
        saved = progress.unpack_scores(state["callbacks"].get(callback.state_key))
        if saved and "dirpath" in saved:
            callback.dirpath = saved["dirpath"]  # otherwise it forgets which checkpoints are the best
        if saved:
            callback.load_state_dict(saved)
        if saved and "n_averaged" in saved and isinstance(vars(callback).get("n_averaged"), torch.Tensor):
            callback.n_averaged.fill_(saved["n_averaged"])  # a running SWA callback does not load this
        vars(callback).update(state["last_saved"].get(callback.state_key, {}))
    inside.callback_metrics(trainer).update(progress.unpack_scores(state["metrics"]))
    progress.load_progress(trainer, state["loops"])


class SharedState:
    """Saves and loads the Trainer state that a joining replica receives during one fit.

    A peer usually sends its state in the middle of an epoch. The joining replica must still run that epoch's
    start hooks, for their side effects in its own process. The received state already includes the hooks'
    changes to the model, the optimizers and the callbacks. To avoid applying those changes twice, the state
    is kept in host memory and loaded again after the hooks. `script` decides when that happens.
    """

    def __init__(self, strategy: Any) -> None:
        self._strategy = strategy
        self._trainer = strategy.lightning_module.trainer
        self.attributes, self.data = attributes_of_fit(self._trainer)
        self._before_hooks = BeforeHooks(self._trainer, self.attributes)
        self.validated = ValidatedMetrics(strategy.lightning_module)
        self._received: Any = None
        """A copy of the training state that another replica has sent, or None.

        The copy is loaded again after the epoch start hooks. It is dropped when the next batch is read.
        """
        self.script = TrainerScript()
        self.was_healed = False
        self._final_loops: dict[str, Any] | None = None
        """The counters of a state that was saved outside the loop, until the next batch is read."""
        self._before_validation: dict[str, Any] = {}
        """The parts of the state that the running validation may change, as they were before it."""
        self._replaced: dict[str, Any] = {}
        """The entries that `save` returns in place of the live ones."""

    def validate(self, run: Callable[[], Any]) -> Any:
        """Call Lightning's validation loop `run`, and remember what a checkpoint needs to repeat it."""
        before = {
            **save_place(self._trainer, clone=lambda part: part),  # a callback may hold a whole model
            "attributes": self.attributes.save(),
            "data": self.data.save(),
            "validated": self.validated.save(),
        }
        runtime = adapter_interface(self._strategy.manager)
        with patched(self, _before_validation=before):
            # The hooks that are meant for swapping weights, such as `on_validation_start`, have yet to run.
            self.pause_validation(lambda: runtime.begin_validation(WeightChanges.LASTING_UNLESS_ALL))
            found = run()
        runtime.end_validation()
        return found

    def pause_validation(self, save: Callable[[], None]) -> None:
        """Call `save`, which may write a checkpoint that resumes at the start of the running validation."""
        if self._before_validation:
            with patched(self, _replaced=self._before_validation):
                save()

    @property
    def owes_validation(self) -> bool:
        """Whether the received state was saved during a validation."""
        return self._received is not None and "epoch_metrics" in self._received

    def save(self) -> dict[str, Any]:
        """Return everything that a joining replica needs."""
        if self._received is not None:  # Lightning may have changed the live state since it arrived
            return migrations.LIGHTNING.stamp(self._received)
        strategy = self._strategy
        trainer = self._trainer
        module = strategy.lightning_module
        place = save_place(trainer)
        if self.script.is_running:
            progress.end_epoch(place["loops"])
        epochs = self._replaced.get("loops", place["loops"])["epoch_progress"]["current"]
        has_head = epochs["processed"] == trainer.current_epoch
        schedulers = [config.scheduler for config in strategy.lr_scheduler_configs]
        own = strategy.own_schedulers()
        state = {
            "model": module.state_dict(),
            "optimizers": [[type(o.optimizer).__name__, o.state_dict()] for o in strategy.states],
            "schedulers": [[type(s).__name__, s.state_dict()] for s in schedulers],
            **({"own_schedulers": {name: s.state_dict() for name, s in own.items()}} if own else {}),
            "precision": strategy.precision_plugin.state_dict(),
            **place,
            "hooks": {} if strategy.shards else _save_hooks(trainer),
            "attributes": self.attributes.save(),
            "data": self.data.save(),
            "validated": self.validated.save(),
            "unpruned": [
                None if _is_alias(*pair) else pair[0].detach() for pair in inside.lottery_tickets(trainer)
            ],
            # SWA's extra epoch for BatchNorm has no backward pass, and updates with the last gradients.
            "gradients": [p.grad for p in module.parameters()] if inside.skips_backward(trainer) else None,
            "accumulate_grad_batches": trainer.accumulate_grad_batches,
            "hooked_batches": strategy.batch_hooks.num_done,
            "should_stop": bool(trainer.should_stop),
            "loaders_epoch": inside.loaders_epoch(trainer),
            "before_hooks": self._before_hooks.save(has_head=has_head),
            "in_epoch": self.script.is_running,
            **self._replaced,
            **({"epoch_metrics": inside.epoch_metrics(trainer)} if self._replaced else {}),
        }
        return migrations.LIGHTNING.stamp(state)

    def load(self, state: Any) -> None:
        """Load the training state that another replica has sent.

        If that replica is in the middle of an epoch, a copy is kept. The epoch start hooks may change the
        state here, so the copy is loaded again after them.
        """
        state = migrations.LIGHTNING.read(state)
        self.was_healed = True
        self.script.receive_counters(is_in_epoch=state["in_epoch"])
        self._received = host_copy(state) if state["in_epoch"] else None
        self._final_loops = None if state["in_epoch"] else state["loops"]
        self._load_tensors(state, final=not state["in_epoch"])
        if not self.script.is_stale:
            self._load_trainer(state, final=not state["in_epoch"])
            if self.script.is_running:  # A running loop may receive the final state of a fit.
                progress.open_epoch(self._trainer)

    def enter_epoch(self) -> None:
        """Catch up with the epoch that the other replicas are in.

        This is called after joining, before Lightning's epoch loop starts. It runs the epoch start hooks, and
        then loads the received state again.
        """
        actions = self.script.begin_head()
        if actions and (self.owes_validation or not self._trainer.fit_loop.done):
            self._carry_out(actions)
            if self.owes_validation:
                self._repeat_validation()
            if self._received is not None:
                inside.skip_epoch_start_hooks(self._trainer)

    def run_head(self, run: Callable[[], None]) -> None:
        """Call Lightning's method that begins an epoch. It runs no hooks if `enter_epoch` has run them."""
        if self._received is None:
            loops_of(self._strategy.manager).begin_head(self._trainer.current_epoch, is_repeated=False)
        run()

    def set_up_data(self, setup_data: Callable[[], None]) -> None:
        """Call Lightning's `setup_data`. If the epoch's hooks follow, remember the values that they find."""
        self._before_hooks.set_up(setup_data, has_head=self._received is None)

    def _repeat_validation(self) -> None:
        """Run the validation in which the checkpoint was written. End the epoch if that comes next."""
        trainer = self._trainer
        metrics = self._received["epoch_metrics"]
        self._received = None
        if not inside.validate(trainer):
            self._received = host_copy(self.save())  # Lightning resets its counters when it enters the epoch
            return
        inside.callback_metrics(trainer).update({name: torch.tensor(n) for name, n in metrics.items()})
        try:
            trainer.fit_loop.on_advance_end()
        except FtkitError:
            raise
        except Exception as error:  # The script's hooks raise errors of any type.
            raise ConfigError(_END_FAILED) from error

    def adopt_end(self) -> bool:
        """Return whether the fit's final state has just arrived. If so, take its counters as they were."""
        if self._final_loops is None or not self._trainer.fit_loop.done:
            return False
        progress.load_progress(self._trainer, self._final_loops)
        loops_of(self._strategy.manager).adopt_end()
        return True

    def leave_loop(self) -> None:
        """Record that Lightning's epoch loop has ended.

        The final checkpoint then does not count as a checkpoint from the middle of an epoch.
        """
        self._received = None
        self.script.end_loop()

    def follow(self) -> None:
        """Move Lightning's loop counters to the epoch and batch that the other replicas have reached.

        This is called at the start of a step. Nothing happens unless another replica has just sent its state.
        """
        state = self._received
        trainer = self._trainer
        own_epoch = trainer.current_epoch
        if self.owes_validation:  # a step has begun, so it is too late for that validation
            progress.end_epoch(state["loops"])
        if state is not None:
            progress.load_progress(trainer, state["loops"])
        self._carry_out(self.script.catch_up(own_epoch, trainer.current_epoch))
        self.script.train_in(trainer.current_epoch)
        self._received = self._final_loops = None
        state_of(self._strategy.manager).settle_tuning()

    def will_load_again(self) -> bool:
        """Return whether a received state is kept, which will overwrite what is changed now."""
        return self._received is not None

    def _carry_out(self, actions: list[Do]) -> None:
        if Do.REPEAT_HEAD in actions:
            loops_of(self._strategy.manager).begin_head(self._trainer.current_epoch, is_repeated=True)
            self.attributes.load(self._received["attributes"], layers=False)
            before = self._received["before_hooks"]
            with self._before_hooks.rewound(before, "loaders"):
                self._strategy.loaders.reload(self._received["loaders_epoch"])
            self.attributes.observe()
            with _fixed_structure(self._trainer), self._before_hooks.rewound(before, "head"):
                inside.run_epoch_start_hooks(self._trainer)
        if Do.RESTORE in actions:
            self._load_tensors(self._received, final=True)
            self._load_trainer(self._received, final=True)

    def _load_tensors(self, state: Any, *, final: bool) -> None:
        """Load the model and the optimizers from another replica's state.

        The two replicas may have optimizers of different types, because a hook can replace an optimizer.
        Different types raise `JobMismatch` only if `final` is True, which means that the epoch start hooks
        have run and this state will not be loaded again.
        """
        strategy = self._strategy
        load_object(strategy.lightning_module, state["model"])
        ours = [type(optimizer.optimizer).__name__ for optimizer in strategy.states]
        theirs = [kind for kind, _ in state["optimizers"]]
        if ours == theirs:
            for optimizer, (_, saved) in zip(strategy.states, state["optimizers"], strict=True):
                optimizer.load_state_dict(saved)
        elif final:
            raise JobMismatch(
                f"the peers train with the optimizers {theirs}, but this replica has {ours}. A hook that "
                "replaces an optimizer in epoch n must also do so on a replica that joins in a later epoch; "
                "make the hook check `current_epoch >= n` instead of `current_epoch == n`"
            )
        strategy.precision_plugin.load_state_dict(state["precision"])
        tickets = inside.lottery_tickets(self._trainer)
        for (initial, live), saved in zip(tickets, state["unpruned"], strict=True):
            initial.data = live.data if saved is None else saved.detach().to(initial.device, copy=True)

    def _load_trainer(self, state: Any, *, final: bool) -> None:
        strategy = self._strategy
        trainer = self._trainer
        self.attributes.load(state["attributes"], layers=final)  # SWA's hook reads BatchNorm's momentum
        self.data.load(state.get("data", ()), strategy.root_device)
        self.validated.load(state.get("validated"))
        load_place(trainer, state)
        strategy.batch_hooks.load(trainer, state["hooked_batches"])
        if not strategy.shards:
            _load_hooks(trainer, state)
        # SWA adds or replaces a scheduler in its hook, and a replica that joins after its last use has none.
        for config, (kind, saved) in zip(strategy.lr_scheduler_configs, state["schedulers"], strict=False):
            if type(config.scheduler).__name__ == kind:
                config.scheduler.load_state_dict(saved)
        for name, scheduler in strategy.own_schedulers().items():
            if name in state.get("own_schedulers", ()):
                scheduler.load_state_dict(state["own_schedulers"][name])
        if final:
            trainer.accumulate_grad_batches = state["accumulate_grad_batches"]
            trainer.should_stop = state["should_stop"]
        if state["gradients"] is not None:
            for parameter, grad in zip(
                trainer.lightning_module.parameters(), state["gradients"], strict=True
            ):
                parameter.grad = None if grad is None else grad.to(parameter.device)


@contextmanager
def _fixed_structure(trainer: Any) -> Iterator[None]:
    """Discard any submodule, parameter, buffer or parameter group that a hook adds inside the `with` block.

    This replica has received the model's structure from its peers, where the hooks have already run. There is
    one exception. If a hook also builds a new optimizer, the changes to the model are kept, because that
    optimizer holds the new parameters.
    """
    optimizers = list(trainer.optimizers)
    restore = remember_members(trainer.lightning_module)
    with ExitStack() as stack:
        for optimizer in optimizers:
            stack.enter_context(patched(optimizer, add_param_group=lambda param_group: None))
        yield
    if optimizers == trainer.optimizers:
        restore()


def _is_alias(initial: torch.Tensor, live: torch.Tensor) -> bool:
    """Return whether the two tensors share memory.

    This happens after Lightning has reset a weight to an initial value that is on the same device.
    """
    return initial.data_ptr() == live.data_ptr()


def _sendable(trainer: Any, parts: Mapping[str, Any], what: str) -> dict[str, Any]:
    """Return the entries of `parts` that can be sent to another replica.

    An entry can be sent if it holds only tensors, numbers, strings and containers of those. Any other entry
    stops the job if it changes.
    """
    found = {name: part for name, part in parts.items() if can_be_sent(part)}
    for name in parts.keys() - found.keys():
        refusals_of(trainer.strategy.manager).add_unsendable(f"{what} {name!r}", effects_on([parts[name]]))
    return found


def _save_hooks(trainer: Any) -> dict[str, Any]:
    """Return the checkpoint entries that the hooks of the module, datamodule and callbacks would write.

    Hyperparameters that cannot be serialized are left out silently, because all replicas have the same ones.
    A hook may also store some of them under a key of its own.
    """
    checkpoint = inside.dump_checkpoint(trainer)
    found = {name: progress.pack_scores(part) for name, part in checkpoint.items() if name not in _KNOWN}
    arguments = checkpoint.get("hyper_parameters")
    constant = {id(value) for value in arguments.values()} if isinstance(arguments, Mapping) else set()

    def is_hyperparameter(name: str) -> bool:
        part = checkpoint[name]
        values = part.values() if isinstance(part, Mapping) and id(part) not in constant else [part]
        return "hyper_parameters" in name or all(id(value) in constant for value in values)

    found = {name: part for name, part in found.items() if not is_hyperparameter(name) or can_be_sent(part)}
    return _sendable(
        trainer, {name: part for name, part in found.items() if "hparams" not in name}, "the checkpoint entry"
    )


def _load_hooks(trainer: Any, state: Mapping[str, Any]) -> None:
    """Call the `on_load_checkpoint` hooks with the entries that a peer's checkpoint hooks have saved."""
    if not state["hooks"]:
        return
    module = trainer.lightning_module
    data = trainer.datamodule
    checkpoint = inside.dump_checkpoint(trainer) | progress.unpack_scores(state["hooks"])
    checkpoint["callbacks"] = progress.unpack_scores(state["callbacks"])
    checkpoint["loops"] = {"fit_loop": state["loops"]}
    if type(data).__qualname__ in checkpoint:
        data.load_state_dict(checkpoint[type(data).__qualname__])
    module.on_load_checkpoint(checkpoint)
    for callback in trainer.callbacks:
        callback.on_load_checkpoint(trainer, module, checkpoint)
