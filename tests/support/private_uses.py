"""The private interfaces that the adapters use, and a search for such uses."""

from __future__ import annotations

import ast
import re
from pathlib import Path

FTKIT = Path(__file__).resolve().parents[2] / "ftkit"

TRAINER = "lightning/pytorch/trainer"
CALLBACKS = "lightning/pytorch/callbacks"
LOOPS = "lightning/pytorch/loops"

USED = {
    "preparation/torch_inside.py": {
        "torch/amp/grad_scaler.py": "_device",
        "torch/nn/modules/module.py": "_buffers _modules _parameters",
        "torch/utils/_pytree.py": "_pytree tree_leaves(tree)",
    },
    "data/torch_inside.py": {
        "torch/autograd/__init__.py": "_engine_run_backward",
        "torch/utils/data/dataloader.py": "_BaseDataLoaderIter _iterator _utils",
        "torch/utils/data/_utils/worker.py": "_worker_info",
    },
    "data/lanes/libraries.py": {
        "datasets/iterable_dataset.py": (
            "_distributed _sleep_on_threads_shutdown _ex_iterable ex_iterable ex_iterables generator "
            "kwargs num_times BufferShuffledExamplesIterable InterleavedShardsExamplesIterable "
            "SkipExamplesIterable TakeExamplesIterable RandomlyCyclingMultiSourcesExamplesIterable "
            "_get_indices_iterator probabilities VerticallyConcatenatedMultiSourcesExamplesIterable"
        ),
        "webdataset/compat.py": "check_empty(source)",
        "webdataset/filters.py": "_shuffle(data,bufsize,initial,rng,seed) detshuffle args f kw",
        "webdataset/pipeline.py": "nsamples pipeline repetitions",
        "webdataset/tariterators.py": "tar_file_expander(data,handler) tarfile_samples(src,handler)",
    },
    "data/sources/streaming_libraries.py": {
        "litdata/streaming/combined.py": "_global_rank _world_size",
        "streaming/base/dataset.py": "_parallel_rank_world",
    },
    "data/sources/accelerated.py": {
        "accelerate/accelerator.py": "_is_accelerate_prepared _models _optimizers",
        "accelerate/data_loader.py": (
            "BatchSamplerShard DataLoaderStateMixin IterableDatasetShard SeedableRandomSampler "
            "get_sampler(dataloader)"
        ),
    },
    # This layer cannot import the Lightning adapter, but must look through the sampler that Lightning adds.
    "data/sources/sharding.py": {"lightning/fabric/utilities/distributed.py": "_sampler"},
    "lightning/lightning_inside.py": {
        f"{CALLBACKS}/model_checkpoint.py": (
            "_defer_save_until_validation _last_checkpoint_saved _last_global_step_saved _train_time_interval"
        ),
        f"{CALLBACKS}/pruning.py": "_original_layers _parameters_to_prune",
        f"{CALLBACKS}/timer.py": "_duration _interval",
        f"{LOOPS}/evaluation_loop.py": (
            "_build_kwargs(batch,batch_idx,dataloader_idx) _combined_loader max_batches() reset() "
            "_build_step_args_from_hook_kwargs(hook_kwargs,step_hook_name)"
        ),
        f"{LOOPS}/fetchers.py": "done fetched length prefetch_batches",
        f"{LOOPS}/fit_loop.py": (
            "_combined_loader _data_fetcher _data_source _last_train_dl_reload_epoch _restart_stage "
            "_skip_backward() on_advance_end() RESTARTED_MID_EPOCH"
        ),
        f"{LOOPS}/optimization/automatic.py": (
            "_make_closure(kwargs,optimizer,batch_idx) _zero_grad_fn _on_before_zero_grad(optimizer)"
        ),
        f"{LOOPS}/prediction_loop.py": (
            "_build_kwargs(batch,batch_idx,dataloader_idx) _combined_loader max_batches reset() "
            "_build_step_args_from_hook_kwargs(hook_kwargs,step_hook_name)"
        ),
        "lightning/pytorch/overrides/distributed.py": "_IndexBatchSamplerWrapper _batch_sampler",
        f"{LOOPS}/training_epoch_loop.py": (
            "_build_kwargs(kwargs,batch,batch_idx) _results _should_accumulate() "
            "_should_check_val_fx() done() on_advance_end(data_fetcher)"
        ),
        f"{TRAINER}/connectors/accelerator_connector.py": "_cluster_environment_flag use_distributed_sampler",
        f"{TRAINER}/connectors/checkpoint_connector.py": (
            "_ckpt_path _loaded_checkpoint _restore_modules_and_callbacks(checkpoint_path) "
            "dump_checkpoint(weights_only)"
        ),
        f"{TRAINER}/connectors/data_connector.py": (
            "_auto_add_worker_init_fn _get_distributed_sampler(dataloader,shuffle,overfit_batches,mode) "
            "_request_dataloader(data_source) _resolve_overfit_batches(combined_loader,mode) "
            "_update_dataloader CombinedLoader RunningStage prepare_data()"
        ),
        f"{TRAINER}/connectors/logger_connector/logger_connector.py": (
            "_callback_metrics _first_loop_iter _logged_metrics log_metrics(metrics)"
        ),
        f"{TRAINER}/connectors/logger_connector/result.py": (
            "cumulated_batch_size forked_name(on_step) has_reset is_mean_reduction() is_tensor on_epoch "
            "extract_batch_size log(fx,name,value)"
        ),
        f"{TRAINER}/setup.py": "_val_check_time_interval",
        f"{TRAINER}/trainer.py": (
            "_accelerator_connector _checkpoint_connector _data_connector _logger_connector"
        ),
        "lightning/fabric/loggers/csv_logs.py": "_experiment _version",
        "lightning/fabric/wrappers.py": (
            "_FabricDataLoader _dataloader _FabricModule _forward_methods _redirection_through_forward "
            "_strategy"
        ),
        "lightning/pytorch/core/module.py": (
            "_current_fx_name _metric_attributes _on_before_batch_transfer(batch,dataloader_idx) "
            "_param_requires_grad_state _trainer"
        ),
        "lightning/pytorch/core/optimizer.py": "_optimizer",
        "lightning/pytorch/loggers/wandb.py": "_experiment _wandb_init",
        "lightning/pytorch/utilities/combined_loader.py": "_mode _spec tree_unflatten",
        "lightning/pytorch/utilities/exceptions.py": "_TunerExitException",
    },
    "preparation/metrics.py": {"torchmetrics/metric.py": "_computed _defaults _reductions _update_count"},
    "lightning/metrics.py": {
        "torchmetrics/metric.py": (
            "_computed _defaults _update_count __setattr__(name,value) "
            "sync(dist_sync_fn,process_group,should_sync,distributed_available)"
        ),
    },
    "transformers/trainer_inside.py": {
        "transformers/integrations/integration_utils.py": "_initialized _wandb",
        "transformers/trainer.py": (
            "_globalstep_last_logged _initial_global_step _load_rng_state(checkpoint) _save_checkpoint() "
            "_evaluate() _get_num_items_in_batch(batch_samples,device) _load_best_model() _run_epoch() "
            "_total_loss_scalar _tr_loss _track_num_input_tokens(inputs) _train_batch_size "
            "_maybe_log_save_evaluate(tr_loss,grad_norm,model,trial,epoch,ignore_keys_for_eval,start_time)"
        ),
        "transformers/trainer_pt_utils.py": "_assign(indices,lengths) _yield_global_batch(batch_indices)",
    },
    "transformers/generations.py": {
        "trl/trainer/grpo_trainer.py": (
            "_buffered_inputs _current_train_step_time _entropy_window_stats _step"
        ),
    },
}
"""For each dedicated file, the names that it relies on, by the file of the framework that defines them.

A function is followed by the leading parameters that ftkit passes.
"""

