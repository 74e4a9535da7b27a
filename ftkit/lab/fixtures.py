"""Pytest fixtures that let a project test its own training script under faults.

Enable them in `conftest.py`:

    pytest_plugins = ["ftkit.lab.fixtures"]

Everything that a fixture starts is stopped when the test ends. See docs/faults.md for an example.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from ftkit.errors import ConfigError, EtcdError
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdCluster, EtcdServer
from ftkit.lab.chaos.live import Live, Roster, lease_ttl_of, why_impossible
from ftkit.lab.faults import netns
from ftkit.lab.faults.kinds import LONG, SHORT, TABLE
from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.proxy import Proxy
from ftkit.lab.faults.strikes import LOOK_S, NoEffect, confirm
from ftkit.lab.job import Launch

LEASES = {SHORT: 0.4, LONG: 2.0}
"""The default duration of a temporary fault, as a multiple of the job's lease TTL."""


@dataclass
class LaunchedJob:
    """A training script that runs under `ftkit launch`, with methods to inject faults into it."""

    launch: Launch
    live: Live
    log: Path
    """The file that receives the output of the launcher and of all trainers."""
    name: str
    """The job name to pass as `--job` to `ftkit drain` and the other commands."""

    def wait(self, condition: Callable[[Roster], bool], what: str, timeout_s: float = 60.0) -> Roster:
        """Poll the job's membership in etcd until `condition` accepts it, and return that `Roster`.

        A timeout or an exit of the launcher raises AssertionError. The error includes the last lines of the
        job's output.
        """
        deadline = time.monotonic() + timeout_s
        while not condition(roster := self.live.look()):
            if time.monotonic() > deadline or self.launch.exit_code is not None:
                raise AssertionError(f"gave up waiting for {what}\n{self.launch.last_words(30)}")
            time.sleep(LOOK_S)
        return roster

    def wait_training(self, *names: str, after: int = 0, timeout_s: float = 60.0) -> int:
        """Wait until exactly the named replica groups form a quorum, and return the quorum's id.

        The id must be above `after`. Pass the id from before a fault to wait for a new quorum.
        """

        roster = self.wait(
            lambda roster: roster.epoch.id > after and roster.training == set(names),
            f"a quorum of {', '.join(names)}",
            timeout_s,
        )
        return roster.epoch.id

    def strike(
        self, kind: str, replica_id: str = "", *, lasting: float = 0.0, timeout_s: float = 60.0
    ) -> str:
        """Inject a fault into a replica group, wait until it has taken effect, and return its description.

        Args:
            kind: one of the fault kinds that `ftkit chaos` accepts.
            replica_id: the group to hit; by default, the first one.
            lasting: the seconds after which a temporary fault ends. 0 selects the kind's default.
            timeout_s: how long the script may take to leave after a drain, or to reach the fault's phase.

        Raises:
            ConfigError: this job cannot have such a fault.
            NoEffect: the fault did not take effect.
        """
        roster = self.live.look()
        if reason := why_impossible(kind, roster):
            raise ConfigError(reason)
        if replica_id and not TABLE[kind].whom:
            raise ConfigError(f"{kind} hits all replicas; omit the name {replica_id!r}")
        names = [target.replica_id for target in roster.targets]
        if replica_id and replica_id not in names:
            why = roster.why_not.get(replica_id, f"the job's members are {names}")
            raise ConfigError(f"{kind} cannot hit {replica_id!r}: {why}")
        victim = names.index(replica_id) if replica_id else 0
        lasting = self._duration(kind, lasting)
        text = self.live.strike(Fault(at=0.0, kind=kind, victim=victim, lasting=lasting))
        if TABLE[kind].lasts:  # The fault ends on time, whatever the test does meanwhile.
            threading.Thread(target=self._end_faults, name="chaos timer", daemon=True).start()
        if TABLE[kind].phase:
            self.live.confirm_requests(timeout_s)
        if kind == "drain":
            old = roster.targets[victim]
            confirm(
                lambda: all(member.incarnation != old.incarnation for member in self.live.look().members),
                f"{old.replica_id} did not leave the job after SIGTERM",
                timeout_s=timeout_s,
            )
        return text

    def _duration(self, kind: str, lasting: float) -> float:
        if lasting < 0:
            raise ConfigError(f"`lasting` must not be negative, got {lasting}")
        if not TABLE[kind].lasts or (lasting and kind != "expire-lease"):
            return lasting
        try:
            lease_ttl = lease_ttl_of(self.live.etcd, self.name)
        except EtcdError as error:
            raise NoEffect(f"{kind} needs the job's lease TTL from etcd: {error}") from error
        if not lease_ttl:
            raise NoEffect(f"{kind} needs the job's lease TTL, but no member has a lease")
        if 0 < lasting <= lease_ttl:
            raise ConfigError(f"a lease of {lease_ttl} s may outlast {lasting=:g}; raise or omit `lasting`")
        return lasting or LEASES[TABLE[kind].lasts] * lease_ttl

    def _end_faults(self) -> None:
        while self.live.lasting:
            time.sleep(LOOK_S)
            self.live.lasting.take_back()


