"""Present the ranks of all replicas in the current quorum to Accelerate as its processes.

Accelerate's own process group holds only the ranks of this replica. `Processes` implements its collectives
across the replicas. It also keeps `process_index` and `num_processes` up to date. Code that was written for
DDP, such as the Trainer's token count or TRL's reward normalization, then runs unchanged.

Accelerate's code that uses the process group directly, for example to shard or save a model, runs inside
`in_group`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from accelerate import utils
from accelerate.state import PartialState
from accelerate.utils import DistributedType, recursively_apply

from ftkit.data.proxy import patched
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, adapter_interface, passes_of
from ftkit.preparation import numbers
from ftkit.preparation.group import any_in_group, gather_in_group
from ftkit.preparation.prepared import place_of
from ftkit.runtime.state.values import deserialize, serialize


class Processes:
    """Implements Accelerate's process index, process count and collectives over all replicas.

    Args:
        manager: the manager of this replica.
        state: the `state` of the Accelerator.
        distributed: whether Accelerate initially sees all replicas (True) or only this one's ranks (False).
    """

    def __init__(self, manager: Manager, state: Any, *, distributed: bool) -> None:
        self._manager = manager
        self._runtime = adapter_interface(manager)
        self._planned = passes_of(manager).planned
        self._states = (PartialState(), state)
        self.is_distributed = distributed
        self._own_place = rank, ranks = manager.settings.group_rank, manager.settings.group_world_size
        if ranks == 1 and state.distributed_type != DistributedType.FSDP:
            self._set(distributed_type=DistributedType.NO)
        elif state.distributed_type == DistributedType.NO:  # on CPUs, Accelerate needs `cpu=True` for this
            if not dist.is_initialized():
                dist.init_process_group("gloo")
            self._set(distributed_type=DistributedType.MULTI_CPU, backend="gloo")
            self._set(local_process_index=dist.get_node_local_rank(rank))
        self._runtime.on_quorum(self.refresh)
        self.refresh()

    def _set(self, **attributes: object) -> None:
        for state in self._states:
            vars(state).update(attributes)

    def distribute(self, distributed: bool) -> None:
        """Switch between acting together with the other replicas (True) and acting without them (False).

        Without them, Accelerate sees the ranks of this replica, and runs its own collectives.
        """
        self.is_distributed = distributed
        self.refresh()

    @contextmanager
    def in_group(self) -> Iterator[None]:
        """Let the ranks of this replica act as the only processes within the context."""
        before = self.is_distributed
        self.distribute(False)
        try:
            yield
        finally:
            self.distribute(before)

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Let this rank act as the only process within the context."""
        one = {"distributed_type": DistributedType.NO, "process_index": 0, "num_processes": 1}
        partial, state = self._states
        with self.in_group(), patched(partial, **one), patched(state, **one, device_mesh=None):
            yield

    @contextmanager
    def as_planned(self) -> Iterator[None]:
        """Count absent replicas too. Accelerate steps a scheduler once for each process.

        Further replicas count as well, because they shorten the epochs.
        """
        with self.counting(max(self._manager.planned_world_size, self._states[1].num_processes)):
            yield

    @contextmanager
    def counting(self, size: int) -> Iterator[None]:
        """Let Accelerate see `size` processes within the context."""
        partial, state = self._states
        with patched(partial, num_processes=size), patched(state, num_processes=size):
            yield

    def refresh(self, rank: int | None = None) -> None:
        """Update Accelerate's `process_index` and `num_processes`.

        Both can change when replicas fail or join, except that a planned batch fixes the number. If `rank` is
        given, it is used as the `process_index`.
        """
        own, size = place_of(self._manager) if self.is_distributed else self._own_place
        if self.is_distributed and self._planned.is_on:
            size = self._manager.planned_world_size
        self._set(process_index=own if rank is None else rank, num_processes=size)
        state = self._states[1]
        if state.distributed_type == DistributedType.NO and state.device.type == "cpu":
            self._set(local_process_index=state.process_index)  # Otherwise this index selects the GPU.

    def clip(
        self, clip: Callable[..., Any], parameters: Iterable[Any], max_norm: float, norm_type: float = 2
    ) -> torch.Tensor:
        """Clip sharded gradients by the same norm on all replicas. `clip` is Accelerate's method."""
        parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
        norm = clip(parameters, math.inf, norm_type)
        return numbers.clip_alike(self._manager, parameters, max_norm, norm)

    # -- collectives, with Accelerate's signatures ---------------------------------------------------------

    def gather(self, tensor: Any) -> Any:
        """Concatenate the tensors of all replicas along the first dimension."""
        if not self.is_distributed:
            return utils.gather(tensor)
        return recursively_apply(
            lambda own: torch.cat(self._tensors(own if own.dim() else own[None])),
            tensor,
            error_on_other_type=True,
        )

    def gather_for_metrics(
        self, method: Callable[..., Any], input_data: Any, use_gather_object: bool = False
    ) -> Any:
        """Gather tensors or lists over all replicas. Accelerate's `method` then removes the padding."""
        if not self.is_distributed or (not use_gather_object and _holds_only_tensors(input_data)):
            return method(input_data, use_gather_object)
        gathered = self.gather_object(input_data)
        with self.alone():
            return method(gathered, use_gather_object=True)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Reduce tensors over the replicas.

        `scale` is ignored. Accelerate itself uses it only on XLA devices.
        """

        def reduce_one(own: torch.Tensor) -> torch.Tensor:
            stacked = torch.stack(self._tensors(own))
            if reduction == "max":
                return stacked.amax(0)
            total = stacked.sum(0, dtype=own.dtype)
            return total / len(stacked) if reduction == "mean" else total

        if reduction == "none":
            return tensor
        if reduction == "mean":
            self._planned.note_mean()
        return recursively_apply(reduce_one, tensor, error_on_other_type=True)

    def pad_across_processes(
        self, tensor: Any, dim: int = 0, pad_index: float = 0, pad_first: bool = False
    ) -> Any:
        """Pad tensors along `dim` to the largest size that any replica has."""

        def pad_one(own: torch.Tensor) -> torch.Tensor:
            if own.is_nested or not -own.dim() <= dim < own.dim():
                return own
            shape = list(own.shape)
            shape[dim] = max(map(int, self._tensors(torch.tensor(shape[dim])))) - shape[dim]
            padding = own.new_full(shape, pad_index)
            return torch.cat([padding, own] if pad_first else [own, padding], dim) if shape[dim] else own

        return recursively_apply(pad_one, tensor, error_on_other_type=True)

    @property
    def is_alone(self) -> bool:
        """Whether no other process takes part in a collective now."""
        return not self.is_distributed and self._states[1].num_processes == 1

    def gather_object(self, objects: Any) -> Any:
        """Concatenate the lists of all replicas. The lists are sent as JSON, because pickle is unsafe.

        Raises:
            ConfigError: a list holds something that would need pickle.
        """
        if self.is_alone:
            return objects
        try:
            payload = serialize(list(objects))
        except TypeError as error:
            raise ConfigError(
                f"gather_object does not pickle between replicas: {error}. Gather tensors, numbers, strings "
                "and containers of them"
            ) from error
        return [item for part in self.exchange(payload) for item in deserialize(part)]

    def wait_for_everyone(self) -> None:
        """Wait for the other processes."""
        if self.is_distributed and not self._runtime.joined:
            self._manager.barrier()
        with nullcontext() if self._manager.quorum_id else self.in_group():
            self.exchange(b"")

    def _tensors(self, own: torch.Tensor) -> list[torch.Tensor]:
        if self.is_alone:
            return [own]
        return [numbers.decode(part, own.device) for part in self.exchange(numbers.encode(own))]

    def exchange(self, payload: bytes) -> list[bytes]:
        """All-gather a byte string.

        The result has one entry from each process that is present.
        """
        if self.is_alone:
            return [payload]
        if self.is_distributed and self._runtime.in_step and not self._runtime.closed:
            return self._exchange_in_step(payload)
        # An excluded replica has no peers until its next step.
        if not self.is_distributed or self._runtime.closed or any_in_group(self._runtime.is_left_out()):
            return gather_in_group(payload)
        parts = numbers.exchange(self._manager, payload)
        self.refresh()  # replicas may have been lost
        return parts

    def _exchange_in_step(self, payload: bytes) -> list[bytes]:
        """All-gather a byte string in the middle of a training step.

        If a replica dies meanwhile, the step is marked as failed and will be repeated. That is necessary
        because the loss may depend on the missing bytes.
        """
        manager = self._manager
        self._planned.refuse_in_part("a collective")
        self._planned.note_sum()
        size = len(self._runtime.step_members()) * manager.settings.group_world_size
        if size == 1:
            return [payload]
        parts = numbers.try_exchange(manager, payload)
        if parts is not None and len(parts) == size:
            return parts
        if not manager.errored():
            manager.report_error(FtkitError("a replica was lost before its values were gathered"))
        return [payload] * size  # the step will be repeated; the caller only needs the right shapes


def _holds_only_tensors(data: Any) -> bool:
    try:
        recursively_apply(lambda tensor: tensor, data, error_on_other_type=True)
    except TypeError:
        return False
    return True
