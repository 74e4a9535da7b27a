"""Hosts that receive preemption notices and are killed."""

from __future__ import annotations

import contextlib
import random
import signal
import time
from dataclasses import astuple, dataclass
from pathlib import Path

import psutil

from tests.conftest import wait_until
from tests.frameworks.conftest import FRAMEWORKS
from tests.runtime.cluster import Cluster, Group
from tests.support.checkpoint_job import Job


@dataclass(frozen=True)
class Case:
    front_end: str = "plain"
    moment: str = "step"
    workers: str = "fork"
    layout: str = "single"
    signals: str = "TERM+HUP"
    receivers: str = "processes"
    hosts: str = "all"
    step: int = 2
    kill_after_ms: int | None = None
    """The length of a short notice, or None for one that is long enough."""

    @classmethod
    def of(cls, seed: int) -> Case:
        choose = random.Random(seed).choice
        front_end = ["plain", "lightning", "trainer", "fabric", "accelerate"][seed % 5]
        can_shard = front_end not in ("trainer", "accelerate")  # They shard only on a GPU.
        # Few seeds combine these with a framework, which each worker would have to import.
        rare = ["spawn", "forkserver"] if front_end == "plain" or seed < 20 else ["fork"] * 2
        return cls(
            front_end,
            moment=["validation", "step", "heal", "save", "setup"][(seed + seed // 5) % 5],
            workers=choose(["", "", *["fork"] * 8, *rare]),
            layout=choose(["single"] * 4 + ["copies"] + ["sharded"] * can_shard),
            signals=choose(["TERM", "HUP", "TERM+HUP"]),
            receivers=choose(["ranks", "processes", "processes"]),
            hosts=choose(["one", "all", "all"]),
            step=choose(range(1, 8)),
            kill_after_ms=choose([None, None, None, choose(range(400))]),
        )

    def __str__(self) -> str:
        return "-".join(map(str, astuple(self)))


def with_descendants(pids: list[int]) -> list[psutil.Process]:
    found = []
    for pid in pids:
        with contextlib.suppress(psutil.NoSuchProcess):
            found += [*psutil.Process(pid).children(recursive=True), psutil.Process(pid)]
    return found


def send(processes: list[psutil.Process], *numbers: int) -> None:
    for process in processes:
        for number in numbers:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)


class Hosts(Job):
    """Two hosts with one replica each."""

    def __init__(self, cluster: Cluster, etcd_url: str, case: Case) -> None:
        super().__init__(cluster, etcd_url)
        self.case = case
        cluster.trainer = Path(__file__).parents[1] / "preemption/script.py"
        cluster.loaded = FRAMEWORKS if case.front_end != "plain" else ()
        cluster.env |= {"FTKIT_EXPECTED_REPLICAS": "2"}
        cluster.env |= {"FTKIT_TIMEOUT": "200", "FTKIT_JOIN_TIMEOUT": "200"}
        cluster.env["FTKIT_CHECKPOINT_EVERY"] = str(case.step if case.moment == "save" else 0)

    def boot(self, host: int, moment: str = "") -> list[Group]:
        case, name = self.case, f"trainer-{host}"
        args = ["--front-end", case.front_end, "--moment", moment, "--step", case.step]
        args += ["--workers", case.workers] * bool(moment) + ["--shard"] * (case.layout == "sharded")
        if case.layout == "single":
            return [self.cluster.start(name, *args)]
        return self.cluster.start_ranks(name, *args)

    def wait(self, condition, what: str, alive: list[Group] | None = None) -> None:
        self.cluster.wait(condition, what, alive, 200)

    def train(self, ranks: list[Group], steps: int) -> None:
        now = time.monotonic()
        self.wait(lambda: all(len(one.commits(now)) >= steps for one in ranks), "more steps", ranks)

    def notify(self, ranks: list[Group]) -> None:
        pids = [one.process.pid for one in ranks]
        receivers = (
            with_descendants(pids) if self.case.receivers == "processes" else map(psutil.Process, pids)
        )
        send([*receivers], *(signal.Signals[f"SIG{name}"] for name in self.case.signals.split("+")))

    def expect_exit(self, ranks: list[Group]) -> None:
        self.wait(lambda: not any(one.alive for one in ranks), "the exit")
        for one in ranks:
            assert one.process.returncode == 0, one.stderr()[-3000:]

    def kill(self, ranks: list[Group]) -> None:
        """Kill all but the keepers, which spare the test the wait for the leases."""
        for process in with_descendants([one.process.pid for one in ranks if one.alive])[::-1]:
            with contextlib.suppress(psutil.NoSuchProcess):
                if "ftkit.keeper" not in process.cmdline():
                    process.kill()
        wait_until(lambda: not any(one.alive for one in ranks))
