"""Lightning's `broadcast` sends values within a sharded replica group without pickle."""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist

from ftkit.errors import ConfigError
from ftkit.lightning.ranks import tell_first

VALUES = [
    None,
    "logs/version_0",
    Path("logs"),
    {"best": [Path("a.ckpt"), (1, 2.5)], 3: {"x"}},
    b"\0" * 5000,
    np.arange(6.0).reshape(2, 3),
    torch.arange(4, dtype=torch.bfloat16),
]


def take_part(rank: int, store: Path) -> None:
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=2)
    with pytest.raises(ConfigError, match=r"argparse\.Namespace"):  # on both ranks, so that neither hangs
        tell_first(None if rank else {"options": argparse.Namespace()})
    for value in VALUES:
        assert repr(tell_first(object() if rank else value)) == repr(value)


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_group_receives_plain_values_unchanged_and_refuses_those_that_need_pickle(tmp_path):
    """Unpickling would run the code of whoever can write to the group's connections."""
    ranks = [subprocess.Popen([sys.executable, __file__, rank, tmp_path / "store"]) for rank in "01"]
    try:
        assert [process.wait(100) for process in ranks] == [0, 0]
    finally:
        for process in ranks:
            process.kill()


if __name__ == "__main__":
    take_part(int(sys.argv[1]), Path(sys.argv[2]))
