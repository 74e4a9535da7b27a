"""Test the sum of a small tensor in one round."""

from __future__ import annotations

import pytest
import torch

from ftkit.groups.direct import DirectWork
from ftkit.groups.gloo import ProcessGroupGloo
from tests.groups.ranks import in_a_group


@pytest.mark.parametrize("size", [2, 5])
def test_all_ranks_get_exactly_the_sum_in_rank_order(size: int) -> None:
    kinds = [(70, torch.float32), (70, torch.bfloat16), (3, torch.complex64)]
    given = [torch.randn(size, count, dtype=dtype) for count, dtype in kinds]

    def reduce(group: ProcessGroupGloo) -> bool:
        own = [of_all[group.rank].clone() for of_all in given]
        for work in [DirectWork(group, tensor) for tensor in own]:
            work.wait()
        return all(torch.equal(found, sum(of_all)) for found, of_all in zip(own, given, strict=True))

    assert in_a_group(size, reduce) == [True] * size
