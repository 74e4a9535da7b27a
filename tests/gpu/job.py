"""A launched job on this machine's GPUs, which a test disturbs from outside."""

import json
import os
import signal
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from ftkit.lab.job import Command, environment
from ftkit.launcher.guardian import die_with_parent
from tests.generated.job import IMPORTS, placement
from tests.gpu.commits import HANG_S, SLOW
from tests.runtime import warm

ROOT = Path(__file__).parents[2]
PATIENCE_S = 2 * HANG_S


@contextmanager
def running(folder, *words, front="plain", **variables):
    """Run Python in a folder, with its output in the file `log` there."""
    folder.mkdir(exist_ok=True)
    env = environment({}) | {"HF_HUB_OFFLINE": "1", "TORCHINDUCTOR_COMPILE_THREADS": "1"} | variables
    with warm.forking(("tests.generated.before_cuda", *IMPORTS.get(front, IMPORTS["plain"]))):
        argv = [sys.executable, *words]
        command = Command(argv, folder / "log", env, cwd=folder, preexec_fn=die_with_parent())
    try:
        yield command
    finally:
        command.process.kill()
        command.process.wait()


def assert_ends_well(command, seconds=PATIENCE_S):
    assert command.process.wait(seconds) == 0, command.last_words(80)


class Job:
    def __init__(self, launcher, folder, groups, ranks):
        self._launcher, self._folder, self.groups, self._ranks = launcher, folder, groups, ranks

    def commits(self, since=0.0):
        """Return the commits of each process by its pid."""
        lines = {int(path.stem): path.read_text().split("\n")[:-1] for path in self._folder.glob("*.commits")}
        found = {
            pid: [one for one in map(json.loads, own) if one["at"] > since] for pid, own in lines.items()
        }
        return {pid: own for pid, own in found.items() if own}

    def trains(self, members, steps=2):
        """Wait until that many replicas commit steps together, and return their pids by their names."""
        since = time.monotonic()
        while True:
            pids = {}
            for pid, own in self.commits(since).items():
                if sum(one["members"] == members for one in own) >= steps:
                    pids.setdefault(own[-1]["replica"], []).append(pid)
            if sum(map(len, pids.values())) == members * self._ranks:
                return dict(sorted(pids.items()))
            is_late = time.monotonic() > since + PATIENCE_S
            if is_late or self._launcher.exit_code is not None:
                stacks = "\n".join(path.read_text() for path in self._folder.glob("*.stacks"))
                raise AssertionError(
                    f"{members} replicas do not train\n{self._launcher.last_words(80)}\n{stacks}"
                )
            time.sleep(0.05)

    def kill_one(self):
        """Kill a rank of the first replica, which is the writer. The others must not restart."""
        victim, *survivors = self.trains(self.groups, steps=4).values()
        os.kill(victim[-1], signal.SIGKILL)
        assert [*self.trains(self.groups - 1).values()] == survivors

    def freeze_one(self):
        *survivors, victim = self.trains(self.groups).values()
        for pid in victim:
            os.kill(pid, signal.SIGSTOP)
        try:
            assert [*self.trains(self.groups - 1).values()] == survivors
        finally:
            for pid in victim:
                os.kill(pid, signal.SIGCONT)

    def kill_all(self):
        for pids in self.trains(self.groups, steps=8).values():
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
        before = self.commits().keys()
        self.trains(self.groups)
        resumed = [own[0]["step"] for pid, own in self.commits().items() if pid not in before]
        assert min(resumed) > 5, "the job must resume from a checkpoint"

    def finish(self):
        self.trains(self.groups)
        (self._folder / SLOW).unlink()
        assert_ends_well(self._launcher, 2 * PATIENCE_S)


@contextmanager
def launched(folder, script, *, groups, ranks=1, front="plain"):
    """Start a script that calls `commits.follow`."""
    folder.mkdir()
    (folder / SLOW).touch()
    flags, visible = placement(groups, ranks)
    flags += ["--checkpoint-dir=checkpoints", "--checkpoint-every=5", "--lease-ttl=3"]
    with running(
        folder, "-m", "ftkit.cli.main", "launch", *flags, "--", *script, front=front, **visible
    ) as launcher:
        yield Job(launcher, folder, groups, ranks)
