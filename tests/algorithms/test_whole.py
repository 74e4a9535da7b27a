"""The loader, the optimizer and the manager together, in real processes with a real etcd."""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch

from ftkit.data.samples.stream import Stream

from .trainer import build, loss_of

pytestmark = pytest.mark.usefixtures("fork_server")

LENGTH = 601
DEADLINE_S = 90.0
SIZE = 13
"""The global batch size, which is not a multiple of any number of replicas."""
BAD_EVERY = 97
HARD = {"workers": 1, "epochs": 3, "accumulate": 2, "fails-every": 23, "bad-every": BAD_EVERY}
"""All options that inject faults into the data, combined."""


class Trainer:
    """A replica's process and its output."""

    def __init__(self, log: Path, arguments: list[str]) -> None:
        self.log = log
        with log.open("w") as out:
            self.process = subprocess.Popen(
                [sys.executable, str(Path(__file__).with_name("trainer.py")), *arguments], stdout=out
            )

    def rows(self, key: str) -> list[dict[str, Any]]:
        whole = [line for line in self.log.read_text().splitlines(keepends=True) if line.endswith("\n")]
        # Gloo of torch 2.8 writes its own text between the rows.
        rows = [json.loads(line[line.index("{") :]) for line in whole if "{" in line]
        return [row for row in rows if key in row]

    def end(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()


def wait_for(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.02)


class Job:
    """Three replicas, one of which is killed and restarted while the others train."""

    def __init__(
        self, folder: Path, etcd: str, job: str, stack: ExitStack, length: int = LENGTH, **options: int
    ) -> None:
        self.hurry = folder / "hurry"
        self.length = length
        self._folder, self._stack = folder, stack
        self._names = {"etcd": etcd, "job": job, "hurry": self.hurry, "length": length, **options}
        self.started: list[Trainer] = []
        self.killed: list[Trainer] = []
        self.running = [self._start(rank) for rank in range(3)]

    def _start(self, rank: int) -> Trainer:
        words = {**self._names, "replica-id": f"r{rank}"}
        arguments = [str(word) for k, v in words.items() for word in (f"--{k}", v)]
        self.started.append(Trainer(self._folder / f"{len(self.started)}", arguments))
        self._stack.callback(self.started[-1].end)
        return self.started[-1]

    def wait_for_three(self, rank: int) -> None:
        """Wait until a replica has trained with the two others."""

        def trains() -> bool:
            assert all(t.process.poll() is None for t in self.running), "a replica has failed"
            return any(row["members"] == 3 for row in self.running[rank].rows("committed")[3:])

        wait_for(trains, f"replica {rank} to train with the others")

    def kill(self, rank: int) -> None:
        killed = self.running[rank]
        self.killed.append(killed)
        killed.process.send_signal(signal.SIGKILL)
        killed.process.wait()
        self.running[rank] = self._start(rank)
        self.wait_for_three(rank)

    def finish(self) -> dict[str, Any]:
        """Train to the end of the data, and return the final report, which all replicas share."""
        self.hurry.touch()
        running = self.running

        def has_ended() -> bool:
            return all(t.process.poll() is not None for t in running)

        while not has_ended():  # The deadline applies to each 8 KiB of output, and not to the whole run.
            due = running[0].log.stat().st_size + (8 << 10)
            wait_for(
                lambda due=due: has_ended() or running[0].log.stat().st_size > due, "the end of the data"
            )
        assert [t.process.returncode for t in running] == [0, 0, 0]
        ends = [t.rows("finished")[0] for t in running]
        assert ends[0] == ends[1] == ends[2]
        assert ends[0]["rounds"] == ends[0]["step"]
        return ends[0]


def check_samples(three: Job, end: dict[str, Any]) -> None:
    """Check that each sample was trained on once per epoch, or skipped along with a bad sample."""
    trained = Counter(i for t in three.started for row in t.rows("committed") for i in row["committed"])
    unloaded = {i for t in three.started for row in t.rows("unloaded") for i in row["unloaded"]}
    # A replica that was killed between the vote and its report has trained on an unreported batch.
    silent = [i for t in three.killed for row in t.rows("drawn")[-1:] for i in row["drawn"]]
    missing = Counter(dict.fromkeys(range(three.length), 3))
    missing.subtract(trained)
    assert all(n >= 0 for n in missing.values()), "no sample twice in one data epoch"
    assert set(+missing) <= unloaded | set(silent)
    assert not any(trained[i] for i in range(0, three.length, BAD_EVERY))
    assert end["finished"] + end["skipped"] == 3 * three.length
    assert 0 <= end["finished"] - trained.total() <= len(silent)
    num_bad = 3 * len(range(0, three.length, BAD_EVERY))
    assert num_bad <= end["skipped"] <= 2 * num_bad, "with the rest of a batch of two"


@pytest.mark.slow
def test_each_sample_is_trained_on_once_although_a_replica_is_killed_and_rejoins(
    tmp_path: Path, etcd_url: str, job: str
) -> None:
    """Three replicas train for three epochs and end with identical weights; one of them dies and heals.

    All replicas accumulate gradients, sometimes leave out a step because of an exception, and skip samples
    that cannot be loaded.
    """
    with ExitStack() as stack:
        three = Job(tmp_path, etcd_url, job, stack, length=301, **HARD)
        three.wait_for_three(1)
        three.kill(1)
        end = three.finish()
    check_samples(three, end)


@pytest.mark.timeout(900)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_each_sample_is_trained_on_once_through_many_kills(
    tmp_path: Path, etcd_url: str, job: str, seed: int
) -> None:
    rng = random.Random(seed)
    with ExitStack() as stack:
        three = Job(tmp_path, etcd_url, job, stack, length=3001, **HARD)
        three.wait_for_three(1)
        for _ in range(6):
            time.sleep(rng.uniform(0.0, 1.0))  # any moment of a step
            three.kill(rng.randrange(3))
        end = three.finish()
    check_samples(three, end)


def course(
    folder: Path, etcd: str, job: str, *, kills: int, epochs: int
) -> tuple[dict[int, float], torch.Tensor]:
    """Train while replicas die and rejoin; return the loss after each step, and the last weights."""
    folder.mkdir()
    with ExitStack() as stack:
        three = Job(folder, etcd, job, stack, workers=0, epochs=epochs, **{"global-batch-size": SIZE})
        three.wait_for_three(2)
        for number in range(kills):
            three.kill(2 * (number + 1) % 3)
        end = three.finish()
    losses = {row["step"]: row["loss"] for t in three.started for row in t.rows("committed")}
    assert sorted(losses) == [*range(1, end["step"] + 1)]
    weights = [float.fromhex(x) for bits in end["bits"] for x in bits]
    return losses, torch.tensor(weights, dtype=torch.float64)


def course_of_one(epochs: int) -> tuple[dict[int, float], torch.Tensor]:
    """Train on the same samples in each step, in one process without ftkit, which sums in another order."""
    model, optimizer, data = build(LENGTH)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda n: 1 / (1 + n / 100))
    stream, total, losses = Stream(LENGTH, epochs=epochs), epochs * LENGTH, {}
    for step, start in enumerate(range(0, total, SIZE), 1):
        samples = stream.indices([(start, min(start + SIZE, total))])
        optimizer.zero_grad()
        loss_of(model, torch.stack([data[i] for i in samples])).backward()
        optimizer.step()
        schedule.step()
        losses[step] = loss_of(model, torch.stack(data)).item()
    return losses, torch.cat([p.detach().flatten() for p in model.parameters()])


