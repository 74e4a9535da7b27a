"""`ftkit bench gpu` says when there is no GPU, and does on CPUs all that it does on GPUs."""

from __future__ import annotations

import json

import pytest
import torch

from ftkit.cli.main import main

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_without_a_gpu_it_says_so_and_ends_well(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "gpu"]) == 0
    assert "torch sees no GPU" in capsys.readouterr().out
    assert main(["bench", "gpu", "--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    assert (told["gpus"], told["rows"]) == (0, [])


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
@pytest.mark.parametrize(
    ("model", "name", "ranks"),
    [("ddp", "DDP, 2 x 1", 1), pytest.param("hsdp", "HSDP, 2 x 2", 2, marks=pytest.mark.long)],
)
@pytest.mark.timeout(300)
@pytest.mark.slow
def test_whole_and_sharded_replicas_train_die_and_heal(
    device: str, model: str, name: str, ranks: int, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command is the same on a machine with GPUs, so what runs here is what runs there."""
    words = ["--device", device, "--model", model, "--state-mib", "4", "--steps", "5"]
    code = main(["bench", "gpu", *words, "--json"])
    told = json.loads(capsys.readouterr().out)
    assert code == 0, [row.get("error") for row in told["rows"]]
    (row,) = told["rows"]
    assert row["model"] == name
    assert row["healed_mib"] >= 4 / ranks, "each rank has its part"
    assert min(row["torch_ms"], row["step_ms"], row["pause_ms"], row["heal_gb_s"]) > 0
