"""The training script that users copy, run as they would run it: standalone, in groups, killed, resumed."""

from __future__ import annotations

import os
import re
import runpy
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from ftkit.cli.main import main as ftkit_main
from ftkit.etcd.ports import is_free
from ftkit.lab.collected import read
from ftkit.lab.history import History
from ftkit.lab.journal import Tail
from ftkit.lab.oracle.protocol import steps_rise_by_one
from ftkit.lab.oracle.samples import samples_once
from tests.cli.conftest import Running, eventually
from tests.support.train_lm import SMALL, clean_environment, hashes

pytestmark = pytest.mark.usefixtures("fork_server")

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "train_lm.py"
LONG_S = 90.0
BATCHES = pytest.mark.parametrize("batch", [("--planned-world-size", 4), ()], ids=["planned", "shrinking"])


@pytest.fixture
def launch(tmp_path: Path, etcd_url: str, job: str) -> Iterator[object]:
    """Return a function that runs the script under `ftkit launch`."""
    started: list[Running] = []

    def begin(*arguments: object, groups: int = 2, ranks: int = 1, min_replicas: int = 1) -> Running:
        words = ["launch", "--groups", groups, "--nproc-per-group", ranks, "--etcd", etcd_url, "--job", job]
        words += ["--min-replicas", min_replicas, "--restart-delay", 0.1, "--", SCRIPT, *SMALL, *arguments]
        running = Running([str(w) for w in words], tmp_path, clean_environment(FTKIT_TIMEOUT="20"))
        started.append(running)
        return running

    yield begin
    for running in started:
        if running.process.poll() is None:
            running.signal(signal.SIGTERM)
            running.signal(signal.SIGTERM)
        running.wait(LONG_S)


@pytest.mark.slow
@pytest.mark.extended
def test_two_groups_end_with_identical_state_and_use_each_sample_once(launch, tmp_path: Path) -> None:
    log = ("--log-jsonl", tmp_path / "log", "--log-samples")
    running = launch("--steps", 12, *log, min_replicas=2)
    assert running.wait(LONG_S) == 0, running.text
    found = hashes(running)
    assert len(found) == 2
    assert len(set(found)) == 1
    assert found[0][0].endswith("-12")
    history = read(tmp_path / "log")
    for check in (samples_once(history), steps_rise_by_one(history)):
        assert check.ok, check
    assert {len(s.members) for s in history.lineage()} == {2}


@pytest.mark.slow
@BATCHES
def test_a_killed_group_rejoins_and_ends_with_identical_state(launch, tmp_path: Path, batch: tuple) -> None:
    log = ("--log-jsonl", tmp_path / "log", "--log-samples", "--step-time", 0.05)
    running = launch("--steps", 100_000, *log, *batch)
    tail, history = Tail(tmp_path / "log"), History()
    names = ("trainer-0", "trainer-1")

    def look(after_quorum: int) -> bool:
        for line in tail.poll():
            history.absorb(line)
        return history.together(names, after_quorum)

    eventually(lambda: look(0), "both train", LONG_S)
    newest, victim = history.newest(), history.newest_life("trainer-1")
    assert newest is not None
    assert victim is not None
    os.kill(victim.pid, signal.SIGKILL)
    eventually(lambda: look(newest.epoch), "both train again", LONG_S)
    assert history.newest_life("trainer-1") is not victim
    running.signal(signal.SIGTERM)
    assert running.wait(LONG_S) == 0, running.text
    look(0)
    [(version, sha256), *rest] = hashes(running)
    assert rest == [(version, sha256)]
    for check in (samples_once(history), steps_rise_by_one(history)):
        assert check.ok, check


