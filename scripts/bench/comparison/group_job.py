"""Inject faults into one sharded group on simulated hosts, each of which is a network namespace with a rank.

A lost host falls silent, and loses its snapshots. It returns as the spare once it has been replaced.
"""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from glob import glob

from ftkit.errors import SICK_EXIT
from scripts.bench.comparison.group_systems import SNAPSHOT_STEPS
from scripts.bench.comparison.job import Host, Job
from scripts.bench.comparison.switch import SwitchedMachines
from scripts.bench.figures import Progress

MOMENTS = ("step", "snapshot", "resume")
PATIENCE_STEPS = 40


@dataclass(frozen=True, kw_only=True)
class GroupJob(Job):
    """The hosts of one group. A kill's victim is the host that runs the rank with that number."""

    machines: SwitchedMachines

    def _trainers(self) -> list[int]:
        return [int(self.journal.with_name(f"rank-{rank}").read_text()) for rank in range(self.size)]

    def _host_of(self, victim: int) -> Host:
        pid = self._trainers()[victim]
        return next((host for host in self.replicas if pid in host.pids()), self.replicas[victim])

    def _with_keepers(self) -> Sequence[Host]:
        return [self._host_of(0)]

    def _kill(self, host: Host, is_host: bool) -> float:
        self.machines.plug(host.folder.name, "down" if is_host else "up")
        at = super()._kill(host, is_host)
        if is_host:
            shutil.rmtree(host.folder / "snapshots", ignore_errors=True)
        return at

    def _bring_back(self, host: Host, is_host: bool, until: Callable[[], object] | None = None) -> None:
        """Let the victim continue, and wait for training or for `until`. A lost host returns only then."""
        if not is_host:
            super()._bring_back(host, is_host)
        (until or self._wait_for_steps)()
        if is_host:
            self.machines.plug(host.folder.name, "up")
            host.start()

    def _check(self) -> None:
        for host in self.replicas:
            if host.command.exit_code == SICK_EXIT:  # Three faults in a row have hit this host's rank.
                host.start()
        super()._check()

    def _wait_for_file(self, pattern: str) -> None:
        """Wait until a host creates a file, or for some steps, because a resume may read from storage."""
        find = partial(glob, f"*/snapshots/*/*/{pattern}", root_dir=self.journal.parent)
        before = set(find())
        enough = len(self.commits()) + PATIENCE_STEPS * self.size
        self.wait(lambda: bool(set(find()) - before) or len(self.commits()) > enough, "a snapshot", 0.01)

    def disturb(self, count: int, seed: int, progress: Progress) -> None:
        """Kill random ranks and hosts within a step, a snapshot, or the resume after the previous kill."""
        dice = random.Random(seed)
        moment = "step"
        for number in range(1, count + 1):
            host = self._host_of(dice.randrange(self.size))
            is_host = dice.random() < 0.5
            self._kill(host, is_host)
            progress(
                f"random fault {number}: the {'host' if is_host else 'rank'} {host.folder.name}, {moment}"
            )
            moment = dice.choice(MOMENTS[: 2 if moment == "resume" or number == count else 3])
            if moment == "resume":
                self._bring_back(host, is_host, partial(self._wait_for_file, "*.start-*"))
                continue
            self._bring_back(host, is_host)
            self._wait_for_steps()  # The first snapshot after a resume completes meanwhile.
            if moment == "snapshot":
                self._wait_for_file("?")
            time.sleep(dice.random() * self.system.cycle_s / SNAPSHOT_STEPS)

    def stored_mib_read(self) -> float:
        """Return how much the ranks have read from stored tensors so far."""
        return round(sum(map(int, self.journal.with_name("reads").read_text().split())) / 2**20, 3)
