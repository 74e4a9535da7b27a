"""Wrap the private parts of Lightning's Trainer that the adapter needs (invariant H7).

The other modules use them only through this one, apart from the members that a strategy inherits.
`tests/frameworks/test_private_interfaces.py` shows which of them a new Lightning release has changed.
"""

from __future__ import annotations

import copy
import importlib
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from operator import attrgetter
from typing import Any

import torch

from ftkit.data.proxy import patched

logger = logging.getLogger(__name__)

BATCH_HOOKS = ("on_train_batch_end", "on_train_batch_start")

OWN_ATTRIBUTES = {
    *("_current_fx_name", "_metric_attributes", "_param_requires_grad_state", "_trainer"),
    *BATCH_HOOKS,
}
"""The attributes of a LightningModule that Lightning or ftkit changes during a fit."""

UNSAVED = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""Attributes of `ModelCheckpoint` that its `state_dict` leaves out.

ftkit sends these attributes to a replica that joins. Without them, that replica would write an extra
checkpoint.
"""


# -- setting up a fit ----------------------------------------------------------------------------------


def early_end(package: Any) -> Any:
    """Return the exception class with which a Lightning package ends a fit as if it had finished."""
    return package.utilities.exceptions._TunerExitException


def forward_loader_state(package: Any) -> None:
    """Let Fabric's wrapper of a loader show the properties that ftkit's loader adds."""
    for name in ("is_at_end", "num_skipped", "begin_evaluation"):
        setattr(package.wrappers._FabricDataLoader, name, property(attrgetter(f"_dataloader.{name}")))


def redirect_forward_methods(package: Any, strategy: type) -> None:
    """Let Fabric call `training_step` and marked methods through `forward` under `strategy`, as under DDP.

    Fabric does that only if the strategy has wrapped the module, which ftkit's does not. These methods would
    then bypass autocast, and the hooks that broadcast the buffers and undo a failed step.
    """
    wrapper = package.wrappers._FabricModule
    look_up = wrapper.__getattr__

    def redirect(module: Any, name: str) -> Any:
        found = look_up(module, name)
        if name in vars(module).get("_forward_methods", ()) and isinstance(module._strategy, strategy):
            return module._redirection_through_forward(name)
        return found

    wrapper.__getattr__ = redirect


def turn_off_distributed_sampler(trainer: Any) -> bool:
    """Keep Lightning from splitting any loader, and return the previous `use_distributed_sampler`."""
    connector = trainer._accelerator_connector
    was_on = connector.use_distributed_sampler
    connector.use_distributed_sampler = False
    return bool(was_on)


def environment_plugin(trainer: Any) -> Any:
    """Return the `ClusterEnvironment` that the script has passed to the Trainer, or None."""
    return trainer._accelerator_connector._cluster_environment_flag


def validates_by_time(trainer: Any) -> bool:
    """Return whether `val_check_interval` is a time."""
    return getattr(trainer, "_val_check_time_interval", None) is not None


def checks_time_per_batch(callback: Any) -> bool:
    """Return whether a callback is a `ModelCheckpoint` or `Timer` that reads the clock after each batch."""
    if getattr(callback, "_train_time_interval", None) is not None:
        return True
    return getattr(callback, "_interval", None) == "step" and getattr(callback, "_duration", None) is not None


@contextmanager
def intercepted(
    trainer: Any,
    *,
    prepare_data: Callable[[Callable[[], None]], None],
    on_unreadable: Callable[[Any, Exception], None],
    on_restored: Callable[[dict[str, Any]], None],
    step_metrics: Callable[[], dict[str, float]],
) -> Iterator[None]:
    """Within the context, take part in three actions of the Trainer for which Lightning has no hook.

    Args:
        trainer: the Trainer.
        prepare_data: calls its argument, which runs the script's `prepare_data` hooks.
        on_unreadable: receives the path and the error if `ckpt_path` cannot be loaded. If it returns, the fit
            continues without the checkpoint.
        on_restored: receives the checkpoint that the fit resumes from, or `{}`.
        step_metrics: returns additional metrics that the loggers get for a training step.
    """
    data = trainer._data_connector
    files = trainer._checkpoint_connector
    logs = trainer._logger_connector
    restore = files._restore_modules_and_callbacks
    log = logs.log_metrics

    def try_to_restore(path: Any = None, *args: Any, **kwargs: Any) -> None:
        try:
            restore(path, *args, **kwargs)
        except Exception as error:  # a damaged file raises errors of many types
            on_unreadable(path, error)
            files._loaded_checkpoint = {}
            files._ckpt_path = None
        on_restored(files._loaded_checkpoint)

    def log_more(metrics: Any, *args: Any, **kwargs: Any) -> None:
        more = step_metrics() if trainer.training and logs._first_loop_iter is not None else {}
        log({**metrics, **more}, *args, **kwargs)
        for name in more:  # `trainer.logged_metrics` holds only what the script has logged
            logs._logged_metrics.pop(name, None)

    with (
        patched(data, prepare_data=partial(prepare_data, data.prepare_data)),
        patched(files, _restore_modules_and_callbacks=try_to_restore),
        patched(logs, log_metrics=log_more),
    ):
        yield


def unversioned(loggers: Iterable[Any]) -> list[Any]:
    """Return the loggers whose version the script has left open, and each `CSVLogger`."""
    return [one for one in loggers if vars(one).get("_version") is None or type(one).__name__ == "CSVLogger"]


def close_runs(loggers: Iterable[Any]) -> None:
    """Finish each wandb run with a fixed id, which another replica continues. Its logger can reopen it."""
    for logger in loggers:
        known = vars(logger)
        if known.get("_wandb_init", {}).get("id") and known.get("_experiment") is not None:
            known["_experiment"].finish()
            known["_experiment"] = None


def begin_versions(loggers: Iterable[Any]) -> None:
    """Clear the version number of each unused logger, so that it picks a new one at its first write.

    Each logger chose a version (such as `version_3`) when its replica started. Another replica may have
    written logs under that version since then. Lightning's CSVLogger would then delete that replica's files.
    """
    for logger in loggers:
        known = vars(logger)
        if known.get("_experiment") is None and isinstance(known.get("_version"), int):
            known["_version"] = None


# -- data loaders --------------------------------------------------------------------------------------


def _connector_module(trainer: Any) -> Any:
    """Return the module of the data connector, from the Lightning package that the Trainer belongs to."""
    return importlib.import_module(type(trainer._data_connector).__module__)


def with_sampler(trainer: Any, loader: Any, sampler: Any) -> Any:
    """Return a copy of a loader for the running stage that has another sampler."""
    return _connector_module(trainer)._update_dataloader(loader, sampler, mode=trainer.state.stage)


def as_under_ddp(trainer: Any, loader: Any, *, splits: bool) -> Any:
    """Return a training loader with DDP's seeds for its workers, and with DDP's sampler if `splits`."""
    connector = _connector_module(trainer)
    if splits:
        stage = connector.RunningStage.TRAINING
        sampler = connector._get_distributed_sampler(
            loader,
            shuffle=True,  # Lightning shuffles training data under DDP even if the loader does not
            mode=stage,
            overfit_batches=trainer.overfit_batches,
            **trainer.strategy.distributed_sampler_kwargs,
        )
        loader = connector._update_dataloader(loader, sampler, mode=stage)
    connector._auto_add_worker_init_fn(loader, trainer.global_rank)
    return loader


def loaders_epoch(trainer: Any) -> float:
    """Return the epoch in which Lightning last asked the script for its training loaders."""
    return trainer.fit_loop._last_train_dl_reload_epoch  # type: ignore[no-any-return]


def request_loaders(trainer: Any, epoch: float) -> Any:
    """Ask the script for its training loaders as Lightning would at the start of `epoch`, and list them."""
    loop = trainer.fit_loop
    connector = _connector_module(trainer)
    with patched(loop.epoch_progress.current, completed=epoch):  # this is `trainer.current_epoch`
        found = connector._request_dataloader(loop._data_source)
    combined = found if isinstance(found, connector.CombinedLoader) else connector.CombinedLoader(found)
    if trainer.overfit_batches:
        connector._resolve_overfit_batches(combined, mode=connector.RunningStage.TRAINING)
    loop._last_train_dl_reload_epoch = epoch
    return combined.flattened


def combined_loader(trainer: Any) -> Any:
    """Return the `CombinedLoader` of the training loaders, or None before Lightning has set it up."""
    return trainer.fit_loop._combined_loader


def combined_mode(trainer: Any) -> str:
    """Return how the training loaders are combined, for example "min_size"."""
    return str(combined_loader(trainer)._mode)


def fetcher_of(trainer: Any) -> Any:
    """Return the object that reads ahead in the training loaders and knows the epoch's length, or None."""
    return trainer.fit_loop._data_fetcher


