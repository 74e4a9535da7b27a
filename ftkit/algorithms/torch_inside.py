"""Wrap the undocumented parts of torch that this package needs.

The package's other modules use them only through this module (invariant H7).
`tests/algorithms/test_torch_inside.py` shows which of them a new torch release has changed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from operator import attrgetter
from typing import Any, ParamSpec, TypeVar

import torch
import torch.distributed as dist
from torch._C._dynamo.eval_frame import get_eval_frame_callback
from torch.distributed.utils import _to_kwargs
from torch.nn.parallel.distributed import _find_tensors

from ftkit.checkpoint.torch_inside import version_of
from ftkit.errors import ConfigError
from ftkit.process.private_names import check_once
from ftkit.runtime.state.torch_inside import OUTSIDE, backward_id, ignored_by_ddp, uncompiled

P = ParamSpec("P")
T = TypeVar("T")


def at_end_of_backward(fn: Callable[[], None]) -> None:
    """Call `fn` at the end of the running backward pass, after the callbacks that were queued earlier."""
    engine: Any = torch.autograd.Variable._execution_engine  # as FSDP does
    engine.queue_callback(fn)


def is_unused(storage: torch.UntypedStorage) -> bool:
    """Return whether no tensor refers to a host storage, and no other process can have mapped it."""
    count: Any = torch._C._storage_Use_Count
    fresh = torch.empty(0).untyped_storage()
    return count(storage._cdata) == count(fresh._cdata) and not storage.is_shared()


def stored_values(sparse: torch.Tensor) -> torch.Tensor:
    """Return the values of a sparse tensor, in which an index may occur several times."""
    return sparse._values()


def identities(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Identify the C++ objects behind tensors, which have the hooks. `swap_tensors` exchanges them."""
    return [tensor._cdata for tensor in tensors]


def hook_gradients(parameters: Iterable[Any], arrived: Callable[[torch.Tensor], None]) -> list[Any]:
    """Call `arrived` with each parameter once its gradient is accumulated, and return the hook handles.

    Frozen parameters get a hook too, because they may be trained later. torch keeps the hooks of a frozen
    parameter but refuses to add one, so the parameter is unfrozen for a moment.
    """
    hooks = []
    for parameter in parameters:
        if (parameter.is_floating_point() or parameter.is_complex()) and not parameter.is_inference():
            is_trained = parameter.requires_grad
            parameter.requires_grad_(True)
            hooks.append(parameter.register_post_accumulate_grad_hook(arrived))
            parameter.requires_grad_(is_trained)
    return hooks


def muted(gradient: torch.Tensor | None) -> torch.Tensor | None:
    """Replace a gradient with zeros. torch passes None to a hook if a function has computed no gradient."""
    return None if gradient is None else torch.zeros_like(gradient)


def watch_backward(
    output: object, begun: Callable[[], None], ended: Callable[[], None], mutes: bool = False
) -> bool:
    """Register two callbacks for the backward pass through the output of a forward pass.

    `begun` is called when the backward pass reaches the output. `ended` is called when the backward pass
    finishes without an error. Each is called once per pass. The result is False if no tensor in the output
    can receive a gradient. With `mutes`, the gradients of the output are replaced with zeros.
    """
    if torch.compiler.is_dynamo_compiling() or get_eval_frame_callback():  # See `outside_compiler`.
        return _watch_uncompiled(output, begun, ended, mutes)
    find_tensors: Any = _find_tensors
    last = OUTSIDE

    def on_gradient(grad: torch.Tensor) -> None:
        nonlocal last
        if last != backward_id():
            last = backward_id()
            begun()
            at_end_of_backward(ended)

    tensors = (output,) if isinstance(output, torch.Tensor) else find_tensors(output)
    if not tensors:  # the output may be an instance of the script's own class
        tensors = find_tensors(getattr(output, "__dict__", None))
    found = [tensor for tensor in tensors if tensor.grad_fn is not None]
    for tensor in found:
        tensor.register_hook(on_gradient)
        if mutes:
            tensor.register_hook(muted)
    return bool(found)


_torch: Any = torch
_watch_uncompiled: Callable[..., bool] = uncompiled(watch_backward)
"""A version of `watch_backward` that `torch.compile` calls without tracing.

The wrapper adds overhead, so eager code does not use it.
"""


