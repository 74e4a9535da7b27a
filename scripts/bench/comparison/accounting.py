"""Compute a run's throughput from its logs, counting only the steps that were not rolled back.

This module calls those steps "useful". The same functions evaluate ftkit, torchft and torchrun. A batch is
the work of one replica in a step of the full job.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import numpy as np


class Commit(msgspec.Struct, frozen=True, kw_only=True):
    """One replica's record of an optimizer step."""

    monotonic: float
    step: int
    batches: int
    """The number of replicas whose gradients the step has used."""
    plan: int = 0
    """The number of batches that those replicas have divided, or 0 if each has had one."""
    replica: int = msgspec.field(default=0, name="number")
    pid: int = 0
    built_at: float = 0.0
    """When the process had built its workload, and began to set up its system."""
    loss: float = 0.0
    digest: str = ""
    """In a sharded group, a hash of the rank's samples and of its state before the step."""
    nodes: frozenset[int] = frozenset()
    """In the replay of a trace, the nodes whose gradients the step has used."""
    samples: tuple[int, ...] = ()
    """The samples of those nodes. If the job keeps its batch, one number stands for all of a step."""

    @property
    def trained(self) -> int:
        """The number of batches that the step has trained on."""
        return self.plan or self.batches


def read_commits(journal: Path) -> list[Commit]:
    """Return the records in a journal. A last line that is still being written is ignored."""
    return [msgspec.json.decode(line, type=Commit) for line in journal.read_bytes().split(b"\n")[:-1]]


def useful(commits: Iterable[Commit]) -> list[Commit]:
    """Return one record for each step that was not rolled back, in the order of the steps.

    Each record replaces all earlier records with the same or a higher step number. This drops the steps that
    were lost in a restart from a checkpoint. It also drops duplicates, since every replica logs each step.
    """
    kept: list[Commit] = []
    for commit in sorted(commits, key=lambda commit: commit.monotonic):
        while kept and kept[-1].step >= commit.step:
            kept.pop()
        kept.append(commit)
    return kept


@dataclass(frozen=True, slots=True)
class KeptSteps:
    """The steps of a run that were not rolled back. `groups` is the job's full number of replicas."""

    steps: Sequence[Commit]
    groups: int

    def batches_until(self, times: Sequence[float]) -> list[float]:
        """Return how many batches the job had trained on by each of the given times.

        Steps that were rolled back do not count. A step in progress counts as a fraction.
        """
        totals = list(itertools.accumulate(step.trained for step in self.steps))
        found: list[float] = np.interp(times, [step.monotonic for step in self.steps], totals).tolist()
        return found

    def rate(self, since: float, until: float) -> float:
        """Return the batches per second between two times, without the steps that were rolled back."""
        first, last = self.batches_until([since, until])
        return (last - first) / (until - since)

    def usual_rate(self, since: float, until: float) -> float:
        """Return the typical throughput between two times, in batches per second.

        The result is the median over overlapping windows, each a fifth of the period long. Random delays
        would lower a mean, and a lower baseline would make the faults look cheaper.
        """
        window_s = (until - since) / 5
        starts = np.linspace(since, until - window_s, 41).tolist()
        return statistics.median(self.rate(start, start + window_s) for start in starts)

    def lost_s(self, times: Sequence[float], undisturbed: float) -> list[float]:
        """Return how many seconds of training the run has lost between `times[0]` and each of `times`.

        `undisturbed` is the number of batches per second without faults.
        """
        done = self.batches_until(times)
        return [at - times[0] - (num - done[0]) / undisturbed for at, num in zip(times, done, strict=True)]

    def missing_batches(self, since: float, until: float) -> int:
        """Return how many batches were lost between two times because steps ran with fewer replicas."""
        return sum(self.groups - step.trained for step in self.steps if since < step.monotonic <= until)

    def longest_pause_s(self, since: float, until: float) -> float:
        """Return the longest pause in training that overlaps the period from `since` to `until`.

        Time spent on steps that were later rolled back counts as part of a pause.
        """
        times = [step.monotonic for step in self.steps]
        gaps = itertools.pairwise([min(since, times[0]), *times, max(until, times[-1])])
        return max(end - start for start, end in gaps if end > since and start < until)


def back_after_s(commits: Sequence[Commit], victim: int, killed_at: float, groups: int) -> float | None:
    """Return the seconds from a kill until the restarted replica commits a step with all other replicas.

    The result is None if that never happens.
    """
    own = [commit for commit in commits if commit.replica == victim]
    old = {commit.pid for commit in own if commit.monotonic < killed_at}
    times = [commit.monotonic for commit in own if commit.pid not in old and commit.batches == groups]
    return min(times) - killed_at if times else None