def draw_batch(trainer: Any) -> Any:
    """Draw the next training batch and move it to the device, as Lightning's epoch loop does."""
    batch, _, _ = next(combined_loader(trainer))
    fetcher_of(trainer).fetched += 1
    return transfer(trainer, batch)


def combine(trainer: Any, batches: list[Any]) -> Any:
    """Arrange one batch of each training loader as the script has arranged the loaders."""
    combined = combined_loader(trainer)
    return importlib.import_module(type(combined).__module__).tree_unflatten(batches, combined._spec)


def transfer(trainer: Any, batch: Any, number: int = 0) -> Any:
    """Convert a batch of the loader `number` and move it to the device, with the module's hooks."""
    batch = trainer.precision_plugin.convert_input(batch)
    batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=number)
    return trainer.strategy.batch_to_device(batch, dataloader_idx=number)


def evaluation_loaders(loop: Any) -> Any:
    """Return the `CombinedLoader` of an evaluation's loop, or None unless it reads one loader at a time."""
    combined = loop._combined_loader
    return combined if combined._mode == "sequential" else None


def without_index_tracking(loader: Any) -> Any:
    """Return a prediction's loader without the batch sampler that records indices for prediction writers."""
    sampler = getattr(loader, "batch_sampler", None)
    if type(sampler).__name__ == "_IndexBatchSamplerWrapper":
        loader = copy.copy(loader)
        vars(loader)["batch_sampler"] = vars(sampler)["_batch_sampler"]
    return loader


