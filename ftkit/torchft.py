"""Offer torchft's names and arguments to scripts that were written for torchft.

    from ftkit.torchft import DistributedDataParallel, DistributedSampler, Manager, Optimizer
    from ftkit.torchft import PGTransport, ProcessGroupGloo, ProcessGroupNCCL

This module defines only what differs from ftkit; docs/torchft.md lists the differences. Imports from
torchft's submodules work too, as in `from ftkit.torchft.local_sgd import DiLoCo`. A torchft name that ftkit
does not implement can be imported, but calling it raises an error.
"""

from __future__ import annotations

import enum
import functools
import logging
import sys
import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any, NoReturn, TypeVar, cast

import torch
import torch.distributed as dist
from torch.futures import Future
from torch.utils.data.distributed import DistributedSampler as TorchSampler

from ftkit import manager as ours
from ftkit.algorithms import ddp, optimizer
from ftkit.errors import ConfigError
from ftkit.groups.base import ProcessGroup
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.nccl import ProcessGroupNCCL
from ftkit.groups.parameter_server import ParameterServer
from ftkit.groups.quantized import Quantize
from ftkit.local.diloco import DiLoCo
from ftkit.local.local_sgd import LocalSGD
from ftkit.manager import state_of
from ftkit.runtime.state.registry import Load, Save
from ftkit.runtime.step.collectives import Collective

__all__ = [
    "DiLoCo",
    "DistributedDataParallel",
    "DistributedSampler",
    "HTTPTransport",
    "LocalSGD",
    "ManagedProcessGroup",
    "Manager",
    "Optimizer",
    "OptimizerWrapper",
    "PGTransport",
    "ParameterServer",
    "ProcessGroup",
    "ProcessGroupBabyGloo",
    "ProcessGroupBabyNCCL",
    "ProcessGroupGloo",
    "ProcessGroupNCCL",
    "PureDistributedDataParallel",
    "WorldSizeMode",
]

logger = logging.getLogger(__name__)
T = TypeVar("T")

_MODULES = (
    "checkpointing",
    "checkpointing.http_transport",
    "checkpointing.pg_transport",
    "checkpointing.transport",
    "collectives",
    "coordination",
    "data",
    "ddp",
    "device_mesh",
    "futures",
    "local_sgd",
    "manager",
    "optim",
    "otel",
    "parameter_server",
    "process_group",
    "quantization",
    "torchcomms",
    "torchx",
    "utils",
    "work",
)
"""The submodules of torchft from which scripts import."""

sys.modules.update({f"{__name__}.{module}": sys.modules[__name__] for module in _MODULES})

_NAMES = {
    "min_replica_size": "min_replicas",
    "rank": "group_rank",
    "world_size": "group_world_size",
    "store_addr": "master_addr",
    "store_port": "master_port",
    "hostname": "advertise",
    "checkpoint_transport": "transport",
}
"""The arguments of torchft's manager that have a different name in ftkit."""

_NOT_NEEDED = {
    "use_async_quorum": "ftkit does not request a quorum from a server in each step",
    "connect_timeout": "`timeout` also limits the time to connect",
    "port": "free ports are chosen automatically",
    "heartbeat_interval": "a dead process is detected immediately, and a lost machine after `lease_ttl`",
    "quorum_retries": "ftkit keeps trying to form a quorum until `quorum_timeout` expires",
}
"""The arguments that ftkit does not need, each with the reason."""

_MESH = "replicas are not a mesh dimension; shard over the ranks of a group, then call `ftkit.replicate`"
_LIGHTHOUSE = "there is no lighthouse: replicas find each other through etcd (FTKIT_ETCD)"

_WRAPPERS = "`Manager` accepts a plain process group and catches its errors"
_CONFIGURED = "the manager configures its group, so use `Manager.allreduce`; without one, call `configure`"
_TRANSPORT = "the manager sends the state itself; to send weights without one, use `transport.HTTPTransport`"

