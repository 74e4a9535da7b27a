"""Support replica groups in which each process holds a shard of the model (FSDP2).

The sharded strategies for the Trainer and for Fabric share this code. With `shard=True`, their checkpoints
hold the full model, like those of a single process.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor

from ftkit.errors import ConfigError
from ftkit.lightning.common import CommonStrategy
from ftkit.preparation.group import gather_in_group
from ftkit.runtime.state.registry import reshard
from ftkit.runtime.state.values import deserialize, serialize
from transport.errors import UnsupportedState


class RanksOfGroup(CommonStrategy):
    """The methods that a strategy needs when one replica consists of several processes.

    The sharded strategies for the Trainer and for Fabric both inherit from this class.
    """

    shards = True
    global_rank: int

    def setup_environment(self) -> None:
        """Initialize the process group of this replica group, and then create the manager."""
        on_gpu = self.root_device.type == "cuda"
        if on_gpu:
            torch.cuda.set_device(self.root_device)
        if not dist.is_initialized():  # logged values and decisions are reduced on the CPU
            backend = "cpu:gloo,cuda:nccl" if on_gpu else "gloo"
            dist.init_process_group(backend, device_id=self.root_device if on_gpu else None)
        self._mesh = init_device_mesh(self.root_device.type, (dist.get_world_size(),))
        self.global_rank = self.global_rank or dist.get_rank()  # only one rank writes, also outside a fit
        super().setup_environment()

    def barrier(self, name: str | None = None) -> None:
        """Wait for the other processes of this group, and then for the other groups."""
        gather_in_group(b"")
        super().barrier(name)


def tell_first(value: Any) -> Any:
    """Broadcast a value, such as the checkpoint directory, from the first process of this replica group.

    Raises:
        ConfigError: on all processes of the group, if only pickle could serialize the value.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return value
    is_first = dist.get_rank() == 0
    try:
        data = serialize({"value": value if is_first else None})
    except UnsupportedState as error:
        data = serialize({"refusal": str(error)})
    found = deserialize(gather_in_group(data)[0])
    if "refusal" in found:
        raise ConfigError(f"broadcast() cannot send this value without pickle: {found['refusal']}")
    return value if is_first else found["value"]


def whole_model(module: nn.Module) -> dict[str, Any]:
    """Gather the full model on the group's first process; all processes must call this."""
    reshard(module)
    options = states.StateDictOptions(full_state_dict=True, cpu_offload=True)
    return states.get_model_state_dict(module, options=options)


def load_whole_model(module: nn.Module, state: Mapping[str, Any], strict: bool = True) -> None:
    """Load this process's shard from a full state dict."""
    reshard(module)  # after an evaluation, the module holds the gathered weights
    options = states.StateDictOptions(full_state_dict=True, strict=strict)
    states.set_model_state_dict(module, dict(state), options=options)


def whole_optimizer(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Gather an optimizer's sharded state into full tensors on the first process of this replica.

    All processes of the replica must call this. `load_optimizer_state` shards the state again.
    """
    state = optimizer.state_dict()
    parts = {i: {name: _whole(value) for name, value in part.items()} for i, part in state["state"].items()}
    return {**state, "state": parts}


def _whole(value: Any) -> Any:
    if not isinstance(value, DTensor):
        return value
    whole = value.full_tensor()
    return whole.cpu() if dist.get_rank() == 0 else None