def run_evaluation_step(
    loop: Any, name: str, step: Callable[..., Any], batch: Any, index: int, number: int
) -> Any:
    """Call `step` with the arguments of the module's method `name` for a batch of the loader `number`."""
    arguments = loop._build_kwargs(batch, index, number if loop.num_dataloaders > 1 else None)
    with patched(loop.trainer.lightning_module, _current_fx_name=name):
        return step(*loop._build_step_args_from_hook_kwargs(arguments, name))


# -- repeating a step ----------------------------------------------------------------------------------


def step_arguments(trainer: Any, batch: Any) -> OrderedDict[str, Any]:
    """Return the arguments of `training_step` for a batch that has just been counted."""
    loop = trainer.fit_loop.epoch_loop
    return loop._build_kwargs(OrderedDict(), batch, loop.batch_idx)  # type: ignore[no-any-return]


def accumulate(trainer: Any, arguments: OrderedDict[str, Any], optimizer: Any) -> dict[str, Any] | None:
    """Run forward and backward for a batch and return its output, or None if it is the last of its step."""
    loop = trainer.fit_loop.epoch_loop
    if not loop._should_accumulate():
        return None
    closure = loop.automatic_optimization._make_closure(arguments, optimizer, loop.batch_idx)
    closure()
    result = closure.consume_result()
    return {} if result.loss is None else dict(result.asdict())


def run_batch_hooks(trainer: Any, callbacks: list[Any], output: Any, before: Any, batch: Any) -> None:
    """Call the hooks for the end of the batch `before`, and for the start of the batch just counted."""
    module = trainer.lightning_module
    index = trainer.fit_loop.epoch_loop.batch_idx
    for name, arguments in zip(BATCH_HOOKS, ((output, before, index - 1), (batch, index)), strict=True):
        with patched(module, _current_fx_name=name):
            for callback in callbacks:
                getattr(callback, name)(trainer, module, *arguments)
            getattr(module, name)(*arguments)


def keep_gradients(closure: Any) -> None:
    """Keep Lightning's closure for an optimizer step from clearing the accumulated gradients."""
    if hasattr(closure, "_zero_grad_fn"):
        closure._zero_grad_fn = None


@contextmanager
def reset_beforehand(trainer: Any, closure: Any) -> Iterator[None]:
    """Clear the gradients before the block if Lightning's closure would, and keep it from doing so.

    `on_before_zero_grad` follows the block, as it follows `training_step`, and sees the old gradients.
    """
    loop = trainer.fit_loop.epoch_loop.automatic_optimization
    reset = closure._zero_grad_fn
    hooked: list[Any] = []
    owners = [trainer.lightning_module, *trainer.callbacks]
    is_used = reset is not None and any(_overrides(owner, "on_before_zero_grad") for owner in owners)
    old = {p: p.grad for p in trainer.lightning_module.parameters()} if is_used else {}
    if reset is not None:
        with patched(loop, _on_before_zero_grad=hooked.append):
            reset()
    with patched(closure, _zero_grad_fn=None):
        yield
    if is_used:
        new = {p: p.grad for p in old}
        _set_gradients(old)
        loop._on_before_zero_grad(*hooked)
        _set_gradients(new)


def _overrides(owner: Any, hook: str) -> bool:
    return getattr(getattr(owner, hook), "__qualname__", "") not in (f"ModelHooks.{hook}", f"Callback.{hook}")


def _set_gradients(gradients: dict[Any, Any]) -> None:
    for parameter, gradient in gradients.items():
        parameter.grad = gradient


def extending_closures(trainer: Any, make: Callable[..., Any]) -> AbstractContextManager[None]:
    """Return a context in which `make(original, ...)` creates the closures of automatic optimization."""
    loop = trainer.fit_loop.epoch_loop.automatic_optimization
    return patched(loop, _make_closure=partial(make, loop._make_closure))


