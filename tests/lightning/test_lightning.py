"""A Lightning script gives the same result when its replicas die and rejoin."""

from __future__ import annotations

import csv
import signal
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.runtime.cluster import Cluster

SCRIPT = Path(__file__).with_name("lightning_script.py")
PATIENCE_S = 180.0


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_killed_replicas_end_with_the_result_of_one_process(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    """One replica dies inside a step, and the other during validation. Neither may continue alone."""
    job = cluster(etcd_url, min_replicas=2)
    job.trainer = SCRIPT
    first = job.start("trainer-0", "--folder", tmp_path / "logs", "--die-at", "validate10")
    second = job.start("trainer-1", "--folder", tmp_path / "logs", "--die-at", "train3")
    alone = job.start("alone", "--folder", tmp_path / "alone", "--plain")
    job.wait(lambda: not second.alive, "the second replica to die", [first], PATIENCE_S)
    second = job.start("trainer-1", "--folder", tmp_path / "logs")
    job.wait(lambda: not first.alive, "the first replica to die", [second], PATIENCE_S)
    first = job.start("trainer-0", "--folder", tmp_path / "logs")
    mine, other, plain = job.wait_end([first, second, alone], PATIENCE_S)

    assert mine["weights"] == other["weights"]
    assert mine["weights"] == pytest.approx(plain["weights"], abs=1e-4)
    assert mine["step"] == mine["committed"] == plain["step"] > 10
    for what in ("step", "committed", "epoch", "rate", "waited", "seen", "best", "score", "error", "last"):
        assert mine[what] == other[what], what
    for what in ("epoch", "rate", "waited"):
        assert mine[what] == plain[what], what
    for what in ("score", "error", "last"):
        assert mine[what] == pytest.approx(plain[what], rel=1e-3), what
    assert Path(mine["best"]).exists()
    assert (mine["writes"], other["writes"]) == (True, False)
    logged, expected = losses(tmp_path / "logs"), losses(tmp_path / "alone")
    assert set(logged) >= set(range(10, mine["step"]))  # a killed writer loses unflushed rows
    assert logged == pytest.approx({step: expected[step] for step in logged}, rel=1e-3)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("changed_command")
def test_a_restarted_replica_starts_in_the_epoch_of_its_peers(
    cluster: Callable[..., Cluster], etcd_url: str
) -> None:
    """It receives the accumulation factor, the averaged weights and the state of the checkpoint hooks."""
    job = cluster(etcd_url, min_replicas=2)
    job.trainer = SCRIPT.with_name("lightning_epochs_script.py")
    first = job.start("trainer-0")
    second = job.start("trainer-1", "--die-at", 10)  # in the second epoch
    job.wait(lambda: not second.alive, "the second replica to die", [first], PATIENCE_S)
    second = job.start("trainer-1")
    mine, other = job.wait_end([first, second], PATIENCE_S)
    assert mine == other
    assert (mine["step"], mine["penalty"]) == (8 + 4 + 4 + 8, 1.0)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("number", [pytest.param("SIGSTOP", marks=pytest.mark.extended), "SIGKILL"])
@pytest.mark.usefixtures("changed_command")
def test_a_peer_takes_over_when_the_writer_fails_during_validation(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path, number: str
) -> None:
    """The other replica writes the checkpoint of that epoch, which is the best one.

    A suspended writer is healed at the point where Lightning is about to end an old epoch.
    """
    job = cluster(etcd_url, min_replicas=1)
    job.trainer = SCRIPT.with_name("lightning_epochs_script.py")
    words = ("--folder", tmp_path, "--epochs", 60)
    first = job.start("trainer-0", *words, "--evaluation-ends-by", number)
    second = job.start("trainer-1", *words)
    job.wait(lambda: len(second.rows()) > 6, "the survivor to continue alone", [second], PATIENCE_S)
    if number == "SIGKILL":
        (other,) = job.wait_end([second], PATIENCE_S)
    else:
        first.signal(signal.SIGCONT)
        mine, other = job.wait_end([first, second], PATIENCE_S)
        assert mine == other
        begun = [{row["epoch"]: row["step"] for row in one.rows()} for one in (first, second)]
        assert [found[59] for found in begun] == [begun[0][59]] * 2
    assert Path(other["best"]).name.startswith("epoch=2-")
    assert Path(other["best"]).exists()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("changed_command")
def test_a_peer_writes_the_checkpoint_whose_writer_dies_during_the_save(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    job = cluster(etcd_url, min_replicas=1, expected_replicas=2)
    job.trainer = SCRIPT.with_name("lightning_epochs_script.py")
    words = ("--folder", tmp_path / "saved", "--epochs", 4)
    first = job.start("trainer-0", *words, "--dies-in-save")
    (other,) = job.wait_end([job.start("trainer-1", *words)], PATIENCE_S)
    assert not first.alive
    assert [*(tmp_path / "saved").glob("*.ckpt")] == [Path(other["best"])]
    assert Path(other["best"]).name.startswith("epoch=2-")
    assert zipfile.is_zipfile(other["best"])


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("changed_command")
def test_a_replica_suspended_until_the_end_writes_no_checkpoint(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    """The peer has written the checkpoint of the last epoch and has exited."""
    job = cluster(etcd_url, min_replicas=1)
    job.trainer = SCRIPT.with_name("lightning_epochs_script.py")
    words = ("--folder", tmp_path / "saved", "--epochs", 3)
    first = job.start("trainer-0", *words, "--evaluation-ends-by", "SIGSTOP")
    job.wait_end([job.start("trainer-1", *words)], PATIENCE_S)
    written = [*(tmp_path / "saved").iterdir()]
    first.signal(signal.SIGCONT)
    job.wait_end([first], PATIENCE_S)
    assert [*(tmp_path / "saved").iterdir()] == written
    assert len(written) == 1


@pytest.mark.slow
@pytest.mark.timeout(400)  # nine processes load Lightning
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_sharded_groups_end_with_the_result_of_one_process(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path, device: str
) -> None:
    """The model is sharded over each of two groups of two processes. One group dies and rejoins.

    This test uses the `pytorch_lightning` package.
    """
    job = cluster(etcd_url, min_replicas=2)
    job.trainer = SCRIPT
    if device == "cuda":
        job.loaded = ()  # transformers imports torchao, after which a forked process cannot use CUDA.
    alone = job.start("alone", "--folder", tmp_path / "alone", "--plain")
    words = ("--folder", tmp_path / "logs", "--shard", "--accelerator", device)
    first = job.start_ranks("trainer-0", *words)
    second = job.start_ranks("trainer-1", *words, "--die-at", "train3")
    job.wait(lambda: not any(rank.alive for rank in second), "the second replica to die", first, PATIENCE_S)
    second = job.start_ranks("trainer-1", *words)
    plain, *found = job.wait_end([alone, *first, *second], PATIENCE_S)
    for one in found:
        assert one["seen"] == found[0]["seen"]
        assert one["weights"] == found[0]["weights"] == pytest.approx(plain["weights"], abs=1e-4)
        for what in ("step", "epoch", "rate", "waited"):
            assert one[what] == plain[what], what
        for what in ("score", "last"):
            assert one[what] == pytest.approx(plain[what], rel=1e-3), what
    assert [one["writes"] for one in found] == [True, False, False, False]


def losses(folder: Path) -> dict[int, float]:
    """Return the loss of each step that was logged."""
    found = {}
    for path in folder.rglob("metrics.csv"):
        with path.open(encoding="utf-8") as file:
            rows = [row for row in csv.DictReader(file) if row.get("loss_step")]
        found.update({int(row["step"]): float(row["loss_step"]) for row in rows})
    return found