def outside_compiler(fn: Callable[P, T]) -> Callable[P, T]:
    """Return a function that is `uncompiled` in compiled code, and that adds no overhead to eager code."""
    # torch stores an attribute on the callable, which a bound method does not allow.
    untraced: Callable[P, T] = uncompiled(lambda *args, **kwargs: fn(*args, **kwargs))

    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        # If the compiler has given up on this frame, it still compiles the frames that this one calls.
        is_compiled = torch.compiler.is_dynamo_compiling() or get_eval_frame_callback()
        return (untraced if is_compiled else fn)(*args, **kwargs)

    return call


def accumulates_all_gradients() -> bool:
    """Return True in a plain `backward()` call, which accumulates into every parameter's `.grad`.

    The result is False inside `autograd.grad` and `backward(inputs=...)`.
    """
    return bool(_torch.autograd._is_checkpoint_valid())


def may_get_gradient(parameter: torch.Tensor) -> bool:
    """Return False if the graph of the running backward pass does not lead to `parameter`.

    A tensor subclass is not examined, because finding its node takes a view of it.
    """
    if type(parameter) is not torch.nn.Parameter or not parameter.requires_grad:
        return True
    return bool(_torch._C._will_engine_execute_node(torch.autograd.graph.get_gradient_edge(parameter).node))


def versions(tensors: Collection[torch.Tensor]) -> list[int]:
    """Return the version counter of each tensor.

    torch increments the counter on every in-place operation. A write through `.data` is not counted.
    """
    try:
        return [*map(attrgetter("_version"), tensors)]
    except RuntimeError:  # An inference tensor has no counter.
        return [*map(version_of, tensors)]


def member_tables(module: torch.nn.Module) -> list[Mapping[str, object]]:
    """Return the internal `_parameters` and `_modules` dicts of a module and of all its submodules.

    The dicts are not copies, so they reflect later changes to the model.
    """
    return [table for part in module.modules() for table in (part._parameters, part._modules)]


def ignored_names(module: torch.nn.Module) -> set[str]:
    """Return the names of the parameters and buffers that DDP must ignore, without any leading dot."""
    return {name.removeprefix(".") for name in ignored_by_ddp(module)}


def keeps_running_statistics(module: torch.nn.Module) -> bool:
    """Return True if `module` is one of torch's own BatchNorm or InstanceNorm layers.

    Subclasses from other packages do not count, because they may read the running statistics during training.
    """
    return type(module).__module__ in ("torch.nn.modules.batchnorm", "torch.nn.modules.instancenorm")


def check_batch_norm_input(layer: Any, x: torch.Tensor) -> None:
    """Raise the errors that `SyncBatchNorm.forward` raises for a malformed input."""
    layer._check_input_dim(x)
    layer._check_non_zero_input_channels(x)


def stop_workers(batches: object) -> None:
    """Stop the workers of a DataLoader's iterator now, instead of when the iterator is garbage collected.

    If the iterator raises an exception, the traceback keeps the iterator alive. Any worker that is forked
    later would inherit the old iterator, and would log errors about the old workers.
    """
    running: Any = batches
    if hasattr(running, "_shutdown_workers"):
        running._shutdown_workers()


