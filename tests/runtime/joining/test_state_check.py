"""The hash that spares a heal its comparison does not depend on where an optimizer keeps its state."""

import torch

from ftkit.runtime.joining.state_check import StateCheck
from transport.threadpool import ThreadPool


class OnDevice(torch.Tensor):
    """Host memory that passes for a GPU's."""

    __torch_function__ = torch._C._disabled_torch_function_impl
    is_cpu = False


def test_paged_moments_hash_alike_on_the_host_and_on_the_device():
    weights, first, second = torch.randint(256, (3, 4096), dtype=torch.uint8)
    weights, moved = weights.as_subclass(OnDevice), first.as_subclass(OnDevice)
    pool = ThreadPool()
    paged, healed, swapped = (
        StateCheck(7, large, pool).finish()
        for large in ([weights, first, second], [weights, moved, second], [weights, second, first])
    )
    pool.close()
    assert 0 != paged == healed != swapped
