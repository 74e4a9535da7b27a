"""WebDataset's `split_by_node` is refused if the replicas hold copies of the same archives."""

from contextlib import nullcontext

import pytest
from torch.utils.data import DataLoader

from ftkit.data.batches import Batches
from ftkit.errors import ConfigError
from tests.algorithms.conftest import replicas

__all__ = ["replicas"]


@pytest.mark.slow
@pytest.mark.parametrize("are_copies", [True, False])
def test_archives_are_compared_by_their_samples_and_not_by_their_paths(replicas, tmp_path, are_copies):
    wds = pytest.importorskip("webdataset")

    def run(manager, rank):
        path = str(tmp_path / f"node-{rank}.tar")
        with wds.TarWriter(path, mtime=1 + rank) as archive:
            archive.write({"__key__": "first", "cls": 0 if are_copies else rank})
        stream = wds.WebDataset([path], nodesplitter=wds.split_by_node, shardshuffle=False).shuffle(4)
        Batches(manager, DataLoader(stream), lambda _: None, name="data")
        manager.start_step()
        manager.should_commit()

    with pytest.raises(ConfigError, match="split_by_node") if are_copies else nullcontext():
        replicas(2, run)
