"""Refuse a release of torch or of a framework that lacks a private name on which ftkit relies (invariant H7).

ftkit only assigns many of these names, or reads them with a default, so a change would raise no error. The
table leaves out the names that the oldest supported releases lack.
"""

from __future__ import annotations

import importlib
import inspect
import linecache
import logging
import pkgutil
import re

from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

TESTED = {
    "torch": "2.13.0",
    "lightning": "2.6.6",
    "transformers": "5.27.1",
    "accelerate": "1.16.0",
    "trl": "1.20.0",
}
"""The releases with which all tests run."""

NAMES = {
    "torch": {
        ":": "_foreach_copy_ _foreach_mul_ _foreach_norm",
        ":Tensor": "_version",
        "._C:": "_storage_Use_Count",
        ".amp:GradScaler": "_device _scale",
        ".autograd:": "_is_checkpoint_valid",
        ".autograd:Variable": "_execution_engine",
        ".nn.parallel:DistributedDataParallel": "_ddp_params_and_buffers_to_ignore",
        ".optim:Optimizer": "_optimizer_step_post_hooks _optimizer_step_pre_hooks",
        ".optim:Adam": "_step_supports_amp_scaling",
        ".utils.data:DataLoader": "_iterator",
        ".utils.data._utils.worker:": "_worker_info",
        ".utils.data.dataloader:_MultiProcessingDataLoaderIter": "_shutdown_workers",
    },
    "lightning": {
        ":LightningModule": (
            "_current_fx_name _metric_attributes _on_before_batch_transfer _param_requires_grad_state "
            "_trainer"
        ),
        ":Trainer": "_accelerator_connector _checkpoint_connector _data_connector _logger_connector",
        ".callbacks:ModelCheckpoint": (
            "_defer_save_until_validation _last_checkpoint_saved _last_global_step_saved _train_time_interval"
        ),
        ".callbacks:ModelPruning": "_original_layers _parameters_to_prune",
        ".callbacks:Timer": "_duration _interval",
        ".core.optimizer:LightningOptimizer": "_optimizer",
        ".loggers:CSVLogger": "_experiment _version",
        ".loggers:WandbLogger": "_experiment _wandb_init",
        ".loops.fetchers:_PrefetchDataFetcher": "done fetched length prefetch_batches",
        ".loops.fit_loop:RestartStage": "RESTARTED_MID_EPOCH",
        ".loops.fit_loop:_FitLoop": (
            "_combined_loader _data_fetcher _data_source _last_train_dl_reload_epoch _restart_stage "
            "_skip_backward"
        ),
        ".loops.optimization.automatic:Closure": "_zero_grad_fn",
        ".loops.optimization.automatic:_AutomaticOptimization": "_make_closure",
        ".loops.training_epoch_loop:_TrainingEpochLoop": (
            "_build_kwargs _results _should_accumulate _should_check_val_fx on_advance_end"
        ),
        ".strategies:Strategy": "_launcher _lightning_module _setup_model",
        ".trainer.connectors.accelerator_connector:_AcceleratorConnector": (
            "_cluster_environment_flag _layer_sync use_distributed_sampler"
        ),
        ".trainer.connectors.checkpoint_connector:_CheckpointConnector": (
            "_ckpt_path _loaded_checkpoint _restore_modules_and_callbacks dump_checkpoint"
        ),
        ".trainer.connectors.data_connector:": (
            "_auto_add_worker_init_fn _get_distributed_sampler _request_dataloader _resolve_overfit_batches "
            "_update_dataloader"
        ),
        ".trainer.connectors.logger_connector:_LoggerConnector": (
            "_callback_metrics _first_loop_iter _logged_metrics"
        ),
        ".trainer.setup:": "_val_check_time_interval",
        ".utilities:CombinedLoader": "_mode",
        ".utilities.exceptions:": "_TunerExitException",
    },
    "lightning.fabric": {
        ".strategies:Strategy": "_backward_sync_control",
        ".utilities.distributed:_DatasetSamplerWrapper": "_sampler",
        ".wrappers:_FabricDataLoader": "_dataloader",
    },
    "transformers": {
        ":Trainer": (
            "_globalstep_last_logged _load_best_model _load_rng_state _maybe_log_save_evaluate "
            "_save_checkpoint _total_loss_scalar _tr_loss _track_num_input_tokens _train_batch_size "
            "get_batch_samples"
        ),
    },
    "accelerate": {":Accelerator": "_is_accelerate_prepared _models _optimizers"},
    "trl": {":GRPOTrainer": "_buffered_inputs _step"},
}
"""The names of each framework, by the "module:class" within its package that has or assigns them."""


def check_private_names(framework: str, package: str | None = None) -> None:
    """Raise `ConfigError` if a name is missing. `package` is the name under which it is imported."""
    package = package or framework
    missing = [
        f"{package}{place.replace(':', '.').rstrip('.')}.{name}"
        for place, names in NAMES[framework].items()
        for name in _missing_from(package + place, names.split())
    ]
    if missing:
        project, installed = framework.partition(".")[0], importlib.import_module(package.partition(".")[0])
        raise ConfigError(
            f"ftkit relies on {', '.join(missing)}, which {installed.__name__} {installed.__version__} "
            f"lacks. ftkit was tested with {project} {TESTED[project]}; install that, or a newer ftkit"
        )


def _missing_from(place: str, names: list[str]) -> list[str]:
    try:
        owner = pkgutil.resolve_name(place)
    except (ImportError, AttributeError):
        return names
    absent = [name for name in names if not hasattr(owner, name)]
    # The attributes of an instance may not exist before the training, so only the source shows them.
    modules = {inspect.getmodule(kind) for kind in getattr(owner, "__mro__", [owner])}
    files = [getattr(module, "__file__", None) or "" for module in modules if absent]
    if any(file.endswith(".pyc") for file in files):
        logger.warning("could not check %s for %s, because its source is not installed", place, absent)
        return []
    source = "".join(line for file in files if file.endswith(".py") for line in linecache.getlines(file))
    return [name for name in absent if not re.search(rf"\.{name}(: [^=]+?)? = ", source)]
