"""Run the script's all-reduces that are not part of a step's queue: between two steps, or with MAX or MIN.

A script that averages its loss after `optimizer.step()` is still in the same iteration of its loop. That
all-reduce must not begin the next step, because a replica would then join with the counters of an iteration
that its own loop has already left. It covers the replicas of the last step instead.
"""

from __future__ import annotations

from collections.abc import Callable
from zlib import crc32

import torch

from ftkit.errors import GroupError
from ftkit.groups.ballots import BallotBox
from ftkit.groups.quantized import Codec
from ftkit.runtime.step.collectives import Collective, Collectives
from ftkit.runtime.step.training_step import TrainingStep

Combine = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


def sum_between_steps(
    step: TrainingStep, tensor: torch.Tensor, codec: Codec | None, *, average: bool
) -> Collective:
    """Sum or average a tensor in place over the replicas of the last step."""
    connections = step.quorums.connections

    def add_up(votes: BallotBox, own: torch.Tensor) -> torch.Tensor:
        _compare(votes, own, codec, average)
        total = own * (1 / step.num_copies()) if average else own.clone()
        if not connections.represents:
            total.zero_()
        if votes.size > 1:
            with connections.script_waits():
                connections.reduce(total, codec).wait()
                if total.is_cuda:  # The result must not reach the script if a peer has died meanwhile.
                    connections.data.wait_for_device()
            votes.highest([0])
        return total

    return _finished(step, tensor, add_up)


def combine(step: TrainingStep, tensor: torch.Tensor, operation: Combine) -> Collective:
    """Reduce a small tensor in place with an operation such as `torch.maximum`, in or between steps."""

    def gather(votes: BallotBox, own: torch.Tensor) -> torch.Tensor:
        _compare(votes, own)
        total = own.to("cpu", copy=True).view(-1)
        if own.numel():
            for part in votes.all_gather(total.view(torch.uint8).numpy().tobytes()):
                total = operation(total, torch.frombuffer(bytearray(part), dtype=own.dtype))
        return total.view(own.shape)

    return _finished(step, tensor, gather)


def _compare(votes: BallotBox, own: torch.Tensor, *options: object) -> None:
    """Wait for the peers. Raise GroupError unless they reduce the same kind of tensor, as backends need."""
    kind = crc32(repr((own.numel(), own.dtype, options)).encode())
    if votes.highest([kind, -kind]) != [kind, -kind]:
        raise GroupError("the replicas have passed different tensors to an all-reduce")


def _finished(
    step: TrainingStep, tensor: torch.Tensor, reduce: Callable[[BallotBox, torch.Tensor], torch.Tensor]
) -> Collective:
    """Run `reduce`, and return a handle that has already finished. A failure leaves the tensor unchanged."""
    call = Collective(Collectives(lambda _: None, step.fail), tensor, average=False)
    total = step.ask(lambda votes: reduce(votes, call.tensor), binds=True)
    if total is None:
        call.owner.fail()
    else:
        call.tensor.copy_(total)
        call.done = True
    with call.owner.lock:
        call.hand_out()
    return call
