"""Run the replicas of ftkit, torchft or torchrun on this machine, and kill one after the other."""

from __future__ import annotations

import contextlib
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from ftkit.errors import FtkitError
from ftkit.etcd.embedded import EtcdServer
from ftkit.lab.job import Command, environment
from ftkit.launcher.guardian import Guardian, kill, processes
from scripts.bench import calls
from scripts.bench.comparison.accounting import Commit, read_commits
from scripts.bench.comparison.schedule import Schedule
from scripts.bench.comparison.systems import System
from scripts.bench.figures import Progress, Row
from scripts.bench.harness import python_path

J = TypeVar("J", bound="Job")

SETTLE_STEPS = 2
"""How many steps all replicas must commit together before the job counts as running at full speed."""
_PATIENCE_S = 200.0
"""The longest wait for a recovery. It allows for several of torchft's default timeouts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KillRun:
    """The commits and kills of one benchmark run. The times are values of `time.monotonic()`."""

    commits: Sequence[Commit]
    undisturbed_since: float
    killed_at: Sequence[float]
    until: float
    """The time at which the job had recovered from the last kill."""


class Host:
    """A simulated machine, which consists of one command and all of its child processes.

    Each host has its own `TMPDIR`. Its processes inherit that variable, and are identified by it.
    """

    def __init__(self, folder: Path, argv: Sequence[str]) -> None:
        folder.mkdir()
        self.folder = folder
        self.argv = argv
        self.start()

    def start(self) -> None:
        """Start the command. Ctrl-C does not reach it, because it runs in a session of its own."""
        own = {"TMPDIR": str(self.folder), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        own["PYTHONPATH"] = python_path()
        # Variables such as TORCHFT_TIMEOUT_SEC would override the settings that the report states.
        clean = {k: v for k, v in environment({}).items() if not k.startswith(("TORCHFT_", "PET_"))}
        self._is_ended = False
        self.command = Command(self.argv, self.folder / "log", clean | own, cwd=self.folder)

    def pids(self) -> list[int]:
        """Return the ids of this host's running processes."""
        return processes("environ", f"TMPDIR={self.folder}\0")

    def check(self) -> None:
        """Raise FtkitError if the command has exited by itself."""
        if (code := self.command.exit_code) is not None and not self._is_ended:
            raise FtkitError(f"{self.folder.name} exited with code {code}: {self.command.last_words()}")

    def end(self) -> None:
        """Kill all processes of this host."""
        self._is_ended = True
        self.command.process.kill()
        self.command.process.wait()
        while pids := self.pids():
            for pid in pids:
                kill(pid)
            time.sleep(0.01)


