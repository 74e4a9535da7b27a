"""What torch does not document, but sharded training leans on: it is used here and nowhere else (H7).

`tests/algorithms/test_torch_inside.py` names what a release of torch has changed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ParamSpec, TypeVar

import torch
import torch.distributed as dist
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel.distributed import _find_tensors

from ftkit.errors import ConfigError

P = ParamSpec("P")
T = TypeVar("T")

OUTSIDE = -1
"""The id of what happens outside of autograd, as in the schedules of pipelines."""


backward_id: Callable[[], int] = torch._C._current_graph_task_id
"""Returns the number of the backward pass that calls, `OUTSIDE` when none does."""


def at_end_of_backward(fn: Callable[[], None]) -> None:
    """Call `fn` at the end of the running backward pass, after all that was asked for before."""
    engine: Any = torch.autograd.Variable._execution_engine  # as FSDP does
    engine.queue_callback(fn)


def hook_gradients(parameters: Iterable[Any], arrived: Callable[[torch.Tensor], None]) -> list[Any]:
    """Have `arrived` called with each parameter whose gradient is whole; return the hooks.

    Those that are frozen now may be trained later. torch keeps their hooks, but takes none meanwhile.
    """
    hooks = []
    for parameter in parameters:
        if (parameter.is_floating_point() or parameter.is_complex()) and not parameter.is_inference():
            is_trained = parameter.requires_grad
            parameter.requires_grad_(True)
            hooks.append(parameter.register_post_accumulate_grad_hook(arrived))
            parameter.requires_grad_(is_trained)
    return hooks


def watch_backward(output: object, begun: Callable[[], None], ended: Callable[[], None]) -> bool:
    """Call `begun` when a backward pass comes to what a forward has returned, and `ended` when it is through.

    Each is called once for each pass; `ended` is not when an exception ends it. Say whether there is anything
    in the output that a pass can come to.
    """
    if torch.compiler.is_compiling():
        return _watch_uncompiled(output, begun, ended)
    find_tensors: Any = _find_tensors
    last = OUTSIDE

    def come(grad: torch.Tensor) -> None:
        nonlocal last
        if last != backward_id():
            last = backward_id()
            begun()
            at_end_of_backward(ended)

    tensors = (output,) if isinstance(output, torch.Tensor) else find_tensors(output)
    if not tensors:  # an object of a class of the script's own
        tensors = find_tensors(getattr(output, "__dict__", None))
    found = [tensor for tensor in tensors if tensor.grad_fn is not None]
    for tensor in found:
        tensor.register_hook(come)
    return bool(found)


_torch: Any = torch
_watch_uncompiled: Callable[[object, Callable[[], None], Callable[[], None]], bool] = _torch._disable_dynamo(
    watch_backward
)
"""A compiled forward stops before it. Always to go this way would cost more than the rest of it."""


def outside_compiler(fn: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function so that `torch.compile` calls it without tracing it."""
    untraced: Callable[P, T] = _torch._disable_dynamo(fn)

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return (untraced if torch.compiler.is_compiling() else fn)(*args, **kwargs)

    return call


def accumulates_all_gradients() -> bool:
    """Return False inside `autograd.grad` and `backward(inputs=...)`, which may write to no `.grad`."""
    return bool(_torch.autograd._is_checkpoint_valid())


