"""Present the replicas of the current quorum to Accelerate as its processes.

Accelerate believes that it runs in a single process, so its collectives return their input. `Processes`
implements these collectives across the replicas. It also keeps `process_index` and `num_processes` up to
date. Code that was written for DDP, such as the Trainer's token count or TRL's reward normalization, then
runs unchanged.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from accelerate.state import PartialState
from accelerate.utils import recursively_apply

from ftkit.errors import ConfigError, FtkitError
from ftkit.frameworks import numbers
from ftkit.frameworks.prepared import place_of
from ftkit.manager import Manager, driver_of


class Processes:
    """Implements Accelerate's process index, process count and collectives, with one process per replica.

    Args:
        manager: the manager of this replica.
        state: the `state` of the Accelerator.
        distributed: whether Accelerate initially sees all replicas (True) or only this one (False).
    """

    def __init__(self, manager: Manager, state: Any, *, distributed: bool) -> None:
        self._manager, self._driver = manager, driver_of(manager)
        self._states = (PartialState(), state)
        self.is_distributed = distributed
        self._driver.on_quorum(self.refresh)
        self.refresh()

    def distribute(self, distributed: bool) -> None:
        """Switch between acting together with the other replicas (True) and acting alone (False).

        When this replica acts alone, Accelerate sees one process, and collectives do not communicate.
        """
        self.is_distributed = distributed
        self.refresh()

    @contextmanager
    def single(self) -> Iterator[None]:
        """Let this replica act as the only process within the context."""
        before = self.is_distributed
        self.distribute(False)
        try:
            yield
        finally:
            self.distribute(before)

    def refresh(self, rank: int | None = None) -> None:
        """Update Accelerate's `process_index` and `num_processes`.

        Both can change when replicas fail or join. If `rank` is given, it is used as the `process_index`.
        """
        own, size = place_of(self._manager) if self.is_distributed else (0, 1)
        for state in self._states:
            state.process_index = state.local_process_index = own if rank is None else rank
            state.num_processes = size

    # -- collectives, with Accelerate's signatures ---------------------------------------------------------

    def gather(self, tensor: Any) -> Any:
        """Concatenate the tensors of all replicas along the first dimension."""
        if not self.is_distributed:
            return tensor
        return recursively_apply(
            lambda own: torch.cat(self._tensors(own if own.dim() else own[None])),
            tensor,
            error_on_other_type=True,
        )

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

    def gather_object(self, objects: Any) -> Any:
        """Concatenate the lists of all replicas. The lists are sent as JSON, because pickle is unsafe.

        Raises:
            ConfigError: a list holds something that JSON cannot represent.
        """
        if not self.is_distributed:
            return objects
        try:
            payload = json.dumps(list(objects)).encode()
        except TypeError as error:
            raise ConfigError(
                f"gather_object sends JSON between replicas, and does not pickle: {error}. Gather tensors, "
                "or lists and dicts of numbers and strings"
            ) from error
        return [item for part in self.exchange(payload) for item in json.loads(part)]

    def wait_for_everyone(self) -> None:
        """Wait for the other replicas. Return at once if this replica has not joined the job yet."""
        if self._manager.quorum_id:
            self.exchange(b"")

    def _tensors(self, own: torch.Tensor) -> list[torch.Tensor]:
        if not self.is_distributed:
            return [own]
        return [numbers.decode(part, own.device) for part in self.exchange(numbers.encode(own))]

    def exchange(self, payload: bytes) -> list[bytes]:
        """All-gather a byte string.

        The result has `num_processes` entries, one from each replica.
        """
        manager, driver = self._manager, self._driver
        if not self.is_distributed or driver.closed:
            return [payload]
        if driver.in_step:
            return self._exchange_in_step(payload)
        if driver.is_left_out():  # an excluded replica has no peers until its next step
            return [payload]
        parts = numbers.exchange(manager, payload)
        self.refresh()  # replicas may have been lost
        return parts

    def _exchange_in_step(self, payload: bytes) -> list[bytes]:
        """All-gather a byte string in the middle of a training step.

        If a replica dies meanwhile, the step is marked as failed and will be repeated. That is necessary
        because the loss may depend on the missing bytes.
        """
        manager, driver = self._manager, self._driver
        size = len(driver.step_members())
        if size == 1:
            return [payload]
        with driver.channel() as channel:
            parts = channel.all_gather(payload, binds=True)
        if parts is not None and len(parts) == size:
            return parts
        if not manager.errored():
            manager.report_error(FtkitError("a replica was lost before its values were gathered"))
        return [payload] * size  # the step will be repeated; the caller only needs the right shapes
