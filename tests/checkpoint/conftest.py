import pytest

from ftkit.checkpoint import share, storage
from ftkit.checkpoint.store import CheckpointStore


@pytest.fixture
def store(tmp_path, monkeypatch):
    """A store in a temporary folder, with small chunks so that small tensors are divided too."""
    monkeypatch.setattr(share, "CHUNK_BYTES", 1024)
    monkeypatch.setattr(storage, "FIRST_WAIT_S", 0.0)
    return CheckpointStore(tmp_path)
