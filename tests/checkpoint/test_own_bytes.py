"""Each writer can store bytes of its own next to its share of the common state."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import CheckpointStore, checkpoint_name
from ftkit.errors import CheckpointDamaged

OWN = {"a": b"first", "b": b"the second"}


def test_own_bytes_are_read_copied_and_verified_without_changing_the_state(tmp_path: Path) -> None:
    store, copy = CheckpointStore(tmp_path / "store"), CheckpointStore(tmp_path / "copy")
    name, state = checkpoint_name(1, "0"), {"weight": torch.ones(3)}
    shares = [Share(state, writer=writer, writers=2, own=own) for writer, own in enumerate(OWN.items())]
    checkpoint = store.commit(name, [store.write(name, share) for share in shares])
    torch.testing.assert_close(store.read(checkpoint, {"weight": torch.zeros(3)}), state)
    store.copy(checkpoint, copy)
    assert copy.reader(copy.checkpoints()[0]).own(0) == OWN

    [shard] = (tmp_path / "store" / name).glob("*writer1*.safetensors")
    shard.write_bytes(shard.read_bytes().replace(b"second", b"second".upper()))
    with pytest.raises(CheckpointDamaged, match="ftkit own/b"):
        store.reader(checkpoint).verify()
