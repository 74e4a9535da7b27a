"""The digest of the replicated state changes whenever a bit flips."""

from __future__ import annotations

import copy
import random

import pytest
import torch

from ftkit.runtime.state.digest import WRAP, checksum, checksums, digest, total

ODD = 20_001
"""The size of a tensor that is summed on its own, and whose bytes are not a multiple of eight."""


def build(dtype: torch.dtype = torch.float32) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    """Return a small model of one dtype that has made a step, and its optimizer."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(ODD, 1), torch.nn.BatchNorm1d(3), torch.nn.Linear(5, 3))
    model.to(dtype)
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.rand_like(parameter)
    optimizer.step()
    return model, optimizer


def tensors(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    moments = [value for state in optimizer.state.values() for value in state.values()]
    return [parameter.detach() for parameter in model.parameters()] + moments


def flip(tensor: torch.Tensor, bit: int) -> None:
    """Flip one bit of a tensor's memory."""
    tensor.view(-1).view(torch.uint8)[bit // 8] ^= 1 << bit % 8


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_of_a_thousand_flipped_bits_at_most_one_goes_unnoticed(dtype: torch.dtype) -> None:
    """Bits flip in weights and moments, and every tensor is hit equally often, whatever its size."""
    rng = random.Random(1)
    model, optimizer = build(dtype)
    found = tensors(model, optimizer)
    before = digest(model.parameters(), [optimizer])
    unnoticed = 0
    for _ in range(1000):
        tensor = rng.choice(found)
        bit = rng.randrange(tensor.nbytes * 8)
        flip(tensor, bit)
        unnoticed += digest(model.parameters(), [optimizer]) == before
        flip(tensor, bit)
    assert digest(model.parameters(), [optimizer]) == before
    assert unnoticed <= 1


def test_state_that_may_differ_between_replicas_is_not_hashed() -> None:
    """This covers BatchNorm statistics, memory layout, and optimizer state that is not created yet."""
    model, optimizer = build()
    before = digest(model.parameters(), [optimizer])
    model[1].running_mean += 1  # type: ignore[index, operator]
    other = copy.deepcopy(model)
    other[2].weight.data = other[2].weight.data.t().contiguous().t()  # type: ignore[index]
    assert digest(model.parameters(), [optimizer]) == before
    assert digest(other.parameters(), []) == digest(model.parameters(), [])

    fresh = torch.optim.AdamW(model.parameters())
    empty = digest(model.parameters(), [fresh])
    for parameter in model.parameters():
        fresh.state[parameter] = {"step": torch.zeros(()), "exp_avg": torch.zeros_like(parameter)}
    assert digest(model.parameters(), [fresh]) == empty


def test_a_view_at_an_unaligned_offset_can_be_summed() -> None:
    """Parameters may be views into one flat buffer."""
    memory = torch.rand(ODD + 1)
    assert digest([memory[1:]], []) == digest([memory[1:].clone()], [])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_the_total_of_a_tensor_does_not_depend_on_how_it_is_sharded(dtype: torch.dtype) -> None:
    """Groups with different numbers of ranks compare their states with this total."""
    whole = torch.randn(1001, 3).to(dtype)
    expected = total([whole], [], lambda *_: True)
    for ranks in (2, 3, 5):
        for dim in range(2):
            parts = [total([part], [], lambda *_: True) for part in whole.chunk(ranks, dim)]
            assert sum(parts) % WRAP == expected
    for bit in range(8 * dtype.itemsize):
        flip(whole, 64 * dtype.itemsize + bit)
        assert total([whole], [], lambda *_: True) != expected
        flip(whole, 64 * dtype.itemsize + bit)
    assert total([whole], [], lambda *_: False) == 0, "another rank speaks for it"


def test_opposite_bit_flips_in_a_weight_and_a_moment_do_not_cancel_out() -> None:
    """An error of one bit in a moment can change the weight by one bit as well."""
    model, optimizer = build()
    before = digest(model.parameters(), [optimizer])
    weight = model[2].weight.detach()
    weight.view(torch.int32)[0, 0] += 1
    optimizer.state[model[2].weight]["exp_avg_sq"].view(torch.int32)[0, 0] -= 1
    assert digest(model.parameters(), [optimizer]) != before


def test_checksums_of_many_tensors_equal_the_checksum_of_each() -> None:
    """The sums are read together, and each must return to its own tensor."""
    tensors = [torch.arange(3), torch.empty(0), torch.eye(2).to_sparse(), torch.zeros(2), torch.rand(7)]
    assert checksums(tensors) == [checksum([tensor]) for tensor in tensors]


@pytest.mark.gpu
def test_the_digest_does_not_depend_on_the_devices_of_the_state() -> None:
    """Paged moments count as CPU tensors on a source, and are on the GPU after a heal."""
    model, optimizer = build()
    expected = digest(model.parameters(), [optimizer])
    for state in optimizer.state.values():
        state["exp_avg"] = state["exp_avg"].cuda()
    assert digest(model.parameters(), [optimizer]) == expected