_MISSING = {
    "CheckpointTransport": "derive a transport of your own from `transport.Transport`",
    "ErrorSwallowingProcessGroupWrapper": _WRAPPERS,
    "ExceptionWithTraceback": "errors are raised or logged directly",
    "FakeProcessGroupWrapper": "for single-process tests, use `Manager(alone=True)`",
    "LighthouseClient": _LIGHTHOUSE,
    "LighthouseServer": _LIGHTHOUSE,
    "ManagedDeviceMesh": _MESH,
    "ManagedWork": "`Manager.allreduce` returns an object with `wait()` and `get_future()`",
    "ManagerClient": _LIGHTHOUSE,
    "ManagerServer": _LIGHTHOUSE,
    "ProcessGroupBaby": "ftkit aborts a process group without a subprocess; derive from `ProcessGroup`",
    "ProcessGroupBabyXCCL": "XPUs are not supported",
    "ProcessGroupDummy": "for single-process tests, use `Manager(alone=True)`",
    "ProcessGroupWrapper": _WRAPPERS,
    "ProcessGroupXCCL": "XPUs are not supported",
    "Quorum": _LIGHTHOUSE,
    "QuorumMember": _LIGHTHOUSE,
    "ft_init_device_mesh": _MESH,
    "ProcessGroupTorchComms": "use `ProcessGroupNCCL` or `ProcessGroupGloo`",
    "hsdp": "start the replicas with `ftkit launch` or `ftkit run`",
    "extract_local_tensor": "use `DTensor.to_local`",
    "trigger_nccl_fr_trace_through_pipe": "`ftkit stack` shows where the replicas wait",
    **dict.fromkeys(("ReconfigureOptions", "create_store_client", "reconfigure_with_store"), _CONFIGURED),
    **dict.fromkeys(("get_timeout", "extract_trailing_digits"), "read `Manager.settings`"),
    **dict.fromkeys(("get_stream_context", "record_event", "synchronize"), "use `torch.accelerator`"),
    **dict.fromkeys(("TeeLogExporter", "setup_logger", "shutdown"), "docs/monitoring.md describes the logs"),
    **dict.fromkeys(
        ("future_timeout", "future_wait", "stream_timeout", "context_timeout"),
        "use `Manager.wrap_future`, or `Manager.section` with a timeout",
    ),
    **dict.fromkeys(
        (
            *("allreduce_quantized", "reduce_scatter_quantized", "allocate_reduce_scatter_output"),
            *("get_padded_sizes", "fused_quantize_into_fp8", "fused_dequantize_from_fp8", "fused_reduce_fp8"),
        ),
        "pass `should_quantize` to `Manager.allreduce`",
    ),
}
"""The torchft names that ftkit does not implement, each with the advice for its error message."""


def __getattr__(name: str) -> Any:
    if name not in _MISSING:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _refusal(name, _MISSING[name])


def _refusal(name: str, advice: str) -> Callable[..., NoReturn]:
    def refuse(*_: object, **__: object) -> NoReturn:
        raise ConfigError(f"{name} is not in ftkit: {advice} (docs/torchft.md)")

    return refuse


def _refuses(advice: str, names: str) -> Callable[[type[T]], type[T]]:
    """Return a class decorator that adds torchft's methods `names`, each of which raises an error."""

    def decorate(kind: type[T]) -> type[T]:
        for name in names.split():
            setattr(kind, name, _refusal(f"{kind.__name__.lstrip('_')}.{name}", advice))
        return kind

    return decorate


def _keywords(function: T, **names: str) -> T:
    """Return a function that also accepts torchft's keywords. `names` maps each of them to ftkit's."""
    original: Any = function

    @functools.wraps(original)
    def call(*first: object, **given: object) -> object:
        return original(*first, **{names.get(name, name): value for name, value in given.items()})

    return cast(T, call)


_GROUP_METHODS = (
    "reconfigure get_reconfigure_handle supports_reconfigure set_rank_info set_timeout register unregister "
    "group_name getBackendName parent num_active_work broadcast_one alltoall_base allreduce_coalesced "
    "allgather_into_tensor_coalesced reduce_scatter_tensor_coalesced"
)


# Subclasses would make `isinstance` tell these groups from ftkit's, so the base class gets the names.
_refuses(_CONFIGURED, _GROUP_METHODS)(ProcessGroup)  # type: ignore[type-abstract]
_refuses("call `close`", "shutdown")(ProcessGroup)  # type: ignore[type-abstract]
ProcessGroupBabyGloo = ProcessGroupGloo  # ftkit can abort a group without a subprocess.
ProcessGroupBabyNCCL = ProcessGroupNCCL