@pytest.fixture
def chaos_etcd(tmp_path: Path) -> Iterator[EtcdServer]:
    """Provide a private etcd server with the methods `kill`, `stop`, `freeze`, `thaw`, `wipe` and `start`."""
    with EtcdServer(data_dir=tmp_path / "chaos-etcd") as server:
        yield server


@pytest.fixture
def chaos_etcd_cluster(tmp_path: Path) -> Iterator[EtcdCluster]:
    """Provide a cluster of three etcd servers, each of which can be made to fail."""
    with EtcdCluster(tmp_path / "chaos-etcds") as cluster:
        yield cluster


@pytest.fixture
def chaos_proxy() -> Iterator[Callable[..., Proxy]]:
    """Provide a factory for proxies: `chaos_proxy(target, seed=0)`. See `ftkit.lab.faults.proxy`."""
    with contextlib.ExitStack() as stack:
        yield lambda target, **settings: stack.enter_context(Proxy(target, **settings))


@pytest.fixture
def chaos_machines() -> Iterator[Callable[..., netns.Machines]]:
    """Provide a function that creates simulated hosts, for tests of network partitions.

    The hosts are network namespaces. The test is skipped if this machine cannot create namespaces.
    """
    if why_not := netns.missing():
        pytest.skip(why_not)
    with contextlib.ExitStack() as stack:
        yield lambda *hosts, **settings: stack.enter_context(netns.Machines(hosts, **settings))


@pytest.fixture
def chaos_job(tmp_path: Path, chaos_etcd: EtcdServer) -> Iterator[Callable[..., LaunchedJob]]:
    """Provide a function that runs a script: `chaos_job("train.py", "--lr", 0.1, groups=3, lease_ttl=2)`.

    It starts `groups` replica groups named trainer-0, trainer-1 and so on. `etcd` is the URL that they
    connect to (default: the `chaos_etcd` server). `injector=True` allows hangs and kills during a save. All
    other keywords are ftkit settings. A group that fails is restarted.
    """
    with contextlib.ExitStack() as stack:

        def run(
            script: str | Path,
            *words: object,
            groups: int = 2,
            etcd: str = "",
            injector: bool = False,
            **settings: object,
        ) -> LaunchedJob:
            job = str(settings.pop("job", f"chaos-{time.monotonic_ns()}"))
            log = tmp_path / "launch.log"
            command = [
                *("--groups", groups, "--etcd", etcd or chaos_etcd.url, "--job", job),
                *("--restart-delay", 0.2, "--max-restarts", -1, "--grace", 10, "--"),
                *(("-m", "ftkit.lab.faults.inside") if injector else ()),
                *(script, *words),
            ]
            client = stack.enter_context(Etcd(EtcdSettings(endpoints=(chaos_etcd.url,), timeout_s=3.0)))
            launch = stack.enter_context(Launch(command, log=log, settings=settings))
            made = LaunchedJob(launch, Live(client, job), log, job)
            # This runs before the launcher is stopped, so that no process stays frozen.
            stack.callback(made.live.close)
            return made

        yield run
