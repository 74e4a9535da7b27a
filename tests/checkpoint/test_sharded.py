"""A sharded state is read with any number of ranks, and is exported as whole tensors.

Reading and writing need no collective, so one process plays each rank in turn.
"""

from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import checkpoint_name
from ftkit.cli.main import main
from tests.checkpoint.helpers import weights
from tests.transport.conftest import same

ROWS, COLUMNS, BOTH, HYBRID = [Shard(0)], [Shard(-1)], [Shard(0), Shard(-1)], [Replicate(), Shard(0)]


def whole(seed):
    return weights(seed) | {"one row": torch.full((1, 5), float(seed))}


@contextmanager
def as_rank(rank, mesh_shape, placements):
    """Yield a function that returns this rank's shards of the state with a given seed."""
    ranks = torch.Size(mesh_shape).numel()
    dist.init_process_group("fake", rank=rank, world_size=ranks, store=FakeStore())
    try:
        mesh = init_device_mesh("cpu", mesh_shape)

        def state(seed):
            model = whole(seed)
            if placements:
                model = {
                    k: distribute_tensor(t, mesh, placements, src_data_rank=None) for k, t in model.items()
                }
            return {"model": model | {"tied": model["embedding"]}, "step": torch.tensor(seed), "rank": rank}

        yield state
    finally:
        dist.destroy_process_group()


def save_sharded(store, mesh_shape, placements):
    name, ranks = checkpoint_name(1, "a"), torch.Size(mesh_shape).numel()
    for rank in range(ranks):
        with as_rank(rank, mesh_shape, placements) as state:
            for writer in range(2):
                store.write(name, Share(state(1), writer=writer, writers=2, rank=rank, ranks=ranks))
    return store.commit(name, store.receipts(name))


def local(model):
    return {key: value.to_local() if isinstance(value, DTensor) else value for key, value in model.items()}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (((2,), ROWS), ((2,), ROWS)),
        (((2,), ROWS), ((3,), ROWS)),
        (((2,), ROWS), ((2,), COLUMNS)),
        (((3,), COLUMNS), ((1,), None)),
        (((1,), None), ((2, 2), BOTH)),
        (((2, 2), HYBRID), ((3,), ROWS)),
    ],
)
def test_each_rank_reads_its_own_shards_in_place(store, before, after):
    checkpoint, ranks = save_sharded(store, *before), torch.Size(after[0]).numel()
    for rank in range(ranks):
        with as_rank(rank, *after) as state:
            live = state(2)
            found = store.read(checkpoint, live, rank=rank, ranks=ranks)
            assert all(found["model"][key] is value for key, value in live["model"].items())
            same(local(live["model"]), local(state(1)["model"]))
            assert (found["step"], found["rank"]) == (1, rank if ranks == checkpoint.ranks else 0)


@pytest.mark.parametrize("layout", [((3,), ROWS), ((2, 2), BOTH), ((2, 2), HYBRID)])
def test_an_export_has_the_whole_tensors(store, tmp_path, layout):
    save_sharded(store, *layout)
    assert main(["checkpoint", "export", str(tmp_path), str(tmp_path / "model.safetensors")]) == 0
    expected = whole(1) | {"tied": whole(1)["embedding"]}
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), expected, rtol=0, atol=0)


def test_an_export_joins_the_stages_of_a_pipeline(store, tmp_path):
    name, expected = checkpoint_name(1, "a"), weights(1)
    for rank, (key, tensor) in enumerate(expected.items()):
        store.write(name, Share({"model": {key: tensor}}, rank=rank, ranks=3))
    store.commit(name, store.receipts(name))
    assert main(["checkpoint", "export", str(tmp_path), str(tmp_path / "model.safetensors")]) == 0
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), expected, rtol=0, atol=0)
