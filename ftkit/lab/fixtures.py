"""Fixtures for pytest with which a project breaks its own training script.

In `conftest.py`:

    pytest_plugins = ["ftkit.lab.fixtures"]

Everything that a fixture starts ends with the test. An example is in docs/chaos.md.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdCluster, EtcdServer
from ftkit.lab.chaos.live import Live, Roster
from ftkit.lab.faults import netns
from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.proxy import Proxy
from ftkit.lab.faults.strikes import LOOK_S
from ftkit.lab.job import Launch


@dataclass
class LaunchedJob:
    """A training script under `ftkit launch`, and what may be done to it."""

    launch: Launch
    live: Live
    log: Path
    """Where the output of launch and of all trainers goes."""
    name: str
    """What `ftkit drain` and the others know it by (`--job`)."""

    def wait(self, condition: Callable[[Roster], bool], what: str, timeout_s: float = 60.0) -> Roster:
        """Wait until the job is as wanted, and return how it is; faults that are due are taken back.

        An AssertionError tells of a job that did not come so far, and the end of its output why.
        """
        deadline = time.monotonic() + timeout_s
        while not condition(roster := self.live.look()):
            if time.monotonic() > deadline or self.launch.exit_code is not None:
                raise AssertionError(f"waited in vain for {what}\n{self.launch.last_words(30)}")
            time.sleep(LOOK_S)
        return roster

    def wait_training(self, *names: str, after: int = 0, timeout_s: float = 60.0) -> int:
        """Wait until exactly these groups form a quorum, one later than `after`; return its number."""

        roster = self.wait(
            lambda roster: roster.epoch.id > after and roster.training == set(names),
            f"a quorum of {', '.join(names)}",
            timeout_s,
        )
        return roster.epoch.id

    def strike(self, kind: str, replica_id: str = "", *, lasting: float = 0.0) -> str:
        """Do to a group, at once, what `ftkit chaos` would do; return it in words."""
        names = [target.replica_id for target in self.live.look().targets]
        victim = names.index(replica_id) if replica_id else -1
        return self.live.strike(Fault(at=0.0, kind=kind, victim=victim, lasting=lasting))


@pytest.fixture
def chaos_etcd(tmp_path: Path) -> Iterator[EtcdServer]:
    """An etcd of the test's own: `kill`, `stop`, `freeze`, `thaw`, `wipe`, `start`."""
    with EtcdServer(data_dir=tmp_path / "chaos-etcd") as server:
        yield server


@pytest.fixture
def chaos_etcd_cluster(tmp_path: Path) -> Iterator[EtcdCluster]:
    """Three etcd servers that form a cluster; each of them may be treated badly."""
    with EtcdCluster(tmp_path / "chaos-etcds") as cluster:
        yield cluster


@pytest.fixture
def chaos_proxy() -> Iterator[Callable[..., Proxy]]:
    """Make proxies: `chaos_proxy(target, seed=0)`, see `ftkit.lab.faults.proxy`."""
    with contextlib.ExitStack() as stack:
        yield lambda target, **settings: stack.enter_context(Proxy(target, **settings))


@pytest.fixture
def chaos_machines() -> Iterator[Callable[..., netns.Machines]]:
    """Make machines with a network that can be parted; skips where there are no rights for it."""
    why_not = netns.missing()
    if why_not:
        pytest.skip(why_not)
    with contextlib.ExitStack() as stack:
        yield lambda *hosts, **settings: stack.enter_context(netns.Machines(hosts, **settings))


@pytest.fixture
def chaos_job(tmp_path: Path, chaos_etcd: EtcdServer) -> Iterator[Callable[..., LaunchedJob]]:
    """Run a training script: `chaos_job("train.py", "--lr", 0.1, groups=3, lease_ttl=2)`.

    `groups` replica groups named trainer-0, trainer-1 …; `etcd` (default: that of `chaos_etcd`) is the URL
    that they are given; all other keywords are settings of ftkit. A group that fails is started again.
    """
    with contextlib.ExitStack() as stack:

        def run(
            script: str | Path, *words: object, groups: int = 2, etcd: str = "", **settings: object
        ) -> LaunchedJob:
            job, log = f"chaos-{time.monotonic_ns()}", tmp_path / "launch.log"
            command = ["--groups", groups, "--etcd", etcd or chaos_etcd.url, "--job", job]
            command += ["--restart-delay", 0.2, "--max-restarts", -1, "--grace", 10, "--", script, *words]
            client = stack.enter_context(Etcd(EtcdSettings(endpoints=(chaos_etcd.url,), timeout_s=3.0)))
            launch = stack.enter_context(Launch(command, log=log, settings=settings))
            made = LaunchedJob(launch, Live(client, job), log, job)
            # Before the launch is ended: nobody may stay frozen.
            stack.callback(made.live.lasting.take_back, all=True)
            return made

        yield run
