"""Name what torchft has and ftkit lacks. Such a name can be imported, and gives advice when it is used."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import GenericAlias
from typing import NoReturn, TypeVar

from ftkit.errors import ConfigError

T = TypeVar("T")

MESH = "replicas are not a mesh dimension; shard over the ranks of a replica, then call `ftkit.replicate`"
SWITCH = "call `ftkit.torchft.install()`, or pass --torchft to the launcher, and import from `torchft`"
LIGHTHOUSE = f"there is no lighthouse: replicas find each other through etcd (FTKIT_ETCD); or {SWITCH}"
_MEMBERSHIP = "ftkit has no such service; `ftkit.Membership` gives a process the quorum"

CONFIGURED = f"the manager configures its group; without one, call `configure`; or {SWITCH}"

MISSING = {
    "CheckpointTransport": "derive a transport of your own from `transport.Transport`",
    "ErrorSwallowingProcessGroupWrapper": f"`Manager` catches the errors of its group; or {SWITCH}",
    "ExceptionWithTraceback": "errors are raised or logged directly",
    "FakeProcessGroupWrapper": "for single-process tests, use `Manager(alone=True)`",
    "LighthouseClient": _MEMBERSHIP,
    "LighthouseServer": LIGHTHOUSE,
    "ManagedDeviceMesh": MESH,
    "ManagedWork": "`Manager.allreduce` returns an object with `wait()` and `get_future()`",
    "ManagerClient": _MEMBERSHIP,
    "ManagerServer": _MEMBERSHIP,
    "ProcessGroupBaby": "ftkit aborts a process group without a subprocess; derive from `ProcessGroup`",
    "ProcessGroupBabyXCCL": "XPUs are not supported",
    "ProcessGroupDummy": f"for single-process tests, use `Manager(alone=True)`; or {SWITCH}",
    "ProcessGroupWrapper": SWITCH,
    "ProcessGroupXCCL": "XPUs are not supported",
    "Quorum": _MEMBERSHIP,
    "QuorumMember": _MEMBERSHIP,
    "ft_init_device_mesh": MESH,
    "ProcessGroupTorchComms": "use `ProcessGroupNCCL` or `ProcessGroupGloo`",
    "hsdp": "start the replicas with `ftkit launch` or `ftkit run`",
    "extract_local_tensor": "use `DTensor.to_local`",
    "trigger_nccl_fr_trace_through_pipe": "`ftkit stack` shows where the replicas wait",
    **dict.fromkeys(("ReconfigureOptions", "create_store_client", "reconfigure_with_store"), CONFIGURED),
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


class UnsupportedError(ConfigError, NotImplementedError):
    """The program has used something that ftkit lacks. torch reports that as a RuntimeError too."""


def refusal(name: str, advice: str) -> Callable[..., NoReturn]:
    """Return a function that raises an error about `name`."""

    def refuse(*_: object, **__: object) -> NoReturn:
        raise UnsupportedError(f"{name} is not in ftkit: {advice} (docs/toolkit.md)")

    return refuse


@functools.cache
def missing(name: str) -> object:
    """Return the stand-in for a name in `MISSING`. A class may appear in annotations and as a base class."""
    refuse = refusal(name, MISSING[name])
    members = {"__new__": refuse, "__class_getitem__": classmethod(GenericAlias)}
    return type(name, (), members) if name[0].isupper() else refuse


def refuses(advice: str, names: str) -> Callable[[type[T]], type[T]]:
    """Return a class decorator that adds torchft's methods `names`, each of which raises an error.

    In `advice`, `{name}` stands for the method's name.
    """

    def decorate(kind: type[T]) -> type[T]:
        for name in names.split():
            setattr(kind, name, refusal(f"{kind.__name__}.{name}", advice.format(name=name)))
        return kind

    return decorate
