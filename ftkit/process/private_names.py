"""Refuse a release of torch or of a framework that lacks a private name on which ftkit relies (invariant H7).

ftkit only assigns many of these names, or reads them with a default, so a change would raise no error. Each
optional part of torch has its own entry, which is checked only if the script uses that part.
`tests/frameworks/test_newer_releases.py` keeps the table complete, and lists the exceptions.
"""

from __future__ import annotations

import importlib
import inspect
import linecache
import logging
import pkgutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

TESTED = {
    "torch": "2.13.0",
    "lightning": "2.6.6",
    "transformers": "5.27.1",
    "accelerate": "1.16.0",
    "trl": "1.20.0",
    "torchmetrics": "1.9.0",
}
"""The releases with which all tests run."""

_MODEL_PARALLEL = "_data_parallel_size _save_distributed_checkpoint _setup_distributed _tensor_parallel_size"

NAMES = {
    "torch": {
        ":": (
            "_disable_dynamo _foreach_copy_ _foreach_mul_ _foreach_norm _make_per_channel_quantized_tensor "
            "_make_per_tensor_quantized_tensor"
        ),
        ":Tensor": "_cdata _indices _values _version",
        ":UntypedStorage": "_cdata",
        "._C:": "_current_graph_task_id _storage_Use_Count _will_engine_execute_node",
        "._C._dynamo.eval_frame:": "get_eval_frame_callback",
        "._C:_distributed_c10d": "AllgatherOptions HashStore Store TCPStore",
        "._functorch.config:": "graphsafe_rng_functionalization",
        ".amp:GradScaler": "_device _scale",
        ".autograd:": "_engine_run_backward _is_checkpoint_valid",
        ".autograd:Variable": "_execution_engine",
        ".distributed:ProcessGroup": "_device_types _get_backend",
        ".distributed:ProcessGroupGloo": "_allgather_base _reduce_scatter_base",
        ".distributed:ProcessGroupGloo._Options": "_devices _threads _timeout",
        ".distributed.distributed_c10d:": "_WorldMeta _rank_not_in_group",
        ".distributed.tensor:DTensor": "_local_tensor",
        ".distributed.tensor._random:": "OffsetBasedRNGTracker _rng_tracker",
        ".distributed.tensor._utils:": "compute_local_shape_and_global_offset",
        ".distributed.tensor.placement_types:": "_StridedShard",
        ".distributed.utils:": "_to_kwargs",
        ".nn:Module": (
            "_backward_hooks _backward_pre_hooks _buffers _forward_hooks _forward_pre_hooks "
            "_load_from_state_dict _load_state_dict_post_hooks _load_state_dict_pre_hooks _modules "
            "_non_persistent_buffers_set _parameters _save_to_state_dict _state_dict_hooks"
        ),
        ".nn:SyncBatchNorm": "_check_input_dim _check_non_zero_input_channels",
        ".nn.parallel:DistributedDataParallel": "_active_ddp_module _ddp_params_and_buffers_to_ignore",
        ".nn.parallel.distributed:": "_find_tensors",
        ".nn.utils.prune:BasePruningMethod": "_tensor_name",
        ".optim:Optimizer": (
            "_optimizer_load_state_dict_post_hooks _optimizer_load_state_dict_pre_hooks "
            "_optimizer_state_dict_post_hooks _optimizer_state_dict_pre_hooks _optimizer_step_post_hooks "
            "_optimizer_step_pre_hooks"
        ),
        ".optim:Adam": "_step_supports_amp_scaling",
        ".optim.lr_scheduler:": "_opt_called _wrapped_by_lr_sched",
        ".optim.optimizer:": "_global_optimizer_post_hooks _global_optimizer_pre_hooks",
        ".utils._python_dispatch:": "is_traceable_wrapper_subclass",
        ".utils._pytree:": "tree_leaves tree_map_only",
        ".utils.data:DataLoader": "_iterator",
        ".utils.data._utils.signal_handling:": "_set_worker_signal_handlers",
        ".utils.data._utils.worker:": "_worker_info _worker_loop",
        ".utils.data.dataloader:_BaseDataLoaderIter": "_dataset _index_sampler",
        ".utils.data.dataloader:_MultiProcessingDataLoaderIter": "_shutdown_workers",
    },
    "torch.distributed.fsdp": {
        ":FSDPModule": "_get_fsdp_state",
        "._fully_shard._fsdp_common:": "shard_mesh_size",
        "._fully_shard._fsdp_param:FSDPParam": "sharded_param",
        "._fully_shard._fsdp_param_group:FSDPParamGroup": "all_reduce_grads fsdp_params mesh_info",
        "._fully_shard._fsdp_state:FSDPState": "_fsdp_param_groups|_fsdp_param_group _state_ctx",
        "._fully_shard._fsdp_state:FSDPStateContext": "is_last_backward",
    },
    "torch.distributed.pipelining": {".schedules:": "_has_backward _n_microbatches _stage _stages"},
    "torchmetrics": {":Metric": "_computed _defaults _reductions _update_count"},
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
        ".loops.evaluation_loop:_EvaluationLoop": (
            "_build_kwargs _build_step_args_from_hook_kwargs _combined_loader"
        ),
        ".loops.fetchers:_PrefetchDataFetcher": "done fetched length prefetch_batches",
        ".loops.fit_loop:RestartStage": "RESTARTED_MID_EPOCH",
        ".loops.fit_loop:_FitLoop": (
            "_combined_loader _data_fetcher _data_source _last_train_dl_reload_epoch _restart_stage "
            "_skip_backward"
        ),
        ".loops.optimization.automatic:Closure": "_zero_grad_fn",
        ".loops.optimization.automatic:_AutomaticOptimization": "_make_closure _on_before_zero_grad",
        ".loops.prediction_loop:_PredictionLoop": (
            "_build_kwargs _build_step_args_from_hook_kwargs _combined_loader"
        ),
        ".loops.training_epoch_loop:_TrainingEpochLoop": (
            "_build_kwargs _results _should_accumulate _should_check_val_fx on_advance_end"
        ),
        ".overrides.distributed:_IndexBatchSamplerWrapper": "_batch_sampler",
        ".strategies:DDPStrategy": "_configure_launcher",
        ".strategies:ModelParallelStrategy": _MODEL_PARALLEL,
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
        ".trainer.connectors.logger_connector.result:": "extract_batch_size",
        ".trainer.connectors.logger_connector.result:_ResultCollection": "log",
        ".trainer.connectors.logger_connector.result:_Metadata": "forked_name is_mean_reduction on_epoch",
        ".trainer.connectors.logger_connector.result:_ResultMetric": "has_reset is_tensor",
        ".trainer.setup:": "_val_check_time_interval",
        ".utilities:CombinedLoader": "_mode _spec",
        ".utilities.combined_loader:": "tree_unflatten",
        ".utilities.exceptions:": "_TunerExitException",
    },
    "lightning.fabric": {
        ".connector:": "_num_nodes",
        ".strategies:ModelParallelStrategy": _MODEL_PARALLEL,
        ".strategies:Strategy": "_backward_sync_control",
        ".utilities.distributed:_DatasetSamplerWrapper": "_sampler",
        ".wrappers:_FabricDataLoader": "_dataloader",
        ".wrappers:_FabricModule": "_forward_methods _redirection_through_forward _strategy",
    },
    "transformers": {
        ":Trainer": (
            "_globalstep_last_logged _load_best_model _load_rng_state _maybe_log_save_evaluate "
            "_save_checkpoint _total_loss_scalar _tr_loss _track_num_input_tokens _train_batch_size "
            "_evaluate _get_num_items_in_batch _run_epoch get_batch_samples"
        ),
        ".integrations:WandbCallback": "_initialized _wandb",
    },
    "accelerate": {
        ":Accelerator": "_is_accelerate_prepared _models _optimizers",
        ".data_loader:": (
            "BatchSamplerShard DataLoaderStateMixin IterableDatasetShard SeedableRandomSampler get_sampler"
        ),
    },
    "trl": {":GRPOTrainer": "_buffered_inputs _step"},
}
"""The names of each framework, by the "module:class" within its package that has or assigns them.

One of the names in "a|b" is enough.
"""


