"""The transport uses torch's private interfaces only in one file (H7).

The tests of sparse, quantized and sharded tensors run the functions for tensors. This file covers the
functions for process groups, which otherwise run only with NCCL.
"""

import ast
import itertools
import math
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, zeros
from torch.testing._internal.distributed.fake_pg import FakeStore

from transport import torch_inside


def private_uses(path: Path) -> set[str]:
    """Return the private names that a module imports from torch, or reads from objects other than `self`."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("torch"):
            found |= {*node.module.split("."), *(alias.name for alias in node.names)}
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) not in ("self", "super()"):
            found.add(node.attr)
    return {name for name in found if name[0] == "_" and (name[1] != "_" or name.startswith("__tensor"))}


def test_only_one_file_uses_private_interfaces():
    own = Path(torch_inside.__file__)
    assert {"_utils", "_StridedShard", "_get_backend", "__tensor_flatten__"} <= private_uses(own)
    others = {
        path.name: uses for path in own.parent.rglob("*.py") if path != own and (uses := private_uses(path))
    }
    # `_metadata` is part of the format of a state dict. Nothing breaks if torch stops setting it.
    assert others == {"tree.py": {"_metadata"}}


def test_a_process_group_reveals_its_backends_and_they_can_batch():
    dist.init_process_group("cpu:gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        assert torch_inside.device_types(dist.group.WORLD) == {"cpu"}
        backend = torch_inside.backend_of(dist.group.WORLD, torch.device("cpu"))
        assert backend.name() == "gloo"
        # gloo cannot batch, but the methods belong to the base class that it shares with NCCL.
        assert callable(backend._start_coalescing)
        assert callable(backend._end_coalescing)
    finally:
        dist.destroy_process_group()


def test_cached_offsets_equal_torchs_on_every_rank_of_every_mesh():
    """One process may take several places, for example if its script forms a new process group."""
    for size, rank in ((2, 0), (2, 1), (4, 1), (4, 3)):
        dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=size)
        try:
            mesh = init_device_mesh("cpu", (size,))
            for rows, dim in itertools.product((8, 9), (0, 1)):
                value = zeros(rows, 12, device_mesh=mesh, placements=[Shard(dim)])
                start = rank * math.ceil(value.shape[dim] / size)
                assert torch_inside.shard_offset(value) == ((start, 0), (0, start))[dim]
                assert torch_inside.without_sharding(value).data_ptr() == value.to_local().data_ptr()
        finally:
            dist.destroy_process_group()
