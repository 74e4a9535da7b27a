"""A script with Hugging Face's Trainer gives the same result when replicas fail and rejoin."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

import pytest

from tests.runtime.cluster import Cluster

SCRIPT = Path(__file__).with_name("transformers_script.py")
PATIENCE_S = 180.0


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("changed_command")
def test_replicas_that_die_and_rejoin_match_a_single_process(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    """One replica dies in a step, and later the writer dies before a save. A step needs both replicas."""
    job = cluster(etcd_url, min_replicas=2)
    job.trainer = SCRIPT
    first = job.start("trainer-0", "--folder", tmp_path / "job", "--die-evaluating-at", 10)
    second = job.start("trainer-1", "--folder", tmp_path / "job", "--die-at", 3)
    alone = job.start("alone", "--folder", tmp_path / "alone", "--plain")
    job.wait(lambda: not second.alive, "the second replica to die", [first], PATIENCE_S)
    second = job.start("trainer-1", "--folder", tmp_path / "job")
    job.wait(lambda: not first.alive, "the first replica to die", [second], PATIENCE_S)
    third = job.start("trainer-2", "--folder", tmp_path / "job")  # this name makes trainer-1 the writer
    mine, other, plain = job.wait_end([second, third, alone], PATIENCE_S)

    assert mine["weights"] == other["weights"]
    assert mine["weights"] == pytest.approx(plain["weights"], abs=1e-3)
    assert mine["best"] == other["best"] == str(tmp_path / "job" / "checkpoint-15")
    assert mine["seen"] == other["seen"] != [0.0] * 8
    assert [(one["writes"], one["prints"]) for one in (mine, other)] == [(True, True), (False, False)]
    for found in (mine, other):
        assert (found["step"], found["epoch"]) == (plain["step"], plain["epoch"]) == (15, 3.0)
        for what in ("rates", "losses", "evaluated"):
            assert found[what] == pytest.approx(plain[what], rel=1e-2), what
    losses = [*mine["losses"].values()]
    own = [fmean(losses[begun:]) for begun in (3, 10)]
    assert mine["train_loss"] == other["train_loss"] == pytest.approx(fmean(own), rel=0.05)
    folders = sorted(path.name for path in (tmp_path / "job").glob("checkpoint-*"))
    assert folders == ["checkpoint-10", "checkpoint-15", "checkpoint-5"]


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.usefixtures("changed_command")
def test_a_suspended_replica_continues_in_a_later_epoch_and_becomes_the_writer(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    """The last step of an epoch has fewer batches than the others. The writer dies in the last evaluation."""
    job = cluster(etcd_url, min_replicas=1, freeze_grace=0.5)
    job.trainer = SCRIPT
    words = ("--folder", tmp_path / "job", "--samples", 76, "--save-strategy", "no")
    first = job.start("trainer-0", *words, "--die-evaluating-at", 30)
    second = job.start("trainer-1", *words, "--freeze-at", 8)
    goes_on = {"step": 12, "epoch": 1.2}
    job.wait(lambda: goes_on in first.rows(), "the first replica to continue", [first, second], PATIENCE_S)
    second.signal(signal.SIGCONT)
    job.wait(lambda: not first.alive, "the first replica to die", [second], PATIENCE_S)
    (other,) = job.wait_end([second], PATIENCE_S)
    assert (other["step"], other["writes"]) == (30, True)
    assert other["epoch_hooks"] == [3, 3]
    assert list(other["evaluated"]) == ["10", "20", "30"], "the replicas evaluate at the same steps"
    assert (tmp_path / "job" / "final" / "model.safetensors").exists()


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_grpo_continues_with_one_replica_and_heals_one_whose_checkpoint_is_unreadable(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    """The second replica dies between two steps that train on the same completions."""
    job = cluster(etcd_url, min_replicas=1, expected_replicas=2)
    job.trainer, job.loaded = (
        SCRIPT.with_name("grpo_script.py"),
        ("tests.parity.situations.with_hugging_face",),
    )
    first = job.start("trainer-0", "--folder", tmp_path / "job")
    lost = job.start("trainer-1", "--folder", tmp_path / "job", "--die-at", 3)
    job.wait(
        lambda: {"step": 6, "replicas": 1} in first.rows(), "steps with one replica", [first], PATIENCE_S
    )
    (tmp_path / "job" / "checkpoint-2").mkdir()
    (tmp_path / "job" / "checkpoint-2" / "trainer_state.json").write_text("{", encoding="utf-8")
    second = job.start("trainer-1", "--folder", tmp_path / "job")
    mine, other = job.wait_end([first, second], PATIENCE_S)

    assert mine == other
    assert "skipping the checkpoint" in second.stderr()
    generations = [[row for row in group.rows() if "generated" in row] for group in (first, lost, second)]
    assert [row["prompts"] for row in generations[1]] == [[1], [3]]
    # The survivor generates again for its own prompt, and then continues with the prompt of the lost one.
    assert [(row["generated"], row["prompts"]) for row in generations[0][:4]] == [
        (0, [0]),
        (2, [2]),
        (3, [2]),
        (4, [3]),
    ]
    prompts = {number for rows in generations for row in rows for number in row["prompts"]}
    assert prompts == set(range(len(prompts)))
    assert generations[2]
