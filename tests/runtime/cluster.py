"""Run replica groups as real processes for end-to-end tests."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from ftkit.etcd.ports import free_ports
from ftkit.lab.faults.orders import Orders
from ftkit.lab.processes import keepers_of
from tests.runtime import warm

TRAINER = Path(__file__).with_name("trainer.py")


class Group:
    """One process of one replica group."""

    def __init__(
        self,
        folder: Path,
        replica_id: str,
        env: dict[str, str],
        args: tuple[str, ...],
        wrap: Callable[..., list[str]] | None = None,
        loaded: tuple[str, ...] = (),
    ) -> None:
        self.replica_id = replica_id
        self.log = folder / f"{replica_id}-{time.monotonic_ns()}.jsonl"
        self.started = time.monotonic()
        self._rows: list[dict] = []
        self._read = 0
        environment = {**os.environ, "OMP_NUM_THREADS": "1", **env, "FTKIT_REPLICA_ID": replica_id}
        self.log.touch()
        self.log.with_suffix(".err").touch()
        if wrap is None:
            self.process = warm.start([*args], environment, self.log, self.log.with_suffix(".err"), loaded)
            return
        with self.log.open("wb") as out, self.log.with_suffix(".err").open("wb") as err, warm.forking(loaded):
            command = wrap(replica_id, sys.executable, *args)
            self.process = subprocess.Popen(command, stdout=out, stderr=err, env=environment)

    def rows(self) -> list[dict]:
        """Return all complete output lines so far, reading only the new ones."""
        with self.log.open("rb") as file:
            file.seek(self._read)
            new = file.read()
        new = new[: new.rfind(b"\n") + 1]
        self._read += len(new)
        for line in new.decode().splitlines():
            # `print` writes the newline separately, so the rows of two threads can share a line. Gloo of
            # torch 2.8 adds its own text.
            start = 0
            while (start := line.find("{", start)) >= 0:
                row, start = json.JSONDecoder().raw_decode(line, start)
                self._rows.append(row)
        return self._rows

    def steps(self, since: float = 0.0) -> list[dict]:
        return [r for r in self.rows() if "ok" in r and r["t"] > since]

    def commits(self, since: float = 0.0, n: int | None = None) -> list[dict]:
        return [r for r in self.steps(since) if r["ok"] and n in (None, r["n"])]

    def events(self, kind: str) -> list[dict]:
        return [r for r in self.rows() if r.get("event") == kind]

    def stderr(self) -> str:
        return self.log.with_suffix(".err").read_text()

    @property
    def alive(self) -> bool:
        return self.process.poll() is None

    def signal(self, number: signal.Signals) -> float:
        """Send a signal and return the time just before it, since the receiver may preempt this process."""
        now = time.monotonic()
        self.process.send_signal(number)
        return now

    def keeper_pid(self) -> int:
        keepers = keepers_of(self.process.pid)
        assert keepers, "no keeper among the children"
        return keepers[0]


class Cluster:
    """The replica groups of one job. The cluster stops every process that it started."""

    def __init__(self, folder: Path, etcd: str, job: str, **settings: object) -> None:
        self.folder = folder
        self.until = folder / "until"
        self.trainer = TRAINER
        self.env = {"FTKIT_ETCD": etcd, "FTKIT_JOB": job}
        self.env["FTKIT_REHEARSE"] = "1"  # By default, a joiner's stages would depend on the machine's load.
        self.env |= {f"FTKIT_{k.upper()}": str(v) for k, v in settings.items()}
        self.groups: list[Group] = []
        self.orders = Orders(folder)
        """The faults to inject into trainers that are started with `inside=True`."""
        self.wrap: Callable[..., list[str]] | None = None
        """A function from a replica id and a command to the command that runs it on another host."""
        self.loaded: tuple[str, ...] = ()
        """Slow modules other than torch that the fork server imports for the trainers."""

    def train_with(self, script: str) -> None:
        """Run this source code instead of the usual trainer from now on."""
        self.trainer = self.folder / "script.py"
        self.trainer.write_text(script)

    def hold_at(self, step: int | None) -> None:
        """Make the trainers pause once they have reached this step. None lets them continue.

        A job with a fixed number of steps then cannot end before the test has injected its fault.
        """
        new = self.folder / "hold.new"
        new.write_text(str(sys.maxsize if step is None else step))
        new.replace(self.folder / "hold")

    def start(self, name: str, *args: object, inside: bool = False, **settings: object) -> Group:
        env = {**self.env, **{f"FTKIT_{k.upper()}": str(v) for k, v in settings.items()}}
        arguments = (str(self.trainer), "--until", str(self.until), *map(str, args))
        if inside:
            arguments = ("-m", "ftkit.lab.faults.inside", "--orders", str(self.folder), *arguments)
        group = Group(self.folder, name, env, arguments, self.wrap, self.loaded)
        self.groups.append(group)
        return group

    def start_ranks(self, name: str, *args: object, inside: bool = False, ranks: int = 2) -> list[Group]:
        """Start all ranks of a group, as torchrun would."""
        port, made = free_ports(1)[0], []
        if self.trainer == TRAINER:  # Its ranks stand for the shards of one model, so their weights differ.
            self.env.setdefault("FTKIT_REPLICATED_RANKS", "0")
        for rank in range(ranks):
            variables = {"RANK": rank, "WORLD_SIZE": ranks, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
            self.env.update({k: str(v) for k, v in variables.items()})
            made.append(self.start(name, *args, inside=inside))
        return made

    def start_all(self, num: int, *args: object, inside: bool = False, **settings: object) -> list[Group]:
        groups = [self.start(f"trainer-{i}", *args, inside=inside, **settings) for i in range(num)]
        self.wait_together(groups)
        return groups

    def wait_together(self, groups: list[Group], commits: int = 5, since: float = 0.0) -> None:
        self.wait(
            lambda: all(len(g.commits(since, len(groups))) >= commits for g in groups),
            "all groups to commit together",
            groups,
        )

    def wait(
        self,
        condition: Callable[[], bool],
        what: str,
        alive: list[Group] | None = None,
        timeout: float = 60.0,
    ) -> None:
        deadline = time.monotonic() + timeout
        while not condition():
            for g in alive or []:
                assert g.alive, f"{g.replica_id} ended with {g.process.returncode}: {g.stderr()[-2000:]}"
            if time.monotonic() > deadline:
                tails = "\n".join(
                    f"{g.replica_id}: {g.rows()[-6:]}\n{g.stderr()[-1500:]}" for g in self.groups
                )
                raise AssertionError(f"waited {timeout} s in vain for {what}\n{tails}")
            time.sleep(0.03)

    def finish(self, groups: list[Group]) -> list[dict]:
        """Make all groups finish now, and return their last output rows."""
        self.until.touch()
        return self.wait_end(groups)

    def wait_end(self, groups: list[Group], timeout: float = 90.0) -> list[dict]:
        """Wait until all groups have finished their steps, and return their last output rows."""
        self.wait(lambda: not any(g.alive for g in groups), "all to end", timeout=timeout)
        for g in groups:
            assert g.process.returncode == 0, (g.replica_id, g.process.returncode, g.stderr()[-2000:])
        return [next(r for r in g.rows() if r.get("done")) for g in groups]

    def check_versions(self) -> None:
        """Check that each version has one hash across all processes that ever ran (I1)."""
        seen: dict[str, str] = {}
        for g in self.groups:
            for r in g.commits():
                if r["version"].startswith("-"):
                    continue
                assert seen.setdefault(r["version"], r["hash"]) == r["hash"], (g.replica_id, r)

    def end(self) -> None:
        """Stop all trainers before killing any, so that none logs a failed step after another's death."""
        for g in self.groups:
            if g.alive:
                g.process.send_signal(signal.SIGSTOP)
        for g in self.groups:
            if g.alive:
                g.process.kill()
            g.process.wait()


def longest_gap(commits: list[dict], since: float, until: float) -> float:
    """Return the most seconds between two consecutive commits around a time interval."""
    times = [r["t"] for r in commits]
    return max(b - a for a, b in itertools.pairwise(times) if b > since and a < until)