@_refuses(_MESH, f"{_GROUP_METHODS} allgather barrier broadcast recv send reduce_scatter abort shutdown")
class ManagedProcessGroup:
    """A `group` for `torch.distributed.all_reduce` that reduces over the replicas of the current step."""

    def __init__(self, manager: Manager) -> None:
        if not isinstance(manager, Manager):
            raise ConfigError(f"ManagedProcessGroup needs a Manager from ftkit.torchft. Note that {_MESH}")
        self._manager = manager

    def allreduce(self, tensors: list[torch.Tensor], opts: object) -> Collective:
        """Average or sum one tensor in place. `opts` is a `ReduceOp`, or options that contain one."""
        (tensor,) = tensors
        return self._manager.allreduce(tensor, reduce_op=getattr(opts, "reduceOp", opts))

    def size(self) -> int:
        """Return the number of replicas in the current step."""
        return self._manager.num_participants()

    def errored(self) -> Exception | None:
        """Return the first error of this step, if any."""
        return self._manager.errored()


class WorldSizeMode(enum.Enum):
    """Chooses how many replicas train.

    With `DYNAMIC`, all available replicas train. With `FIXED_WITH_SPARES`, only `min_replica_size` replicas
    train, and the others wait as spares.
    """

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


class Manager(ours.Manager):
    """A version of ftkit's manager that also accepts torchft's arguments."""

    def __init__(self, *first: Any, **given: Any) -> None:
        """Translate renamed arguments, and log the arguments that are not needed."""
        if given.pop("lighthouse_addr", None):
            raise ConfigError(f"lighthouse_addr: {_LIGHTHOUSE}")
        for name in _NOT_NEEDED.keys() & given.keys():
            del given[name]
            logger.info("the Manager argument %s is not needed: %s", name, _NOT_NEEDED[name])
        mode = given.pop("world_size_mode", WorldSizeMode.DYNAMIC)
        settings = {_NAMES.get(name, name): value for name, value in given.items()}
        if getattr(mode, "name", mode) == WorldSizeMode.FIXED_WITH_SPARES.name:
            settings["max_replicas"] = first[3] if len(first) > 3 else settings.get("min_replicas")
            if settings["max_replicas"] is None:
                raise ConfigError(
                    "FIXED_WITH_SPARES needs min_replica_size, the number of replicas that train"
                )
        super().__init__(*first, **settings)
        self._engine.replaces_device_group = True  # torchft scripts also pass NCCL to DiLoCo.

    def allreduce(
        self,
        tensor: torch.Tensor,
        should_quantize: Quantize = False,
        reduce_op: object = dist.ReduceOp.AVG,
        *,
        average: bool = True,
    ) -> Collective:
        """Average or sum a tensor over the replicas, in place."""
        reduce_op = getattr(reduce_op, "op", reduce_op)  # torch's options wrap the constant.
        if reduce_op not in (dist.ReduceOp.AVG, dist.ReduceOp.SUM):
            raise ConfigError(f"allreduce supports only AVG and SUM, but got {reduce_op}")
        return super().allreduce(tensor, should_quantize, average=average and reduce_op == dist.ReduceOp.AVG)

    load_state_dict = _keywords(ours.Manager.load_state_dict, state_dict="state")
    register_state_dict_fn = _keywords(
        ours.Manager.register_state_dict_fn, key="name", load_state_dict="load", state_dict="save"
    )

    def allow_state_dict_read(self) -> None:
        """Do nothing, because ftkit calls `state_dict` only on the training thread, between two steps."""

    disallow_state_dict_read = allow_state_dict_read

    def wrap_future(self, fut: Future[T], default: T, timeout: timedelta | None = None) -> Future[T]:
        """Return a future of `fut`'s result. An error or a timeout fails the step, and gives `default`."""
        result: Future[T] = Future()
        first = threading.Lock()
        seconds = self.settings.timeout if timeout is None else timeout.total_seconds()

        def finish(*_: object) -> None:
            if not first.acquire(blocking=False):
                return
            timer.cancel()
            value = default
            try:
                if not fut.done():
                    raise TimeoutError(f"a future has not completed within {seconds:g} s")
                value = fut.wait()
            except Exception as error:
                self.report_error(error)
            result.set_result(value)

        timer = threading.Timer(seconds, finish)
        timer.daemon = True
        timer.start()
        fut.add_done_callback(finish)
        return result

    def start_quorum(self, *_: object, **__: object) -> int:
        """Begin a training step.

        torchft's arguments are ignored. In ftkit, a replica that joins always receives the current state
        before it computes.
        """
        return self.start_step()

    def wait_quorum(self) -> None:
        """Do nothing.

        torchft waits here until it knows which replicas take part in the step. ftkit already knows that when
        the step begins.
        """

    def should_commit(self, timeout: object = None) -> bool:
        """Agree with the other replicas on whether the step succeeded, and return True if it did.

        The argument `timeout` is ignored. The manager's `timeout` setting applies instead.
        """
        return super().should_commit()

    def set_state_dict_fns(self, load_state_dict: Load, state_dict: Save) -> None:
        """Register two functions that copy state to a replica that joins.

        `state_dict` is called on a running replica. `load_state_dict` receives the result on the new one.
        """
        name = "set_state_dict_fns" if "user" in state_of(self).names else "user"
        self.register_state_dict_fn(name, load_state_dict, state_dict)

    def shutdown(self, wait: bool = True) -> None:
        """Leave the job gracefully."""
        super().shutdown()


