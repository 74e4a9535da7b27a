"""The workload of `bench goodput`, which is the language model of `examples/tiny_lm.py`.

The computation is real, but a sleep pads each step to a fixed period. Each replica therefore behaves as if it
had a device of its own. It does not become faster while another replica is dead, and it does not become
slower while another process imports torch.

This module imports almost nothing of ftkit, because those imports would slow down the restarts of torchft and
torchrun.
"""

from __future__ import annotations

import importlib
import itertools
import os
import sys
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.distributed.tensor import zeros as sharded_zeros

from scripts.bench.comparison.storage import HASH, mount
from scripts.bench.workloads.base import Workload

TEXT_BYTES = 500_000
COMPUTE_FRACTION = 0.7
"""The fraction of a step's fixed duration that the forward and backward passes fill, padded by a sleep.

The rest is available for averaging the gradients, the commit and the update. If these need more time, the
step takes longer.
"""
SHARDED_FRACTION = 0.85
"""The same fraction for a sharded group, whose steps always take as much longer as the rest needs."""


def _local(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def end_of_backward(started: float, previous_end: float, period_s: float) -> float:
    """Return the time until which a step's backward pass is padded, given when its forward pass began."""
    return max(started + COMPUTE_FRACTION * period_s, previous_end + period_s)


def order(size: int, position: int) -> Iterator[int]:
    """Yield the samples of all epochs from `position` on. The number of ranks does not matter."""
    for epoch in itertools.count(position // size):
        shuffled = torch.randperm(size, generator=torch.Generator().manual_seed(epoch))
        yield from shuffled[max(0, position - epoch * size) :].tolist()


class Padded(Workload):
    """The language model with AdamW and its text. With the flag `spares`, the ranks form one FSDP2 group."""

    def __init__(self, flags: Any) -> None:
        self.flags = flags
        sys.path.append(flags.scripts)
        tiny_lm = importlib.import_module("tiny_lm")
        self.model = tiny_lm.LanguageModel(**flags.model)
        if hasattr(flags, "spares"):
            self._shard()
        self.dataset = tiny_lm.Windows(tiny_lm.read_text(TEXT_BYTES), flags.model["context"])
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3, fused=True)
        if flags.state_mib:
            self._add_weights(flags.state_mib << 20)
        self._end = 0.0
        self.model.bytes.register_forward_hook(self._pad)

    def _shard(self) -> None:
        """Join the other ranks, shard the model, and mount the storage."""
        dist.init_process_group("gloo")
        self.flags.number = dist.get_rank()  # A host's rank changes when a spare replaces a host.
        self.flags.journal.with_name(f"rank-{dist.get_rank()}").write_text(str(os.getpid()))
        mount(self.flags.journal.parent, self.flags.storage_mib_s)
        fully_shard(self.model)
        self.mesh = self.model.places.device_mesh

    def _add_weights(self, state_bytes: int) -> None:
        """Add weights that cost little computation, although each of their elements changes in every step.

        With AMSGrad's three moments, the weights are a quarter of the state, as with Adam and an EMA. In a
        sharded group they are never gathered, like the experts of a mixture.
        """
        zeros: Any = torch.zeros
        if self.mesh is not None:
            zeros = partial(sharded_zeros, device_mesh=self.mesh, placements=[Shard(0)])
        extra = self.model.extra = nn.ParameterList(zeros(state_bytes // 16 // 32) for _ in range(32))
        self.optimizer.add_param_group({"params": [*extra], "amsgrad": True})

        def add_to_loss(_module: nn.Module, _inputs: object, loss: torch.Tensor) -> torch.Tensor:
            total = torch.stack([_local(weight).sum() for weight in extra]).sum()
            return loss + (total - total.detach())

        self.model.register_forward_hook(add_to_loss)

    def _pad(self, _module: nn.Module, _inputs: object, embedded: torch.Tensor) -> None:
        """Pad the backward pass with a sleep at the embedding, whose gradient is computed last."""
        end = self._end = end_of_backward(time.monotonic(), self._end, self.flags.period_ms / 1e3)
        if self.mesh is not None:  # The next step does not make up for a stall, which is part of the result.
            end = time.monotonic() + SHARDED_FRACTION * self.flags.period_ms / 1e3
        embedded.register_hook(lambda _: time.sleep(max(0.0, end - time.monotonic())))  # type: ignore[no-untyped-call]

    def _hash(self, batch: torch.Tensor) -> str:
        """Return a hash of the samples, and of this rank's weights and optimizer state."""
        weights = list(self.model.parameters())
        moments = (
            one for weight in weights for _, one in sorted(self.optimizer.state.get(weight, {}).items())
        )
        tensors = (batch, *weights, *moments)
        return xxhash.xxh3_64_hexdigest(
            b"".join(xxhash.xxh3_64_digest(_local(t.detach()).numpy().data) for t in tensors)
        )

    def batch(self, position: int, rank: int, ranks: int) -> torch.Tensor:
        """Return a rank's share of the step that begins with the job's sample number `position`."""
        indices = itertools.islice(
            order(len(self.dataset), position), rank, ranks * self.flags.batch_size, ranks
        )
        return torch.stack([self.dataset[index] for index in indices])

    def loss(self, model: nn.Module, batch: torch.Tensor) -> Any:
        """Run the forward pass, and keep what the journal needs."""
        digest = self._hash(batch) if self.flags.journal.with_name(HASH).exists() else ""
        loss = model(batch)
        self._record = {"digest": digest, "loss": float(loss.detach())}
        return loss

    def after_commit(self) -> dict[str, Any]:
        """Report the loss, and the hash if the benchmark checks it."""
        return self._record