def move_inputs(
    inputs: tuple[Any, ...], kwargs: dict[str, Any], device: torch.device
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Move the arguments of a forward pass to a device, as torch's DDP does."""
    move: Any = _to_kwargs
    (moved, *_), (named, *_) = move(inputs, kwargs, device, False)
    return moved, named


def creates_state() -> bool:
    """Return True if torch is calling an optimizer only to create the optimizer's missing state.

    `get_state_dict` and `set_state_dict` create that state by running a step with zero gradients. The
    whole stack is searched, because schedulers, profilers and frameworks wrap the `step` method.
    """
    if "torch.distributed.checkpoint.state_dict" not in sys.modules:  # inspecting frames is slow
        return False
    frame = sys._getframe(2).f_back  # the caller of the optimizer
    while frame is not None and frame.f_code.co_name != "_init_optim_state":
        frame = frame.f_back
    return frame is not None


def is_compiled() -> bool:
    """Return True if compiled autograd is enabled. It does not call the hooks on FSDP's parameters."""
    config = sys.modules.get("torch._dynamo.config")
    return bool(getattr(config, "compiled_autograd", False))


def copy_all(into: list[torch.Tensor], tensors: list[torch.Tensor]) -> None:
    """Copy many tensors at once; on a GPU this launches a single kernel."""
    if tensors:
        torch._foreach_copy_(into, tensors)


def scale_all(tensors: list[torch.Tensor], factor: torch.Tensor) -> None:
    """Multiply many tensors by one number, in place."""
    if tensors:
        torch._foreach_mul_(tensors, factor)


class ShardGroup:
    """The parameters that FSDP2 gathers and reduces together."""

    def __init__(self, group: Any, state: Any, place: int) -> None:
        self._group = group
        self._state = state
        self.place = place
        """The position, in `model.modules()`, of the module that owns these parameters.

        The position is used to predict the order in which the backward pass produces gradients.
        """
        self.parameters: set[torch.Tensor] = {shard.sharded_param for shard in group.fsdp_params}

    @property
    def ranks(self) -> int:
        """The number of ranks over which the parameters are sharded."""
        return int(getattr(self._group.mesh_info, "shard_mesh_size", 1))

    @property
    def averages(self) -> bool:
        """Whether the next backward pass should average over the replicas.

        The script controls this with `set_requires_all_reduce` and `set_requires_gradient_sync`.
        """
        return bool(self._group.all_reduce_grads)

    def finish_reductions(self, stack: ExitStack) -> None:
        """Until `stack` is closed, let each backward pass end with a wait for FSDP2's own streams.

        The script turns that wait off with `set_is_last_backward(False)`. The setting covers a whole model.
        """
        context = self._state._state_ctx
        if not context.is_last_backward:
            context.is_last_backward = True
            stack.callback(setattr, context, "is_last_backward", False)


def shard_groups(module: torch.nn.Module) -> list[ShardGroup]:
    """Return FSDP2's parameter groups in a module and its descendants."""
    from torch.distributed.fsdp import FSDPModule  # slow to import

    found: dict[int, ShardGroup] = {}
    for place, part in enumerate(module.modules()):
        if isinstance(part, FSDPModule):
            check_once("torch.distributed.fsdp")
            state: Any = part._get_fsdp_state()
            groups = getattr(state, "_fsdp_param_groups", None)
            if groups is None:  # older torch releases have at most one group
                groups = [group for group in (state._fsdp_param_group,) if group is not None]
            for group in groups:
                found.setdefault(id(group), ShardGroup(group, state, place))
    return list(found.values())


class ScheduleStep:
    """One call of a pipeline schedule's `step` method."""

    def __init__(self, schedule: Any, options: Mapping[str, object]) -> None:
        check_once("torch.distributed.pipelining")
        stages = schedule._stages if hasattr(schedule, "_stages") else [schedule._stage]
        self.stages: list[torch.nn.Module] = [stage.submod for stage in stages]
        """The stages on this rank."""
        self.ranks: dist.ProcessGroup | None = stages[0].group or dist.group.WORLD
        """The process group over which the stages are spread."""
        self.trains = bool(schedule._has_backward)
        """Whether this call runs backward passes.

        The value is False if the schedule has no loss function, or if the call comes from the schedule's
        `eval`.
        """
        self.is_last = bool(options.get("finalize_gradients", True))
        """Whether FSDP2 reduces the gradients in this call.

        Since torch 2.15, a script can postpone the reduction by passing `finalize_gradients=False`.
        """
        self.scales = self.is_last and schedule.scale_grads and schedule._n_microbatches > 1
        """Whether the step ends by dividing `.grad` by the number of micro-batches."""


class ModuleHook:
    """A module hook that stays with the original module. In a copied or pickled module, it does nothing."""

    def __init__(self, call: Callable[..., object] = lambda *_: None) -> None:
        self._call = call

    def __call__(self, *args: object) -> None:
        """Call the hook's function."""
        self._call(*args)

    def __reduce__(self) -> tuple[type[ModuleHook], tuple[()]]:
        return ModuleHook, ()


def refuse_fsdp1(module: torch.nn.Module) -> None:
    """Raise `ConfigError` if any part of the model is wrapped in FSDP1."""
    from torch.distributed.fsdp import FullyShardedDataParallel  # slow to import

    for name, part in module.named_modules():
        if isinstance(part, FullyShardedDataParallel):
            raise ConfigError(
                f"{name or 'the model'} is wrapped in FullyShardedDataParallel (FSDP1), which does not "
                "expose its gradients; use fully_shard (FSDP2)"
            )


def unscales_gradients(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer, such as fused Adam, takes `grad_scale` and `found_inf` from GradScaler."""
    return bool(getattr(optimizer, "_step_supports_amp_scaling", False))
