"""Run the replicas of ftkit, torchft or torchrun on this machine, and kill them at planned times."""

from __future__ import annotations

import contextlib
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from ftkit.errors import FtkitError
from ftkit.etcd.embedded import EtcdServer
from ftkit.lab.bench.comparison.accounting import Commit, read_commits
from ftkit.lab.bench.comparison.schedule import Schedule
from ftkit.lab.bench.comparison.systems import System
from ftkit.lab.bench.figures import Progress, Row
from ftkit.lab.job import PATIENCE_S, Command, environment
from ftkit.launcher.guardian import Guardian, kill, processes

WARM_UP_S = 2.0
"""The seconds between the end of the startup and the start of the measurement."""
_PREPARE_S = 0.2
"""How many seconds before a planned kill the benchmark looks up the pids to kill."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The commits and kills of one benchmark run. The times are values of `time.monotonic()`."""

    commits: Sequence[Commit]
    undisturbed_since: float
    schedule_since: float
    """The time at which the fault-free period ended and the period with kills began."""
    killed_at: Sequence[float]


class Host:
    """A simulated machine, which consists of one command and all of its child processes.

    Each host has its own `TMPDIR`. Its processes inherit that variable, and are identified by it.
    """

    def __init__(self, folder: Path, argv: Sequence[str]) -> None:
        folder.mkdir()
        self.folder, self._argv = folder, argv
        self.start()

    def start(self) -> None:
        """Start the command. Ctrl-C does not reach it, because it runs in a session of its own."""
        own = {"TMPDIR": str(self.folder), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        # Variables such as TORCHFT_TIMEOUT_SEC would override the settings that the report states.
        clean = {k: v for k, v in environment({}).items() if not k.startswith(("TORCHFT_", "PET_"))}
        self.command = Command(self._argv, self.folder / "log", clean | own)

    def pids(self) -> list[int]:
        """Return the ids of this host's running processes."""
        return processes("environ", f"TMPDIR={self.folder}\0")

    def check(self) -> None:
        """Raise FtkitError if the command has exited."""
        if (code := self.command.exit_code) is not None:
            raise FtkitError(f"{self.folder.name} exited with code {code}: {self.command.last_words()}")

    def end(self) -> None:
        """Kill all processes of this host."""
        self.command.process.kill()
        self.command.process.wait()
        while pids := self.pids():
            for pid in pids:
                kill(pid)
            time.sleep(0.01)


class Job:
    """The running replicas of one of the compared systems: ftkit, torchft or torchrun."""

    def __init__(
        self, replicas: Sequence[Host], coordinator: Host | None, journal: Path, has_standby: bool
    ) -> None:
        self._replicas, self._coordinator, self._journal = replicas, coordinator, journal
        self._has_standby = has_standby

    def measure(self, schedule: Schedule, failure: str, undisturbed_s: float, progress: Progress) -> Run:
        """Let the job train without faults for `undisturbed_s` seconds, and then make the planned kills."""
        self._wait(
            lambda: any(c.batches == schedule.groups for c in self._commits()),
            "all replicas to commit a step together",
        )
        if self._has_standby:
            self._wait(self._are_standbys_ready, "the standby processes to start")
        progress(f"training without faults for {WARM_UP_S + undisturbed_s:g} s")
        undisturbed_since = time.monotonic() + WARM_UP_S
        since, killed_at = undisturbed_since + undisturbed_s, []
        for number, planned in enumerate(schedule.kills, 1):
            _sleep_until(since + planned.at_s - _PREPARE_S)
            killed_at.append(self._kill(planned.victim, since + planned.at_s, failure))
            progress(f"kill {number} of {len(schedule.kills)}: replica {planned.victim}")
            _sleep_until(killed_at[-1] + schedule.return_after_s)
            if failure == "host":
                self._replicas[planned.victim].start()
            else:
                self._replicas[planned.victim].command.process.send_signal(signal.SIGCONT)
        _sleep_until(since + schedule.seconds)
        # Wait for one more step, which shows how much of the work at the end of the schedule was kept.
        self._wait(
            lambda: self._commits()[-1].monotonic > since + schedule.seconds, "a step after the last kill"
        )
        commits = self._commits()
        return Run(
            commits=commits, undisturbed_since=undisturbed_since, schedule_since=since, killed_at=killed_at
        )

    def _kill(self, victim: int, at: float, failure: str) -> float:
        """Kill a replica at the time `at`, and return the actual time. The caller lets it restart later."""
        self._check()
        host = self._replicas[victim]
        pids = set(host.pids())
        trainers = pids & {commit.pid for commit in self._commits()}
        if not trainers:
            raise FtkitError(f"replica {victim} was not training when its kill was due; raise --kill-every")
        _sleep_until(at)
        # Suspending the supervisor delays the restart in the same way for every system.
        host.command.process.send_signal(signal.SIGSTOP)
        now = time.monotonic()
        # The other processes of a lost host die first, because they could otherwise report the failure.
        for pid in [*(pids - trainers if failure == "host" else ()), *trainers]:
            kill(pid)
        if failure == "host":
            host.end()
        return now

    def _commits(self) -> list[Commit]:
        return read_commits(self._journal)

    def _are_standbys_ready(self) -> bool:
        """Return whether every standby process is ready. A standby is ready once its keeper is running."""
        keepers = set(processes("cmdline", "ftkit.keeper"))
        return all(len(keepers.intersection(host.pids())) >= 2 for host in self._replicas)

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            self._check()
            if time.monotonic() > deadline:
                raise FtkitError(
                    f"timed out after {PATIENCE_S:g} s waiting for {what}; "
                    f"the first replica printed: {self._replicas[0].command.last_words()}"
                )
            time.sleep(0.2)

    def _check(self) -> None:
        for host in filter(None, [self._coordinator, *self._replicas]):
            host.check()


@contextlib.contextmanager
def started(system: System, port: int, groups: int, workload: Row) -> Iterator[Job]:
    """Start a system's coordination server and replicas for the duration of the `with` block.

    They are also killed if this process is killed.
    """
    folder = Path(tempfile.mkdtemp(prefix="ftkit-bench-"))
    with Guardian(str(folder), environment({})), contextlib.ExitStack() as stack:

        def start(name: str, argv: Sequence[str]) -> Host:
            host = Host(folder / name, argv)
            stack.callback(host.end)
            return host

        journal, coordinator = folder / "journal.jsonl", None
        journal.touch()
        if system.coordinator is None:
            stack.enter_context(EtcdServer(data_dir=folder / "etcd", client_port=port))
        else:
            coordinator = start("coordinator", system.coordinator)
        flags = [{**workload, "journal": journal, "replica": index} for index in range(groups)]
        replicas = [start(f"replica-{n}", system.replica(n, flags[n])) for n in range(groups)]
        yield Job(replicas, coordinator, journal, system.has_standby)


def _sleep_until(at: float) -> None:
    time.sleep(max(0.0, at - time.monotonic()))
