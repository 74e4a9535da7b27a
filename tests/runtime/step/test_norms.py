"""A rank measures its own gradients without much extra memory."""

import pytest
import torch
from torch.profiler import profile

from ftkit.runtime.step.norms import Norms


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "value"), [(torch.float32, 1e30), (torch.bfloat16, 2.0)])
def test_a_large_bucket_is_converted_in_slices(dtype, value):
    """A copy of a large embedding in float64 would end a job that otherwise fits."""
    bucket, norms = torch.full([2100**2], value, dtype=dtype), Norms()
    norms.note_unknown_scaler()
    norms.begin(is_exact=True)
    with profile(profile_memory=True) as recorded:
        norms.add(bucket)
    assert 0 < max(event.self_cpu_memory_usage for event in recorded.events()) <= 8 << 20
    assert norms.read() == [pytest.approx(2100 * value)]
