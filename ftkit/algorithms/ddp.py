"""Wrap a model like torch's DistributedDataParallel, and average its gradients over the replica groups.

The wrapper does not use torch's reducer. It uses ftkit's class `Replica`, which handles both unsharded and
sharded models.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NoReturn

import torch
from torch import nn
from torch.distributed.algorithms.join import Joinable

from ftkit.algorithms.ddp_options import DDPOptions
from ftkit.algorithms.replica import Replica
from ftkit.algorithms.torch_inside import ModuleHook, ignored_names, move_inputs
from ftkit.errors import ConfigError, FtkitError
from ftkit.groups.quantized import Quantize, codec_of
from ftkit.manager import Manager, wrapper_interface

_NO_JOIN = (
    "join() is not supported, because all replicas must take part in every step. Give all replicas the "
    "same number of steps; a prepared loader does that for any dataset"
)


class MissingAttribute(ConfigError, AttributeError):
    """The script has used an attribute of torch's DDP that has no counterpart in ftkit."""


class DistributedDataParallel(torch.nn.parallel.DistributedDataParallel):
    """A replacement for torch's DDP that averages over the replicas of the current quorum.

    A forward pass in training mode starts the step. If a step fails, `.grad` keeps this replica's own
    gradients, and `ftkit.Optimizer` skips the update.

    The wrapper offers the module's own public methods: `model.generate` is `model.module.generate`.

    Buffers are broadcast from the first replica, and `SyncBatchNorm` layers synchronize over the replicas.
    The wrapper does not broadcast the model when it is created: replicas receive the state when they join.
    docs/limits.md lists the differences from torch's DDP.

    Args:
        manager: the manager of this replica.
        module: the model of this replica.
        ddp_args: the positional arguments of torch's DDP that follow `module`.
        should_quantize: send gradients as 8-bit integers (True or "int8") or as "int4". All replicas must use
            the same value. Rounding errors are not compensated. Quantization saves time over a network, but
            not within one host.
        bucket_cap_mb: the size of a gradient bucket in MiB.
        find_unused_parameters: set this if the replicas may leave out different parameters in a step. A
            parameter that no replica has used then gets no gradient instead of zeros.
        ddp_kwargs: the other keyword arguments of torch's DDP.

    Raises:
        ConfigError: an argument or a feature of the model is not supported.
    """

    _around_forward = ModuleHook(), ModuleHook()
    """The hooks that `forward` calls itself, because a script may call that method directly, as with DDP."""

    def __init__(
        self,
        manager: Manager,
        module: nn.Module,
        *ddp_args: Any,
        should_quantize: Quantize = False,
        bucket_cap_mb: float | None = None,
        find_unused_parameters: bool = False,
        **ddp_kwargs: Any,
    ) -> None:
        named = {"bucket_cap_mb": bucket_cap_mb, "find_unused_parameters": find_unused_parameters}
        positional = inspect.signature(torch.nn.parallel.DistributedDataParallel).bind(module, *ddp_args)
        del positional.arguments["module"]
        options = DDPOptions.parse(named | dict(**positional.arguments, **ddp_kwargs))
        nn.Module.__init__(self)  # torch's constructor needs a default process group
        Joinable.__init__(self)
        self.module = module
        self._options = options
        self._replica: Replica | None = Replica(
            manager,
            [module],
            bucket_bytes=options.bucket_bytes(),
            codec=codec_of(should_quantize),
            options=options,
            by_wrapper=True,
        )
        if type(self).forward is DistributedDataParallel.forward:
            self._around_forward = self._replica.forward_hooks()
        else:  # A subclass may never call that method.
            self._replica.watch(self)
        wrapper_interface(manager).declare_model(module, sent=self._replica.sent, is_ddp=True)
        self.device = next(module.parameters()).device
        self.device_type = self.device.type
        self.device_ids = list(options.device_ids) if options.device_ids else None
        self.output_device = options.output_device
        if self.device_ids and options.output_device is None:
            self.output_device = self.device_ids[0]
        self.is_multi_device_module = len({parameter.device for parameter in module.parameters()}) > 1
        self.dim = options.dim
        self.find_unused_parameters = options.find_unused_parameters
        self.static_graph = options.static_graph
        self.gradient_as_bucket_view = options.gradient_as_bucket_view
        self.batched_grad_copy = options.batched_grad_copy
        self.lazy_bucket_allocation = options.lazy_bucket_allocation
        self.bucket_bytes_cap = options.bucket_bytes()
        self.parameters_to_ignore = ignored_names(module)
        self.mixed_precision = None
        self.skip_all_reduce_unused_params = self.use_side_stream_for_tensor_copies = False

    def __getstate__(self) -> dict[str, Any]:
        """Return the attributes to copy or pickle, leaving out the `Manager`.

        A copy, such as a model that holds a moving average of the weights, does not take part in training.
        """
        return {**self.__dict__, "_replica": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Restore a copy without calling torch's DDP, which needs a process group."""
        nn.Module.__setstate__(self, {"_options": DDPOptions(), **state})  # type: ignore[no-untyped-call]

    def __getattr__(self, name: str) -> Any:
        if name in ("process_group", "reducer", "logger"):
            raise MissingAttribute(
                f"ftkit.DistributedDataParallel has no {name}: the manager averages the gradients, and "
                "manager.allreduce() reduces other tensors"
            )
        # Data is not forwarded, because `model.count += 1` would then assign to the wrapper alone.
        if name != "module" and not name.startswith("_"):
            found = getattr(self.module, name, None)
            if inspect.ismethod(found):
                return found
        return super().__getattr__(name)

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Run the module; with `device_ids`, first move the inputs to its device."""
        before, after = self._around_forward
        before(self, inputs)
        if self.device_ids:
            inputs, kwargs = move_inputs(inputs, kwargs, next(self.module.parameters()).device)
        module: Any = self._modules["module"]  # `self.module` would go through two `__getattr__`
        output = module(*inputs, **kwargs)
        after(self, inputs, output)
        return output

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally, without averaging them over the replicas.

        The first backward pass after the `with` block averages the accumulated gradients. If no backward pass
        follows, `Optimizer.step` averages them. A script that uses `DataLoader(accumulate=...)` does not need
        `no_sync`.
        """
        with nullcontext() if self._replica is None else self._replica.no_sync():
            yield

    @property
    def require_backward_grad_sync(self) -> bool:
        """Whether backward passes average gradients; assigning False has the effect of `no_sync()`."""
        return self._replica is None or self._replica.syncs_gradients

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, enabled: bool) -> None:
        if self._replica is not None:
            self._replica.sync_gradients(enabled)

    @property
    def require_forward_param_sync(self) -> bool:
        """Whether the buffers are due to be broadcast before the next training forward pass."""
        return self._replica is None or self._replica.buffers.is_due

    @require_forward_param_sync.setter
    def require_forward_param_sync(self, due: bool) -> None:
        if self._replica is not None:
            self._replica.buffers.set_due(due)

    @property
    def broadcast_buffers(self) -> bool:
        """Whether buffers are broadcast. To change the value, set it on all replicas in the same step."""
        return self._options.syncs_buffers if self._replica is None else self._replica.buffers.broadcasts

    @broadcast_buffers.setter
    def broadcast_buffers(self, enabled: bool) -> None:
        if self._replica is not None:
            self._replica.buffers.set_broadcasts(enabled)

    forward_sync_buffers = broadcast_buffers

    @property
    def modules_buffers(self) -> list[torch.Tensor]:  # type: ignore[override]  # computed, not stored
        """The module's buffers, except those listed in `_ddp_params_and_buffers_to_ignore`."""
        return [b for name, b in self.module.named_buffers() if name not in self.parameters_to_ignore]

    def register_comm_hook(self, state: object, hook: Callable[..., object]) -> None:
        """Reduce gradients as torch's `allreduce_hook`, `fp16_compress_hook` or `bf16_compress_hook` does.

        Raises:
            ConfigError: the hook is any other function.
        """
        self._linked().register_comm_hook(state, hook)

    def join(
        self,
        divide_by_initial_world_size: bool = True,
        enable: bool = True,
        throw_on_early_termination: bool = False,
    ) -> AbstractContextManager[None]:
        """Raise `ConfigError`, because ftkit does not support DDP's `join()` for uneven inputs.

        All replicas must run the same number of steps. A call with `enable=False` is allowed.
        """
        if enable:
            raise ConfigError(_NO_JOIN)
        return nullcontext()

    def join_hook(self, **kwargs: Any) -> NoReturn:
        """Raise `ConfigError`, because ftkit does not support torch's `Join` for uneven inputs."""
        raise ConfigError(_NO_JOIN)

    def _set_static_graph(self) -> None:
        self.static_graph = True
        self._linked().find_unused()

    def _register_builtin_comm_hook(self, comm_hook_type: object) -> NoReturn:
        raise ConfigError("_register_builtin_comm_hook is not supported: use register_comm_hook")

    def _register_buffer_comm_hook(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ConfigError("_register_buffer_comm_hook is not supported: ftkit broadcasts the buffers itself")

    def _register_fused_optim(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ConfigError(
            "_register_fused_optim is not supported: parameters may be updated only after the replicas "
            "agree that the step succeeded; use ftkit.Optimizer"
        )

    def _linked(self) -> Replica:
        if self._replica is None:
            raise FtkitError(
                "this DistributedDataParallel is a copy, which is not linked to a manager; call this "
                "method on the original wrapper"
            )
        return self._replica