def untoggle(module: Any) -> None:
    """Undo the module's call of `toggle_optimizer`, if there was one."""
    for parameter, was_trained in module._param_requires_grad_state.items():
        parameter.requires_grad = was_trained
    module._param_requires_grad_state = {}


def skips_backward(trainer: Any) -> bool:
    """Return whether this is SWA's extra epoch for BatchNorm, which has no backward pass."""
    return bool(trainer.fit_loop._skip_backward)


def logged_totals(trainer: Any) -> Any:
    """Return the mapping with one metric for each value that `self.log` accumulates in training."""
    return trainer.fit_loop.epoch_loop._results


def log(trainer: Any, hook: str, name: str, value: Any, **options: Any) -> None:
    """Log a value in training, as `self.log` does after it has checked and completed its arguments."""
    results = logged_totals(trainer)
    type(results).log(results, hook, name, value, **options)


def set_logged_total(trainer: Any, key: str, total: float, num_samples: int) -> None:
    """Replace what Lightning has accumulated for a key in this epoch."""
    metric = logged_totals(trainer)[key]
    metric.value = torch.full_like(metric.value, total)
    if metric.meta.is_mean_reduction:
        metric.cumulated_batch_size = torch.full_like(metric.cumulated_batch_size, num_samples)


def batch_size_of(trainer: Any, batch: Any) -> int:
    """Return the number of samples by which Lightning weights the values of a batch."""
    return int(importlib.import_module(type(logged_totals(trainer)).__module__).extract_batch_size(batch))


def accumulates(trainer: Any) -> bool:
    """Return whether automatic optimization runs further batches before its next step."""
    return bool(trainer.lightning_module.automatic_optimization and trainer.fit_loop._should_accumulate())


# -- the state of a fit --------------------------------------------------------------------------------


def callback_metrics(trainer: Any) -> Any:
    """Return the live `trainer.callback_metrics`, without computing those that are due at an epoch's end."""
    return trainer._logger_connector._callback_metrics


def run_epoch_start_hooks(trainer: Any) -> None:
    """Call `on_train_epoch_start` of the callbacks and of the module, which may log as usual."""
    module = trainer.lightning_module
    with patched(module, _current_fx_name="on_train_epoch_start"):
        for callback in trainer.callbacks:
            callback.on_train_epoch_start(trainer, module)
        module.on_train_epoch_start()


def skip_epoch_start_hooks(trainer: Any) -> None:
    """Make Lightning enter its first epoch without calling `on_train_epoch_start`."""
    trainer.fit_loop._restart_stage = "restarted_mid_epoch"


def epoch_metrics(trainer: Any) -> dict[str, float]:
    """Return the numbers that `self.log` has accumulated in this epoch's training, without a collective."""
    found: dict[str, float] = {}
    for metric in logged_totals(trainer).values():
        meta = metric.meta
        if metric.is_tensor and meta.on_epoch and not metric.has_reset:
            value = float(metric.value / (metric.cumulated_batch_size if meta.is_mean_reduction else 1))
            found |= {meta.name: value, meta.forked_name(on_step=False): value}
    return found


def validate(trainer: Any) -> bool:
    """Run a validation and the work that follows it after a batch. Return whether the epoch is over."""
    loop = trainer.fit_loop.epoch_loop
    with patched(loop, _should_check_val_fx=lambda *_: True):
        loop.on_advance_end(fetcher_of(trainer))
    return bool(loop.done)


def unwrap_optimizer(optimizer: Any) -> Any:
    """Return the optimizer inside a `LightningOptimizer`. Return any other optimizer unchanged."""
    return getattr(optimizer, "_optimizer", optimizer)


def lottery_tickets(trainer: Any) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield a pair for each weight that Lightning's `ModelPruning` callback can reset.

    The callback saves the initial weights, so that it can restore them after pruning. Each pair holds the
    saved weight and the model's current parameter.
    """
    for callback in trainer.callbacks:
        for layer in (getattr(callback, "_original_layers", None) or {}).values():
            for index, name in layer["names"]:
                module, _ = callback._parameters_to_prune[index]
                live = getattr(module, f"{name}_orig", getattr(module, name))
                yield getattr(layer["data"], name), live


def dump_checkpoint(trainer: Any) -> dict[str, Any]:
    """Return Lightning's checkpoint dict, or `{}` if a checkpoint hook raises.

    A hook may raise when it is called before the first step.
    """
    try:
        found: dict[str, Any] = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
    except Exception as error:  # a user's hook may raise anything
        level = logging.WARNING if trainer.global_step else logging.DEBUG
        text = "a checkpoint hook failed, so a joining replica will not receive what the hooks save"
        logger.log(level, text, exc_info=error)
        return {}
    return found
