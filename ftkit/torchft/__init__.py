"""Offer torchft's names and arguments to scripts that were written for torchft.

    from ftkit.torchft import DistributedDataParallel, DistributedSampler, Manager, Optimizer
    from ftkit.torchft import PGTransport, ProcessGroupGloo, ProcessGroupNCCL

This package defines only what differs from ftkit; docs/toolkit.md lists the differences. Imports from
torchft's submodules work too, as in `from ftkit.torchft.local_sgd import DiLoCo`. A torchft name that ftkit
does not implement can be imported, but calling it raises an error. `install` makes `import torchft` itself
give ftkit, with torchft's behavior wherever this package has released another one (`switch.py`).
"""

from __future__ import annotations

import importlib
import sys
from typing import Any

from ftkit.config import child_environment
from ftkit.config.torchft import DIRECTORY, with_torchft
from ftkit.errors import ConfigError
from ftkit.groups.base import ProcessGroup
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.nccl import ProcessGroupNCCL
from ftkit.groups.parameter_server import ParameterServer
from ftkit.local.diloco import DiLoCo
from ftkit.local.local_sgd import LocalSGD
from ftkit.torchft.arguments import WorldSizeMode
from ftkit.torchft.managed import ManagedProcessGroup
from ftkit.torchft.refusals import CONFIGURED, MISSING, missing, refuses
from ftkit.torchft.replica import Manager
from ftkit.torchft.transports import HTTPTransport, PGTransport
from ftkit.torchft.wrappers import DistributedDataParallel, DistributedSampler, Optimizer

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
    "install",
]

MODULES = (
    "_torchft",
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

sys.modules.update({f"{__name__}.{module}": sys.modules[__name__] for module in MODULES})

_GROUP_METHODS = (
    "reconfigure get_reconfigure_handle supports_reconfigure set_rank_info set_timeout register unregister "
    "group_name getBackendName parent num_active_work broadcast_one alltoall_base allreduce_coalesced "
    "allgather_into_tensor_coalesced reduce_scatter_tensor_coalesced"
)


# Subclasses would make `isinstance` tell these groups from ftkit's, so the base class gets the names.
refuses(CONFIGURED, _GROUP_METHODS)(ProcessGroup)  # type: ignore[type-abstract]
refuses("call `close`", "shutdown")(ProcessGroup)  # type: ignore[type-abstract]
ProcessGroupBabyGloo = ProcessGroupGloo  # ftkit can abort a group without a subprocess.
ProcessGroupBabyNCCL = ProcessGroupNCCL
OptimizerWrapper = Optimizer
PureDistributedDataParallel = DistributedDataParallel


def install() -> dict[str, str]:
    """Make `import torchft` give ftkit in this process, and return the variables that do so in another one.

    Call this before the program imports torchft. The launchers' flag `--torchft` sets those variables.

    Raises:
        ConfigError: the real torchft has already been imported.
    """
    if (known := sys.modules.get("torchft")) is not None and not hasattr(known, "install"):
        raise ConfigError("torchft has already been imported; call ftkit.torchft.install() before that")
    if DIRECTORY not in sys.path:  # A process that is started with `spawn` inherits the path.
        sys.path.insert(0, DIRECTORY)
    if known is None:
        importlib.import_module("ftkit.torchft.switch").replace_torchft()
    return with_torchft(child_environment())


def __getattr__(name: str) -> Any:
    if name in MODULES:
        return sys.modules[__name__]
    if name not in MISSING:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return missing(name)