class Optimizer(optimizer.Optimizer):
    """A version of ftkit's optimizer wrapper that also has torchft's attributes `optim` and `manager`."""

    __init__ = _keywords(optimizer.Optimizer.__init__, optim="optimizer")

    @property
    def manager(self) -> ours.Manager:
        """The manager that decides whether a step is applied."""
        return self._manager

    @property
    def optim(self) -> torch.optim.Optimizer:
        """The wrapped optimizer."""
        return self.optimizer


OptimizerWrapper = Optimizer


class DistributedDataParallel(ddp.DistributedDataParallel):
    """A version of ftkit's wrapper that allows unused parameters by default, as torchft does."""

    def __init__(self, manager: ours.Manager, module: torch.nn.Module, **options: Any) -> None:
        """Wrap a module."""
        super().__init__(manager, module, **{"find_unused_parameters": True} | options)
        if isinstance(manager, Manager):
            self.process_group = cast(Any, ManagedProcessGroup(manager))

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the group, because a copy does not take part in training."""
        return {name: value for name, value in super().__getstate__().items() if name != "process_group"}


PureDistributedDataParallel = DistributedDataParallel


class DistributedSampler(TorchSampler[Any]):
    """A torch sampler that gives each rank of each replica group a fixed share of the data.

    The shares are computed for the maximum number of groups. While a group is down, its samples are skipped.
    `ftkit.DataLoader` gives such samples to the other groups instead.
    """

    def __init__(
        self,
        dataset: Any,
        replica_rank: int | None = None,
        num_replica_groups: int = 1,
        group_rank: int | None = None,
        num_replicas: int | None = None,
        **options: Any,
    ) -> None:
        """Create the sampler. `replica_group` and `rank` are aliases of `replica_rank` and `group_rank`."""
        group = options.pop("replica_group", None) if replica_rank is None else replica_rank
        rank = options.pop("rank", None) if group_rank is None else group_rank
        ranks = dist.get_world_size() if num_replicas is None else num_replicas
        if group is None:
            raise ConfigError("DistributedSampler needs replica_rank, the number of this replica group")
        logger.info(
            "DistributedSampler skips the samples of a replica group while that group is down; "
            "ftkit.DataLoader gives them to the other groups instead"
        )
        super().__init__(
            dataset,
            num_replicas=ranks * num_replica_groups,
            rank=(dist.get_rank() if rank is None else rank) + ranks * group,
            **options,
        )


@_refuses(_TRANSPORT, "address metadata send_checkpoint recv_checkpoint allow_checkpoint disallow_checkpoint")
class _Transport(str):
    """The value of the setting `transport`."""

    def shutdown(self, wait: bool = True) -> None:
        """Do nothing, because the manager closes its transport."""


def HTTPTransport(timeout: object = None, num_chunks: int = 0) -> str:  # noqa: N802  # It is a class in torchft.
    """Return the `transport` setting with which a joining replica receives its state over HTTP.

    The state arrives in chunks from all peers, and must arrive within `heal_timeout`.
    """
    return _Transport("http")


def PGTransport(pg: ProcessGroup, *_: object, **__: object) -> str:  # noqa: N802  # It is a class in torchft.
    """Return the `transport` setting that sends state to a joining replica over the process group.

    This is the process group that carries the gradients. Any state that it fails to deliver is fetched over
    HTTP.
    """
    return _Transport("pg")
