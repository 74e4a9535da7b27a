"""Start members in their own processes, inject seeded faults, and check what the members have seen."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

from ftkit.etcd.embedded import EtcdServer
from tests.conftest import wait_until
from transport.closing import Closing


class Process:
    """One start of `member.py`."""

    def __init__(self, name: str, log: Path, environment: dict[str, str]) -> None:
        self.name, self.log, self.started_at = name, log, time.monotonic()
        words = [sys.executable, str(Path(__file__).with_name("member.py")), name]
        with log.open("w") as out, log.with_suffix(".err").open("w") as err:
            self.popen = subprocess.Popen(
                words, stdin=subprocess.PIPE, stdout=out, stderr=err, env=environment, bufsize=0
            )

    def said(self, key: str) -> list[dict[str, Any]]:
        lines = self.log.read_text(encoding="utf-8").split("\n")[:-1]
        return [line for line in map(json.loads, lines) if key in line]

    def sees(self) -> dict[str, int]:
        return next((line["members"] for line in reversed(self.said("id"))), {})

    def signal(self, number: signal.Signals) -> None:
        self.popen.send_signal(number)


class Crowd(Closing):
    """The processes of one job. `live` holds those that have been neither killed nor told to leave."""

    def __init__(self, folder: Path, etcd: str, job: str) -> None:
        self._folder = folder
        self._environment = {**os.environ, "FTKIT_ETCD": etcd, "FTKIT_JOB": job}
        self.all: list[Process] = []
        self.live: list[Process] = []

    def start(self, name: str) -> Process:
        process = Process(name, self._folder / f"{len(self.all)}-{name}.log", self._environment)
        self.all.append(process)
        self.live.append(process)
        return process

    def kill(self, process: Process) -> None:
        self.live.remove(process)
        process.popen.kill()
        process.popen.communicate()

    def dismiss(self, process: Process) -> None:
        self.live.remove(process)
        process.popen.communicate(timeout=60)
        assert process.popen.returncode == 0, process.log

    def settle(self, *processes: Process) -> None:
        """Wait until the processes, by default all live ones, see exactly each other."""
        expected = {process.name: process.popen.pid for process in processes or self.live}
        wait_until(
            lambda: all(process.sees() == expected for process in processes or self.live),
            90,
            f"a quorum of {expected}; the logs are in {self._folder}",
        )

    def close(self) -> None:
        for process in self.all:
            if process.popen.returncode is None:
                process.popen.kill()
                process.popen.communicate()


def violations(histories: list[tuple[float, list[dict[str, Any]]]]) -> list[str]:
    """Check the quorums that each process has seen. A history begins with the time of the process's start."""
    found, lists = [], {}
    everything = [line for _, lines in histories for line in lines]
    for started_at, lines in histories:
        highest = max((line["id"] for line in everything if line["time"] < started_at), default=0)
        for line in lines:
            if lists.setdefault(line["id"], line["members"]) != line["members"]:
                found.append(f"quorum {line['id']} has two lists")
            if line["id"] <= highest:
                found.append(f"quorum {line['id']} came after {highest}")
            highest = line["id"]
    return found


_WEIGHTS = {"join": 7, "kill": 3, "leave": 3, "freeze": 4, "etcd-kill": 1, "etcd-freeze": 1, "etcd-wipe": 0.5}


def storm(crowd: Crowd, etcd: EtcdServer, seed: int, num_faults: int) -> Counter[str]:
    """Inject faults that overlap. After every tenth, the live members must find each other again.

    Freezes and outages last up to two lease times, so that some are noticed and some are not.
    """
    rng, done, thaws = random.Random(seed), Counter[str](), dict[Process, float]()
    for name in "abc":
        crowd.start(name)
    crowd.settle()
    while done.total() < num_faults:
        (kind,) = rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
        free = sorted(set("abcdef") - {process.name for process in crowd.live})
        awake = [process for process in crowd.live if process not in thaws]
        if kind == "join" and free:
            crowd.start(rng.choice(free))
        elif kind == "kill" and awake:
            crowd.kill(rng.choice(awake))
        elif kind == "leave" and awake:
            crowd.dismiss(rng.choice(awake))
        elif kind == "freeze" and awake:
            victim = rng.choice(awake)
            victim.signal(signal.SIGSTOP)
            thaws[victim] = time.monotonic() + rng.uniform(0.5, 4)
        elif kind.startswith("etcd"):
            _outage(etcd, kind, rng.uniform(0.2, 4))
        else:
            continue
        done[kind] += 1
        time.sleep(rng.uniform(0, 0.8))
        is_pause = done.total() % 10 == 0 or done.total() == num_faults
        for process in [p for p, until in thaws.items() if is_pause or until < time.monotonic()]:
            time.sleep(max(0.0, thaws.pop(process) - time.monotonic()))
            process.signal(signal.SIGCONT)
        if is_pause:
            crowd.settle()
    return done


def _outage(etcd: EtcdServer, kind: str, seconds: float) -> None:
    {"etcd-kill": etcd.kill, "etcd-freeze": etcd.freeze, "etcd-wipe": etcd.wipe}[kind]()
    time.sleep(seconds)
    (etcd.thaw if kind == "etcd-freeze" else etcd.start)()