@contextmanager
def explaining_imports() -> Iterator[None]:
    """Name the tested release if importing a part of ftkit fails because torch lacks a private name."""
    try:
        yield
    except (ImportError, AttributeError):
        if "torch" in sys.modules:
            check_private_names("torch")
        raise


def check_private_names(framework: str, package: str | None = None) -> None:
    """Raise `ConfigError` if a name is missing. `package` is the name under which it is imported."""
    package = package or framework
    missing = [
        f"{package}{place.replace(':', '.').rstrip('.')}.{name}"
        for place, names in NAMES[framework].items()
        for name in _missing_from(package + place, names.split())
    ]
    if missing:
        project = framework.partition(".")[0]
        installed = importlib.import_module(package.partition(".")[0])
        raise ConfigError(
            f"ftkit relies on {', '.join(missing)}, which {installed.__name__} {installed.__version__} "
            f"lacks. ftkit was tested with {project} {TESTED[project]}; install that, or a newer ftkit"
        )


check_once = cache(check_private_names)
"""The same check, for code that runs in each step."""


def _missing_from(place: str, names: list[str]) -> list[str]:
    try:
        owner = pkgutil.resolve_name(place)
    except (ImportError, AttributeError):
        return names
    kinds = getattr(owner, "__mro__", [owner])
    declared = {name for kind in kinds for name in inspect.get_annotations(kind)}
    absent = [name for name in names if not hasattr(owner, name) and name not in declared]
    # The attributes of an instance may not exist before the training, so only the source shows them.
    modules = {inspect.getmodule(kind) for kind in kinds}
    files = [getattr(module, "__file__", None) or "" for module in modules if absent]
    if any(file.endswith(".pyc") for file in files):
        logger.warning("could not check %s for %s, because its source is not installed", place, absent)
        return []
    source = "".join("".join(linecache.getlines(file)) for file in files if file.endswith(".py"))
    return [name for name in absent if not _is_assigned(name, source)]


def _is_assigned(names: str, source: str) -> bool:
    return any(f".{name} = " in source or f".{name}: " in source for name in names.split("|"))
