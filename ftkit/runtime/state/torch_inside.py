"""The private interfaces of torch's autograd and modules that the runtime uses (invariant H7)."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from typing import Any, TypeVar

import torch
from torch import nn
from torch._functorch import config
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import _random
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

OUTSIDE = -1
"""The id that `backward_id` returns outside of autograd, for example in a pipeline schedule."""

backward_id: Callable[[], int] = torch._C._current_graph_task_id
"""Returns the id of the running backward pass, or `OUTSIDE` if there is none."""


def steps_in_backward(parameter: torch.Tensor) -> bool:
    """Return True if torch's `_apply_optimizer_in_backward` has attached an optimizer to the parameter."""
    return hasattr(parameter, "_in_backward_optimizers")


def has_scheduler(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether one of torch's schedulers was built on this very object, and has wrapped its `step`."""
    return hasattr(optimizer.step, "_wrapped_by_lr_sched")


def note_step_call(optimizer: torch.optim.Optimizer) -> None:
    """Tell the schedulers that the script has called `step`, so that they do not warn about the order."""
    vars(optimizer)["_opt_called"] = True


def has_state_dict_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a hook runs when an optimizer of torch is saved or loaded."""
    return bool(
        optimizer._optimizer_state_dict_pre_hooks
        or optimizer._optimizer_state_dict_post_hooks
        or optimizer._optimizer_load_state_dict_pre_hooks
        or optimizer._optimizer_load_state_dict_post_hooks
    )


def num_storage_users(tensor: torch.Tensor) -> int:
    """Return a count that grows with each view of a tensor's memory."""
    return torch._C._storage_Use_Count(tensor.untyped_storage()._cdata)


def norms(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Return the norms of the tensors that have one, in at least float32, with few kernels on a GPU."""
    alike: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = {}
    for tensor in tensors:
        alike.setdefault((tensor.device, tensor.dtype), []).append(tensor)
    found: list[torch.Tensor] = []
    for (_, dtype), group in alike.items():
        if (dtype.is_floating_point or dtype.is_complex) and dtype.itemsize > 1:
            found += torch._foreach_norm(group, 2, torch.float32 if dtype.itemsize == 2 else None)
    return found


def children_of(module: nn.Module) -> dict[str, nn.Module | None]:
    """Return the live dict of a module's children, including those that are None."""
    return module._modules


def parameters_of(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Return the live dict of a module's own parameters, including those that are None."""
    return module._parameters


def buffers_of(module: nn.Module) -> dict[str, torch.Tensor | None]:
    """Return the live dict of a module's own buffers, including those that are None."""
    return module._buffers


def non_persistent_of(module: nn.Module) -> set[str]:
    """Return the names of the buffers that a module leaves out of its state dict."""
    return module._non_persistent_buffers_set


def set_non_persistent(module: nn.Module, names: Collection[str]) -> None:
    """Choose the buffers that a module leaves out of its state dict."""
    if module._non_persistent_buffers_set != set(names):
        module._non_persistent_buffers_set = set(names)


def has_custom_state_dict(module: nn.Module) -> bool:
    """Return whether a module changes its own entries of a state dict. TorchScript cannot do that."""
    overrides = type(module)._save_to_state_dict is not nn.Module._save_to_state_dict
    return (overrides or bool(module._state_dict_hooks)) and not isinstance(module, torch.jit.ScriptModule)


def has_custom_loading(module: nn.Module) -> bool:
    """Return whether loading a module's own entries may do more than copy them into its tensors."""
    return (
        getattr(module._load_from_state_dict, "__func__", None) is not nn.Module._load_from_state_dict
        or type(module).set_extra_state is not nn.Module.set_extra_state
        or bool(module._load_state_dict_pre_hooks or module._load_state_dict_post_hooks)
    )


def hook_table(module: nn.Module, kind: str) -> dict[int, Any]:
    """Return the live dict of a module's hooks of one kind, such as "forward_pre" or "backward"."""
    hooks: dict[int, Any] = getattr(module, f"_{kind}_hooks")
    return hooks


def pruned_name(hook: Any) -> str:
    """Return the name of the tensor that a hook of `torch.nn.utils.prune` computes."""
    return str(hook._tensor_name)


def has_torch_ddp(roots: Iterable[nn.Module]) -> bool:
    """Return whether torch's DDP averages a part of these models. ftkit's subclass of it does not count."""
    return any(type(m) is nn.parallel.DistributedDataParallel for root in roots for m in root.modules())


def is_inside_torch_ddp() -> bool:
    """Return whether torch's DDP is running a forward pass."""
    return nn.parallel.DistributedDataParallel._active_ddp_module is not None


def ignored_by_ddp(module: nn.Module) -> Collection[str]:
    """Return the names of the parameters and buffers that the script has told DDP to ignore."""
    return getattr(module, "_ddp_params_and_buffers_to_ignore", ())


def step_hooks(optimizers: Iterable[Any]) -> list[Callable[..., object]]:
    """Return the hooks that run in the `step` of one of these optimizers of torch."""
    found: list[Any] = [*_global_optimizer_pre_hooks.values(), *_global_optimizer_post_hooks.values()]
    for one in optimizers:
        found += *one._optimizer_step_pre_hooks.values(), *one._optimizer_step_post_hooks.values()
    return found


def surround_step(optimizer: Any, before: Callable[..., None], after: Callable[..., None]) -> None:
    """Make `before` the first of an optimizer's step hooks, and `after` the last. Calls may be repeated."""
    for name, hook in (("_optimizer_step_pre_hooks", before), ("_optimizer_step_post_hooks", after)):
        hooks: Any = getattr(optimizer, name, OrderedDict())  # A wrapper may skip torch's constructor.
        hooks[-1] = hook  # torch's handles count from 0.
        hooks.move_to_end(-1, last=hook is after)


Method = TypeVar("Method", bound=Callable[..., Any])


def uncompiled(method: Method) -> Method:
    """Keep `torch.compile` out of a method and of all that it calls. Its first call imports the compiler."""
    disable: Callable[[Method], Method] = torch._disable_dynamo  # type: ignore[attr-defined, assignment]
    return disable(method)


def forbid_private_generators() -> None:
    """Let compiled code draw from the GPU's generator, also for what an activation checkpoint recomputes.

    By default, the compiler gives each such operator a generator of its own, which it seeds only once. Code
    that it has compiled in that way is discarded.
    """
    if config.graphsafe_rng_functionalization:
        config.graphsafe_rng_functionalization = False
        dynamo = sys.modules.get("torch._dynamo")
        has_compiled = dynamo is not None and dynamo.utils.counters["aot_autograd"]
        if has_compiled and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.compiler.reset()


def keep_generators_apart(mesh: DeviceMesh) -> None:
    """Keep the first random operation on a DTensor from giving rank 0's generator to all other ranks."""
    if _random._rng_tracker is None:
        _random._rng_tracker = _random.OffsetBasedRNGTracker(mesh, run_state_sync=False)


def is_taken_back(value: object) -> bool:
    """Return whether a value was the output of a CUDA graph, and torch now refuses any access to it."""
    try:
        if type(value) is torch.Tensor and value.is_cuda:
            value.data_ptr()
    except RuntimeError as error:
        return "CUDAGraphs" in str(error)
    return False
