"""A stored checkpoint directory of each format version still opens.

Run this file as a module to store a directory in a new format version. Never rewrite an existing one.
"""

from collections import OrderedDict
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from ftkit.checkpoint import share
from ftkit.checkpoint.manifest import FORMAT
from ftkit.checkpoint.store import CheckpointStore
from ftkit.cli.main import main
from tests.checkpoint.helpers import resume, save
from tests.transport.conftest import same

FOLDER = Path(__file__).parent / "checkpoint_formats"


def state(step):
    """Return a state with a frozen tied weight, a trained weight and plain values."""
    frozen = torch.arange(120.0).view(12, 10)
    trained = (torch.arange(200.0) + step).to(torch.bfloat16).view(10, 20).t()
    model = OrderedDict({"embedding.weight": frozen, "head.weight": frozen, "adapter.weight": trained})
    model._metadata = {"": {"version": 1}}
    optimizer = {"state": {0: {"step": torch.tensor(float(step))}}, "param_groups": [{"betas": (0.9, 1e-8)}]}
    return {"model": model, "optimizer": optimizer, "order": np.arange(5), "best": float("inf"), "name": "é"}


@pytest.mark.parametrize("version", range(1, FORMAT + 1))
def test_a_stored_checkpoint_is_read_verified_and_exported(version, tmp_path):
    directory = str(FOLDER / str(version))
    assert main(["checkpoint", "verify", directory]) == 0
    same(resume(CheckpointStore(directory), state(0)), (2, state(2)))
    assert main(["checkpoint", "export", directory, str(tmp_path / "model")]) == 0
    torch.testing.assert_close(load_file(tmp_path / "model"), dict(state(2)["model"]), rtol=0, atol=0)


if __name__ == "__main__":
    (FOLDER / str(FORMAT)).mkdir(parents=True)
    share.CHUNK_BYTES = 128
    store = CheckpointStore(FOLDER / str(FORMAT))
    for step in (1, 2):
        save(store, state(step), step, writers=2)
    store.prune(1)