INHERITED = {
    "lightning/fabric/strategies/strategy.py": "_backward_sync_control",
    **dict.fromkeys(
        (f"lightning/{package}/strategies/model_parallel.py" for package in ("fabric", "pytorch")),
        "_data_parallel_size _save_distributed_checkpoint _setup_distributed() _tensor_parallel_size",
    ),
    "lightning/fabric/connector.py": "_num_nodes",
    f"{TRAINER}/connectors/accelerator_connector.py": "_layer_sync",
    "lightning/pytorch/strategies/ddp.py": "_configure_launcher()",
    "lightning/pytorch/strategies/strategy.py": "_launcher _lightning_module _setup_model(model)",
}
"""The private members that Lightning expects of a strategy, which therefore appear in the strategies."""


def private_uses(source: str) -> set[str]:
    """Return the private names that a module uses, other than those of objects that it defines itself."""
    found, nodes = set(), [*ast.walk(ast.parse(source))]
    own = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    suffixes = {id(part) for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in nodes:
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self":
            own.add(node.attr)
        elif isinstance(node, ast.Attribute):
            found.add(node.attr)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in suffixes:
            found.add(node.value)  # for `getattr` or `vars`
        elif isinstance(node, ast.keyword):
            found.add(node.arg or "")
        elif isinstance(node, ast.alias | ast.ImportFrom):
            found.update((getattr(node, "module", None) or node.name).split("."))
    return {name for name in found - own if re.fullmatch(r"_(?!ftkit_)[a-zA-Z]\w*", name)}
