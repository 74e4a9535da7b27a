"""Test quantized sums: their error, their size, and that all ranks get identical results."""

from __future__ import annotations

from datetime import timedelta

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ftkit.errors import ConfigError, GroupError
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.quantized import INT4, INT8, Codec, QuantizedWork, codec_of
from tests.groups.ranks import in_a_group

codecs = pytest.mark.parametrize("codec", [INT8, INT4], ids=lambda c: c.name)


def coded(codec: Codec, values: torch.Tensor) -> torch.Tensor:
    data = torch.empty(codec.num_bytes(values.numel()), dtype=torch.uint8)
    codec.encode(values, data)
    found = torch.empty_like(values)
    codec.decode(data, found)
    return found


@codecs
@given(seed=st.integers(0, 10**6), blocks=st.integers(1, 5), exponent=st.integers(-35, 37))
@pytest.mark.slow
def test_the_error_is_at_most_half_a_step(codec: Codec, seed: int, blocks: int, exponent: int) -> None:
    """The step is each block's own scale, whatever the magnitude. Zeros stay zeros."""
    generator = torch.Generator().manual_seed(seed)
    values = torch.randn(blocks * codec.block, generator=generator) * 10.0**exponent
    values[torch.rand(values.shape, generator=generator) < 0.3] = 0.0
    found = coded(codec, values)
    assert torch.equal(found[values == 0.0], values[values == 0.0])
    for before, after in zip(values.split(codec.block), found.split(codec.block), strict=True):
        step = max(before.abs().max().item() / codec.most, 1e-30 * codec.most)
        assert (before - after).abs().max().item() <= 0.5001 * step


@codecs
@pytest.mark.slow
def test_large_tensors_are_coded_in_slices(codec: Codec) -> None:
    values = torch.randn(codec.block * 3000)
    parts = [coded(codec, part) for part in values.split(codec.block)]
    assert torch.equal(coded(codec, values), torch.cat(parts))


@codecs
@pytest.mark.parametrize("size", [2, 3, 5])
def test_all_ranks_read_the_same_bits(codec: Codec, size: int) -> None:
    """The result is close to the true sum of what was sent, and each rank knows its own contribution."""
    count = 10_007
    given = [torch.randn(count, generator=torch.Generator().manual_seed(r)) for r in range(size)]

    def reduce(group: ProcessGroupGloo) -> tuple[torch.Tensor, torch.Tensor, int]:
        tensor, sent = given[group.rank].clone(), torch.empty(count)
        work = QuantizedWork(group, tensor, codec, sent)
        assert work.wait(timedelta(seconds=10))
        assert work.is_completed()
        return tensor, sent, work.num_bytes

    sums, sent, num_bytes = zip(*in_a_group(size, reduce), strict=True)
    assert all(torch.equal(sums[0], s) for s in sums)
    torch.testing.assert_close(torch.stack(sent).sum(0), sums[0], rtol=0, atol=1e-5)
    steps = [t.abs().max() / codec.most for t in (*given, sums[0])]
    for mine, original in zip(sent, given, strict=True):
        assert not torch.equal(mine, original)
        assert (mine - original).abs().max() <= 0.51 * (max(steps[:-1]) + steps[-1])
    per_value = {"int8": 1.02, "int4": 0.57}[codec.name]
    assert num_bytes[0] <= 2 * (size - 1) / size * per_value * (count + size * codec.block)


def test_several_pending_sums_complete_in_order() -> None:
    def reduce(group: ProcessGroupGloo) -> list[float]:
        tensors = [torch.full((300,), float(i)) for i in range(4)]
        works = [QuantizedWork(group, t, INT8) for t in tensors]
        for work in works:
            work.wait()
        return [t[0].item() for t in tensors]

    for found in in_a_group(2, reduce):
        assert found == pytest.approx([0, 2, 4, 6])


def test_a_missing_rank_causes_an_error() -> None:
    def reduce(group: ProcessGroupGloo) -> bool:
        if group.rank == 0:
            return True
        return QuantizedWork(group, torch.ones(300), INT8).wait()

    gone, waiting = in_a_group(2, reduce)
    assert gone is True
    assert isinstance(waiting, GroupError)


def test_should_quantize_selects_a_codec_by_name() -> None:
    assert [codec_of(q) for q in (False, True, "int8", "int4")] == [None, INT8, INT8, INT4]
    with pytest.raises(ConfigError, match="'fp8'"):
        codec_of("fp8")  # type: ignore[arg-type]