@pytest.mark.slow
@BATCHES
def test_ranks_of_a_group_split_the_batch_and_stay_equal(launch, tmp_path: Path, batch: tuple) -> None:
    """Each of two groups has two ranks that also average with each other, so all four ranks are equal."""
    log = ("--log-jsonl", tmp_path / "log", "--log-samples")
    running = launch("--steps", 6, *log, *batch, ranks=2, min_replicas=2)
    assert running.wait(LONG_S) == 0, running.text
    found = hashes(running)
    assert len(found) == 4
    assert len(set(found)) == 1
    files = sorted((tmp_path / "log").glob("*.jsonl"))
    assert [f.name for f in files] == [f"trainer-{g}.{r}.jsonl" for g in (0, 1) for r in (0, 1)]
    drawn = re.findall(r'"samples": \[([^\]]+)\]', "".join(f.read_text() for f in files))
    samples = [int(n) for text in drawn for n in text.split(",")]
    assert len(samples) == len(set(samples)) == 6 * 4 * 4


@pytest.mark.slow
@pytest.mark.extended
@BATCHES
def test_sharded_groups_continue_when_one_is_killed_and_it_rejoins(
    launch, tmp_path: Path, batch: tuple
) -> None:
    """Each group uses FSDP internally, and gradients are averaged between the groups."""
    log = ("--log-jsonl", tmp_path / "log", "--log-samples", "--hash-every", 1, "--step-time", 0.05)
    running = launch("--shard", "--steps", 100_000, "--eval-every", 7, *log, *batch, ranks=2)

    def pids(group: int) -> set[int]:
        files = (tmp_path / "log").glob(f"trainer-{group}.*.jsonl")
        return {int(re.findall(r'"pid": (\d+)', f.read_text())[-1]) for f in files}

    def together(since: int = 0) -> bool:
        """Return True if both groups have committed steps in a quorum after `since`."""
        found = re.findall(
            r'"epoch": (\d+).*"committed": true, "members": \["trainer-0", "trainer-1"\]', text()
        )
        return sum(int(quorum_id) > since for quorum_id in found) > 8

    def text() -> str:
        return "\n".join(f.read_text() for f in (tmp_path / "log").glob("*.jsonl"))

    eventually(together, "both train", LONG_S)
    quorum_id = max(map(int, re.findall(r'"type": "step".*"epoch": (\d+)', text())))
    victims, others = pids(1), pids(0)
    os.kill(min(victims), signal.SIGKILL)  # This takes down the rank's whole group.
    eventually(lambda: together(quorum_id), "both train again", LONG_S)
    assert not victims & pids(1)
    assert pids(0) == others, "no rank of the other group has ended"
    running.signal(signal.SIGTERM)
    assert running.wait(LONG_S) == 0, running.text
    verdict = subprocess.run(
        [sys.executable, "-m", "ftkit.cli.main", "verify", str(tmp_path / "log")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert verdict.returncode == 0, verdict.stdout


def alone(folder: Path, *arguments: object, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(SCRIPT), *map(str, (*SMALL, *arguments))],
        cwd=folder,
        env=clean_environment(**environment),
        capture_output=True,
        text=True,
        timeout=LONG_S,
        check=False,
    )


@pytest.mark.slow
def test_without_an_etcd_the_script_starts_one_and_reports_that(tmp_path: Path, job: str) -> None:
    done = alone(tmp_path, "--steps", 3, FTKIT_JOB=job)
    assert done.returncode == 0, done.stderr
    if "embedded" not in done.stdout and not is_free(2379):
        pytest.skip("this machine has an etcd at the usual address, and the script rightly takes it")
    assert "starting one (embedded)" in done.stdout
    assert "version 1-3 sha256 " in done.stdout


@pytest.mark.slow
def test_a_run_resumed_from_a_checkpoint_ends_like_one_that_was_not_interrupted(
    tmp_path: Path, etcd_url: str, job: str
) -> None:
    """The weights, optimizer, schedule and data position are all restored."""
    same = ("--decay-steps", 8)

    def run(name: str, steps: int, *more: object) -> str:
        done = alone(tmp_path, "--steps", steps, *same, *more, FTKIT_ETCD=etcd_url, FTKIT_JOB=f"{job}-{name}")
        assert done.returncode == 0, done.stderr
        return done.stdout

    folder = ("--checkpoint", tmp_path / "ckpt")
    run("first", 4, *folder)
    resumed = run("second", 8, *folder)
    assert "resumed at step 4" in resumed
    whole = run("whole", 8)
    sha = re.compile(r"-8 sha256 (\w+)")
    [first], [second] = sha.findall(resumed), sha.findall(whole)
    assert first == second
    assert not list((tmp_path / "ckpt").glob("*.tmp"))


@pytest.mark.slow
def test_epochs_end_the_training_when_the_text_has_been_read(tmp_path: Path, etcd_url: str, job: str) -> None:
    """The last batch is smaller, and no part of the text is skipped."""
    short = ("--text-bytes", 10_000, "--batch-size", 64, "--epochs", 2)
    done = alone(
        tmp_path, *short, "--log-samples", "--log-jsonl", tmp_path, FTKIT_ETCD=etcd_url, FTKIT_JOB=job
    )
    assert done.returncode == 0, done.stderr
    history = read(tmp_path)
    pieces = (10_000 - 1) // 32 - 64
    assert [life.end.data.position for life in history.lives] == [2 * pieces]
    assert len(history.lineage()) == -(-2 * pieces // 64)
    assert samples_once(history).ok


@pytest.mark.slow
def test_the_planned_batch_trains_the_model_of_plain_torch_across_a_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An epoch has four steps of three batches, and drops four samples. The resume is within an epoch."""
    words = (*SMALL, "--text-bytes", 32 * (64 + 52) + 1, "--decay-steps", 12, "--warmup", 2, "--float64")
    for limit in (("--steps", 6), ("--epochs", 3)):
        log = ("--log-samples", "--log-jsonl", "log")
        saves = {"FTKIT_ALONE": "1", "FTKIT_CHECKPOINT_DIR": "saved", "FTKIT_ACCEPT_CHANGES": "1"}
        done = alone(tmp_path, *words, *limit, "--planned-world-size", 3, *log, **saves)
        assert done.returncode == 0, done.stderr
    history = read(tmp_path / "log")
    assert [len(life.commits) for life in history.lives] == [6, 6]
    assert samples_once(history).ok
    assert ftkit_main(["checkpoint", "export", str(tmp_path / "saved"), str(tmp_path / "weights")]) == 0

    monkeypatch.syspath_prepend(SCRIPT.parent)
    script = runpy.run_path(str(SCRIPT))
    args = script["arguments"]([*map(str, words)])
    pieces = script["Windows"](script["read_text"](args.text_bytes), args.context)
    _, training = torch.utils.data.random_split(pieces, [64, 52], torch.Generator().manual_seed(0))
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = script["LanguageModel"](args.width, args.layers, args.context).double()
    optimizer, schedule = script["optimizer_of"](args, model)
    sampler = torch.utils.data.DistributedSampler(training, num_replicas=1, rank=0)
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for batch in torch.utils.data.DataLoader(training, 3 * 4, sampler=sampler, drop_last=True):
            optimizer.zero_grad()
            model(batch).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
    torch.testing.assert_close(load_file(tmp_path / "weights"), dict(model.state_dict()), rtol=0, atol=1e-10)


@pytest.mark.slow
def test_an_invalid_setting_exits_with_code_2_and_no_traceback(tmp_path: Path) -> None:
    """`ftkit launch` does not restart a group that exits with code 2."""
    begun = time.monotonic()
    done = alone(tmp_path, "--min-replicas", 0, FTKIT_ETCD="http://127.0.0.1:1")
    assert done.returncode == 2
    assert "min_replicas" in done.stderr
    assert "Traceback" not in done.stderr
    assert time.monotonic() - begun < LONG_S