@dataclass(frozen=True, slots=True)
class Job:
    """The running replicas of one of the compared systems: ftkit, torchft or torchrun."""

    system: System
    replicas: Sequence[Host]
    coordinator: Host | None
    journal: Path
    size: int
    """How many trainers log each step."""

    def measure(self, schedule: Schedule, undisturbed_s: float, progress: Progress) -> KillRun:
        """Train without faults for `undisturbed_s` seconds, and then kill again after each recovery."""
        self._settle()
        time.sleep(self.system.first_save_s)
        progress(f"training without faults for {undisturbed_s:g} s")
        since = time.monotonic()
        killed_at = []
        time.sleep(undisturbed_s + self.system.cycle_s)  # The first kill may undo the last cycle.
        for number, planned in enumerate(schedule.kills, 1):
            time.sleep((number > 1) * self.system.lag_s + planned.phase * self.system.cycle_s)
            host = self._host_of(planned.victim)
            killed_at.append(self._kill(host, planned.failure == "host"))
            progress(
                f"kill {number} of {len(schedule.kills)}: the {planned.failure} of replica {planned.victim}"
            )
            time.sleep(max(0.0, killed_at[-1] + schedule.return_after_s - time.monotonic()))
            self._bring_back(host, planned.failure == "host")
            self._settle()
        until = time.monotonic()
        return KillRun(commits=self.commits(), undisturbed_since=since, killed_at=killed_at, until=until)

    def _settle(self) -> None:
        """Wait until all replicas train together, and nothing else is starting."""
        self._wait_for_steps()
        if self.system.has_standby:
            self.wait(self._are_standbys_ready, "the standby processes to start")
            self._wait_for_steps()

    def _wait_for_steps(self) -> None:
        have_trained = partial(self._have_trained, range(self.size), time.monotonic())
        self.wait(have_trained, "all replicas to train together")

    def _have_trained(self, replicas: Collection[int], since: float) -> bool:
        """Return whether exactly these replicas have committed `SETTLE_STEPS` steps together since then."""
        counts = Counter(
            c.replica for c in self.commits() if c.monotonic > since and c.batches == len(replicas)
        )
        return all(counts[replica] >= SETTLE_STEPS for replica in replicas)

    def train_until(self, step: int) -> list[Commit]:
        """Wait until all trainers have committed a step, and return the journal."""
        while not (commits := self.commits()) or commits[-1].step <= step:
            self._wait_for_steps()
        return commits

    def _host_of(self, victim: int) -> Host:
        return self.replicas[victim]

    def _trainers(self) -> list[int]:
        return [commit.pid for commit in self.commits()]

    def _with_keepers(self) -> Sequence[Host]:
        return self.replicas

    def _bring_back(self, host: Host, is_host: bool) -> None:
        if is_host:
            host.start()
        else:
            host.command.process.send_signal(signal.SIGCONT)

    def _kill(self, host: Host, is_host: bool) -> float:
        """Kill a replica, and return the time of the kill. The caller lets the replica restart."""
        self._check()
        pids = set(host.pids())
        trainers = pids.intersection(self._trainers())
        if not trainers:
            raise FtkitError(f"{host.folder.name} has failed by itself: {host.command.last_words()}")
        # Suspending the supervisor delays the restart in the same way for every system.
        host.command.process.send_signal(signal.SIGSTOP)
        now = time.monotonic()
        # The other processes of a lost host die first, because they could otherwise report the failure.
        for pid in [*(pids - trainers if is_host else ()), *trainers]:
            kill(pid)
        if is_host:
            host.end()
        return now

    def call(self, method: str, *args: object) -> list[Any]:
        """Call a method of all trainers, and return their results."""
        return calls.call(self.journal.parent, range(self.size), self.wait, method, *args)

    def commits(self) -> list[Commit]:
        """Return the steps that the trainers have logged so far."""
        return read_commits(self.journal)

    def check_together(self, steps: int) -> None:
        """Raise FtkitError unless the journal has `steps` steps, and all trainers took part in each."""
        if [commit.batches for commit in self.commits()] != [self.size] * self.size * steps:
            raise FtkitError("the replicas did not commit all timed steps together; use an idle machine")

    def _are_standbys_ready(self) -> bool:
        """Return whether every standby process is ready. A standby is ready once its keeper is running."""
        keepers = set(processes("cmdline", "ftkit.keeper"))
        return all(len(keepers.intersection(host.pids())) >= 2 for host in self._with_keepers())

    def wait(self, condition: Callable[[], bool], what: str, poll_s: float = 0.2) -> None:
        """Wait for a condition. Raise FtkitError if that takes too long, or if a host exits."""
        deadline = time.monotonic() + _PATIENCE_S
        while not condition():
            self._check()
            if time.monotonic() > deadline:
                raise FtkitError(
                    f"timed out after {_PATIENCE_S:g} s waiting for {what}; "
                    f"the first replica printed: {self.replicas[0].command.last_words()}"
                )
            time.sleep(poll_s)

    def _check(self) -> None:
        for host in filter(None, [self.coordinator, *self.replicas]):
            host.check()


@contextlib.contextmanager
def started(
    system: System, port: int, groups: int, workload: Row, make: Callable[..., J], parent: str | None = None
) -> Iterator[J]:
    """Start a system's coordination server and replicas for the duration of the `with` block.

    They are also killed if this process is killed. `make` creates the job, and its folder is in `parent`.
    """
    folder = Path(tempfile.mkdtemp(prefix="ftkit-bench-", dir=parent))
    with Guardian(str(folder), environment({})), contextlib.ExitStack() as stack:

        def start(name: str, argv: Sequence[str]) -> Host:
            host = Host(folder / name, argv)
            stack.callback(host.end)
            return host

        journal = folder / "journal.jsonl"
        coordinator = None
        journal.touch()
        if system.coordinator is None:
            stack.enter_context(EtcdServer(data_dir=folder / "etcd", client_port=port))
        else:
            coordinator = start("coordinator", system.coordinator)
        flags = [{**workload, "journal": journal, "number": index} for index in range(groups)]
        replicas = [start(f"replica-{n}", system.replica(n, flags[n])) for n in range(groups)]
        yield make(system, replicas, coordinator, journal, groups - workload.get("spares", 0))
