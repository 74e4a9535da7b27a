"""`bench gpu` reports a missing GPU, and runs the same benchmark on CPUs as on GPUs."""

from __future__ import annotations

import json

import pytest
import torch

from scripts.bench.cli import main
from scripts.bench.host_syncs import counting_host_syncs
from tests.emulator.control import emulated, host_syncs
from tests.timing import limit

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_a_missing_gpu_is_reported_with_exit_code_0(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["gpu"]) == 0
    assert "torch sees no GPU" in capsys.readouterr().out
    assert main(["gpu", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["gpus"], result["rows"]) == (0, [])


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
@pytest.mark.parametrize(
    ("model", "name", "ranks"),
    [
        ("ddp", "DDP, 2 x 1", 1),
        pytest.param("hsdp", "HSDP, 2 x 2", 2, marks=pytest.mark.long),
        pytest.param("copies", "COPIES, 2 x 2", 2, marks=pytest.mark.long),
    ],
)
@pytest.mark.timeout(300)
@pytest.mark.slow
def test_whole_and_sharded_replicas_train_die_and_heal(
    device: str, model: str, name: str, ranks: int, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command is the same on a host with GPUs, so the CPU run covers the same benchmark code."""
    words = ["--device", device, "--model", model, "--state-mib", "4", "--steps", "5", "--faults", "none"]
    code = main(["gpu", *words, "--json"])
    result = json.loads(capsys.readouterr().out)
    assert code == 0, [row.get("error") for row in result["rows"]]
    (row,) = result["rows"]
    assert row["model"] == name
    assert row["healed_mib"] >= 4 / ranks, "each rank receives its shard"
    assert min(row["torch_ms"], row["step_ms"], row["pause_ms"], row["heal_gb_s"]) > 0
    assert min(row["torch_peak_mib"], row["peak_mib"]) >= 4 / ranks
    assert ("outside_mib" in row) == (device == "cuda")
    # The vote waits for the check of the gradients, unless that result has already arrived.
    assert row.get("host_syncs") in ((0, 1) if device == "cuda" else (None,))


def test_an_unknown_fault_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["gpu", "--faults", "init,flood"]) == 2
    assert "a list of planned, first-bucket" in capsys.readouterr().err


@pytest.mark.parametrize(
    "device", [pytest.param("cpu", marks=pytest.mark.extended), pytest.param("cuda", marks=pytest.mark.gpu)]
)
@pytest.mark.timeout(600)
@pytest.mark.slow
@pytest.mark.timing
def test_no_fault_makes_the_other_replica_wait_for_the_timeout(
    device: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The timeout is 15 s. NCCL reports none of these deaths, and some of them block a launch."""
    words = ["--device", device, "--model", "ddp", "--state-mib", "4", "--steps", "2"]
    code = main(["gpu", *words, "--json"])
    result = json.loads(capsys.readouterr().out)
    assert code == 0, [row.get("error") for row in result["rows"] + result["faults"]]
    pauses_ms = {row["fault"]: row["pause_ms"] for row in result["faults"]}
    assert pauses_ms.pop("freeze") < 1e3 * limit(7.0), "a freeze is noticed within the lease of 5 s"
    assert len(pauses_ms) == (8 if device == "cuda" else 7)
    assert max(pauses_ms.values()) < 1e3 * limit(2.0), pauses_ms


@pytest.mark.gpu
@emulated
@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_freeze_in_a_container_ends_no_neighbor_and_leaks_no_memory(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NCCL_CUMEM_HOST_ENABLE", "0")
    words = ["--model", "ddp", "--state-mib", "4", "--steps", "2", "--faults", "freeze", "--json"]
    code = main(["gpu", *words])
    result = json.loads(capsys.readouterr().out)
    assert code == 0, result
    assert 0 < result["faults"][0]["outside_mib"] <= result["rows"][0]["outside_mib"]


@pytest.mark.gpu
@emulated
def test_the_benchmark_counts_host_synchronizations_as_the_emulator_does() -> None:
    """The benchmark watches torch's operators, whereas the emulator counts the waits below them."""
    x = torch.ones(4, device="cuda", requires_grad=True)
    x.register_hook(lambda gradient: gradient * float(gradient.sum()))  # This runs on autograd's thread.
    pinned, before = torch.empty(4, pin_memory=True), host_syncs()
    with counting_host_syncs() as found:
        x.square().sum().backward()
        pinned.copy_(x.detach(), non_blocking=True)
        x.detach().cpu()
        torch.cuda.current_stream().record_event().synchronize()
        torch.cuda.synchronize()
    assert len(found) == host_syncs() - before == 4, found
