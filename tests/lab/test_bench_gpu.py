"""`ftkit bench gpu` reports a missing GPU, and runs the same benchmark on CPUs as on GPUs."""

from __future__ import annotations

import json

import pytest
import torch

from ftkit.cli.main import main

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_a_missing_gpu_is_reported_with_exit_code_0(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "gpu"]) == 0
    assert "torch sees no GPU" in capsys.readouterr().out
    assert main(["bench", "gpu", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["gpus"], result["rows"]) == (0, [])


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
    """The command is the same on a host with GPUs, so the CPU run covers the same benchmark code."""
    words = ["--device", device, "--model", model, "--state-mib", "4", "--steps", "5"]
    code = main(["bench", "gpu", *words, "--json"])
    result = json.loads(capsys.readouterr().out)
    assert code == 0, [row.get("error") for row in result["rows"]]
    (row,) = result["rows"]
    assert row["model"] == name
    assert row["healed_mib"] >= 4 / ranks, "each rank receives its shard"
    assert min(row["torch_ms"], row["step_ms"], row["pause_ms"], row["heal_gb_s"]) > 0