def difference(
    one: tuple[dict[int, float], torch.Tensor], other: tuple[dict[int, float], torch.Tensor]
) -> tuple[float, float]:
    """Return the largest differences of the losses, over all steps, and of the weights at the end."""
    assert one[0].keys() == other[0].keys()
    losses = max(abs(one[0][step] - other[0][step]) for step in one[0])
    return losses, (one[1] - other[1]).abs().max().item()


@pytest.mark.slow
@pytest.mark.extended
def test_with_a_global_batch_size_the_weights_do_not_depend_on_the_membership(
    tmp_path: Path, etcd_url: str, job: str
) -> None:
    """The weights equal those of one process that takes the same samples in each step, up to rounding."""
    killed = course(tmp_path / "killed", etcd_url, job, kills=2, epochs=3)
    assert len(killed[0]) >= 130
    assert max(difference(killed, course_of_one(3))) < 1e-9


@pytest.mark.timeout(900)
@pytest.mark.long
def test_a_run_with_twenty_kills_and_joins_matches_a_run_without_faults(
    tmp_path: Path, etcd_url: str, job: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """The runs differ by no more than two single-process runs that sum in different orders."""
    killed = course(tmp_path / "killed", etcd_url, job, kills=20, epochs=30)
    calm = course(tmp_path / "calm", etcd_url, f"{job}-calm", kills=0, epochs=30)
    found, other_order = difference(killed, calm), difference(calm, course_of_one(30))
    with capsys.disabled():
        print(
            f"\nlargest differences (loss, weights) in {len(calm[0])} steps: with kills {found}, "
            f"of another order of summation {other_order}"
        )
    assert max(found) < 100 * max(other_order) < 1e-9