def versions(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Return the counters that in-place operations increment; writes through `.data` do not."""
    return [tensor._version for tensor in tensors]


def buffers_of(module: torch.nn.Module) -> dict[str, torch.Tensor | None]:
    """Return the live dict of a module's own buffers, including those that are None."""
    return module._buffers


def member_tables(module: torch.nn.Module) -> list[Mapping[str, object]]:
    """Return the live dicts that hold the parameters and submodules of a module and its descendants."""
    return [table for part in module.modules() for table in (part._parameters, part._modules)]


def ignored_names(module: torch.nn.Module) -> set[str]:
    """Return the parameters and buffers that DDP must ignore; a top-level name may begin with a dot."""
    return {name.removeprefix(".") for name in getattr(module, "_ddp_params_and_buffers_to_ignore", ())}


def steps_in_backward(parameter: torch.Tensor) -> bool:
    """Return True if torch's `_apply_optimizer_in_backward` has attached an optimizer to the parameter."""
    return hasattr(parameter, "_in_backward_optimizers")


def keeps_running_statistics(module: torch.nn.Module) -> bool:
    """Return True for torch's own normalization layers; a subclass may read the statistics in training."""
    return type(module).__module__ in ("torch.nn.modules.batchnorm", "torch.nn.modules.instancenorm")


def check_batch_norm_input(layer: Any, x: torch.Tensor) -> None:
    """Raise the errors that `SyncBatchNorm.forward` raises for a malformed input."""
    layer._check_input_dim(x)
    layer._check_non_zero_input_channels(x)


def stop_workers(batches: object) -> None:
    """End the workers of a DataLoader's iterator now, and not when its last reference is gone.

    An exception that it has raised holds one. Workers that are forked meanwhile would complain of the others.
    """
    running: Any = batches
    if hasattr(running, "_shutdown_workers"):
        running._shutdown_workers()


def move_inputs(
    inputs: tuple[Any, ...], kwargs: dict[str, Any], device: torch.device
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Bring what a forward is called with to a device, as torch's DDP does."""
    move: Any = _to_kwargs
    (moved, *_), (named, *_) = move(inputs, kwargs, device, False)
    return moved, named


def creates_state() -> bool:
    """Say whether torch calls an optimizer only to create the state that it lacks.

    `get_state_dict` and `set_state_dict` do so by a step on zeros. A schedule may have wrapped that step.
    """
    frame = sys._getframe(2).f_back  # who has called the optimizer
    for _ in range(4):
        if frame is not None and frame.f_code.co_name == "_init_optim_state":
            return True
        frame = None if frame is None else frame.f_back
    return False


def is_compiled() -> bool:
    """Say whether compiled autograd is on, which calls no hooks of FSDP's parameters."""
    config = sys.modules.get("torch._dynamo.config")
    return bool(getattr(config, "compiled_autograd", False))


def copy_all(into: list[torch.Tensor], tensors: list[torch.Tensor]) -> None:
    """Copy many tensors at once, which on a GPU is one kernel instead of many."""
    if tensors:
        torch._foreach_copy_(into, tensors)


def scale_all(tensors: list[torch.Tensor], factor: torch.Tensor) -> None:
    """Multiply many tensors by one number, in place."""
    if tensors:
        torch._foreach_mul_(tensors, factor)


class ShardGroup:
    """The parameters that FSDP2 gathers and reduces together."""

    def __init__(self, group: Any, place: int) -> None:
        self._group = group
        self.place = place
        """Which of the model's `modules()` gathers them; their gradients come after those within it."""
        self.parameters: set[torch.Tensor] = {shard.sharded_param for shard in group.fsdp_params}

    @property
    def ranks(self) -> int:
        """Over how many ranks it is divided."""
        return int(getattr(self._group.mesh_info, "shard_mesh_size", 1))

    @property
    def averages(self) -> bool:
        """Whether the next backward pass is to average over copies of the model.

        `set_requires_all_reduce` and `set_requires_gradient_sync` say so.
        """
        return bool(self._group.all_reduce_grads)


def shard_groups(module: torch.nn.Module) -> list[ShardGroup]:
    """Return those of a module and of all that is in it."""
    from torch.distributed.fsdp import FSDPModule  # takes its time: only when it is needed

    found: dict[int, ShardGroup] = {}
    for place, part in enumerate(module.modules()):
        if isinstance(part, FSDPModule):
            state: Any = part._get_fsdp_state()
            groups = getattr(state, "_fsdp_param_groups", None)
            if groups is None:  # an older torch has one at most
                groups = [group for group in (state._fsdp_param_group,) if group is not None]
            for group in groups:
                found.setdefault(id(group), ShardGroup(group, place))
    return list(found.values())


class ScheduleStep:
    """A call of `step` of a pipeline's schedule."""

    def __init__(self, schedule: Any, options: Mapping[str, object]) -> None:
        stages = schedule._stages if hasattr(schedule, "_stages") else [schedule._stage]
        self.stages: list[torch.nn.Module] = [stage.submod for stage in stages]
        """Those on this rank."""
        self.ranks: dist.ProcessGroup | None = stages[0].group or dist.group.WORLD
        """Over which the stages lie."""
        self.trains = bool(schedule._has_backward)
        """Not so without a loss, nor within the schedule's `eval`."""
        self.is_last = bool(options.get("finalize_gradients", True))
        """Else FSDP2 keeps the gradients back for a later call (from torch 2.15 on)."""
        self.scales = self.is_last and schedule.scale_grads and schedule._n_microbatches > 1
        """Whether it divides `.grad` by the number of micro-batches at its end."""


class ModuleHook:
    """A hook of a module; a copy of that, or one that is saved as a whole, has one that does nothing."""

    def __init__(self, call: Callable[..., object] = lambda *_: None) -> None:
        self._call = call

    def __call__(self, *words: object) -> None:
        """Do what the hook is for."""
        self._call(*words)

    def __reduce__(self) -> tuple[type[ModuleHook], tuple[()]]:
        return ModuleHook, ()


def refuse_fsdp1(module: torch.nn.Module) -> None:
    """Raise if a part of the model is wrapped by the older FSDP."""
    from torch.distributed.fsdp import FullyShardedDataParallel  # as above

    for name, part in module.named_modules():
        if isinstance(part, FullyShardedDataParallel):
            raise ConfigError(
                f"{name or 'the model'} is wrapped in FullyShardedDataParallel (FSDP1), which keeps its "
                "gradients to itself; use fully_shard (FSDP2)"
            )
