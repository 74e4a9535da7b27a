"""Refuse the `TrainingArguments` that cannot work over replicas."""

from __future__ import annotations

from typing import Any

from ftkit.accelerate.options import ONE_WRITER, OWN_ENGINE, check_backend, refuse

_REFUSED = {
    "deepspeed": OWN_ENGINE,
    "auto_find_batch_size": (
        "all replicas need the same batch size. Find the batch size in a run without FtkitCallback, and set "
        "per_device_train_batch_size"
    ),
    "save_on_each_node": ONE_WRITER,
    "enable_jit_checkpoint": (
        "ftkit handles SIGTERM itself. The replica leaves the job, and its peers keep the training state"
    ),
}


def check_training_arguments(args: Any) -> None:
    """Raise a `ConfigError` that names the first unsupported argument."""
    for name, reason in _REFUSED.items():
        if getattr(args, name, None):
            raise refuse(name, reason)
    optimizer = str(getattr(args.optim, "value", args.optim))
    if optimizer.endswith(("layerwise", "lomo")):
        raise refuse(
            f"optim={optimizer!r}",
            "it updates the weights during the backward pass, before the replicas agree that the step "
            "succeeded. Choose another optimizer",
        )
    if getattr(args, "use_vllm", False) and getattr(args, "vllm_mode", None) == "server":
        raise refuse("vllm_mode='server'", "the vLLM server connects to a single replica, which may fail")
    check_backend("ddp_backend", args.ddp_backend, args.device)
