"""A test job on this host, with fault injection for its processes, its etcd and its network.

The trainers' journals show which groups are healthy, and therefore which group may be targeted next.
"""

from __future__ import annotations

import math
import secrets
import time
from functools import partial
from pathlib import Path

from ftkit.lab.faults.kinds import PARTITIONS, TABLE, TOTAL
from ftkit.lab.faults.netns import Machines
from ftkit.lab.faults.plan import Fault, may_strike
from ftkit.lab.faults.proxy import Proxy
from ftkit.lab.faults.strikes import NoEffect, Undo, confirm
from ftkit.lab.job import JOB, LocalJob, Setup, find_script
from ftkit.lab.journal import Line
from ftkit.lab.processes import Victim, is_trainer, keepers_of
from scripts.chaos_etcd import ChaosServers
from scripts.chaos_gauges import Gauges

ETCD = "etcd"
"""The name that is used as a fault's target if the fault hits etcd or all replica groups.

The simulated host that runs etcd and its proxies has this name too.
"""
GAUGE_EVERY_S = 5.0
AFTER_WIPE_S = 3.0
"""How long the keepers get to find an empty etcd and to log that, before a total loss may kill them all."""
NO_EFFECT = "no-effect"
"""The kind of the journal's line that withdraws the previous fault of the same replica."""


def trainer(
    folder: Path, step_time_s: float, sync_every: int | None = None, plan: int = 0
) -> tuple[object, ...]:
    """Return the script and arguments that each rank runs to train a small language model.

    With `sync_every`, the replicas train independently and synchronize only once in that many steps. `plan`
    is the `planned_world_size`, or 0 for the shrinking batch.
    """
    return (
        *(find_script(), "--width", 32, "--layers", 1, "--context", 32, "--batch-size", 4),
        *("--steps", 10_000_000, "--decay-steps", 10_000, "--eval-every", 0, "--hash-every", 1),
        *("--log-samples", "--step-time", step_time_s, "--log-jsonl", folder / "journal"),
        *(() if sync_every is None else ("--sync-every", sync_every)),
        *(("--planned-world-size", plan, "--float64") if plan else ()),  # The weights will be compared.
    )


class ChaosJob(LocalJob):
    """A local job that supports every kind of fault."""

    etcd: ChaosServers

    def __init__(
        self,
        setup: Setup,
        *,
        machines: bool = False,
        etcd_servers: int = 1,
        etcd_auth: bool = False,
        **link: float,
    ) -> None:
        """Prepare the job without starting it.

        If `machines` is True, each group runs on a simulated host, which is a network namespace.
        `netns.missing` tells whether that is possible here. `link` holds the bandwidth and latency arguments
        of `Machines`.
        """
        super().__init__(setup, ChaosServers(setup.folder / "etcd", JOB, num=etcd_servers, auth=etcd_auth))
        self.gauges = Gauges()
        self._machines = Machines((ETCD, *self.names), ["net"], **link) if machines else None
        self._token = secrets.token_hex(32)
        self._ways: dict[str, Proxy] = {}
        """One TCP proxy per replica group, placed between that group and etcd.

        Separate proxies let a network fault hit one group only.
        """
        self._next_reading = 0.0
        self._drains_all_hangs = False
        self._emptied_at = -math.inf
        """When etcd has last returned from a wipe."""

    def start(self) -> None:
        """Start etcd and all replica groups.

        If hosts are simulated (`machines=True`), the calling thread moves permanently into the network
        namespace of etcd's host.
        """
        host = "127.0.0.1"
        if self._machines is not None:
            self._ends.enter_context(self._machines)
            self._machines.enter(ETCD)
            host = self._machines.address(ETCD)
        self.start_etcd()
        for index, name in enumerate(self.names):
            self._ways[name] = self._ends.enter_context(Proxy(*self.etcd.urls, seed=index, host=host))
            self.start_again(name)

    def start_again(self, name: str) -> None:
        """Start or restart a replica group, and connect it to etcd through the group's own proxy."""
        user = self.etcd.user or None
        if self._machines is None:
            self.launch(name, self._ways[name].urls, etcd_user=user)
        else:
            address = self._machines.address(name)
            wrap = self._machines.command(name)
            settings = {"bind": address, "advertise": address, "token": self._token, "etcd_user": user}
            self.launch(name, self._ways[name].urls, wrap=wrap, **settings)

    def look(self) -> list[Line]:
        """Read the new log lines and return them, like `LocalJob.look`.

        Every `GAUGE_EVERY_S` seconds, also measure the resource usage of the job's processes, to detect
        leaks.
        """
        lines = super().look()
        now = time.monotonic()
        if now >= self._next_reading:
            self._next_reading = now + GAUGE_EVERY_S
            self._drain_hung(now)
            for name in self.names:
                life = self.history.newest_life(name)
                if life is not None:
                    self.gauges.look(name, life.pid, now)
                    for keeper in keepers_of(life.pid):
                        self.gauges.look(f"keeper of {name}", keeper, now)
        return lines

    # -- faults --------------------------------------------------------------------------------------

    def end_faults(self) -> None:
        """Undo all lasting faults, and drain each replica that hangs or is about to."""
        self.lasting.take_back(all=True)
        self._drains_all_hangs = True

    def _drain_hung(self, now: float) -> None:
        """Drain a trainer that hangs between two steps, because its keeper would wait ten times `timeout`."""
        drained = {line.pid for line in self.history.faults if line.kind == "SIGTERM"}
        for line in self.history.faults:
            is_due = line.phase == "loader" and now > line.monotonic + 2 * self.setup.timeout
            if line.kind == "hang" and line.pid not in drained and (is_due or self._drains_all_hangs):
                hung = Victim(
                    line.replica, line.pid, self._faults, partial(is_trainer, line.pid, line.replica)
                )
                hung.strike("drain", may_be_dead=True)

    def ready_for(self, fault: Fault) -> bool:
        """Return whether the fault may be injected now.

        A fault has to wait if it would disable the last replica group that has the latest training state. A
        total loss waits for the first checkpoint, and until the keepers can have noticed a wipe of etcd.
        """
        newest = self.history.newest()
        hides_wipe = time.monotonic() < self._emptied_at + AFTER_WIPE_S
        if fault.kind in TOTAL and (hides_wipe or not self.history.events("checkpoint")):
            return False
        return newest is not None and may_strike(
            fault,
            self.name_of(fault),
            steady=not fault.calm or self.together(),
            suffering=self.lasting.victims | self.waiting,
            holding=self.fit() & set(newest.members),
            keep=self.setup.min_replicas,
        )

    def name_of(self, fault: Fault) -> str:
        """Return the name of the group that a fault targets, or `ETCD`."""
        return ETCD if fault.victim < 0 else self.names[fault.victim]

    def strike(self, fault: Fault) -> str:
        """Inject a fault of any kind, and return a description of the fault.

        A temporary fault, such as a network partition, is undone by a later call of `look`.
        """
        kind = fault.kind
        name = self.name_of(fault)
        if TABLE[kind].act:
            return super().strike(fault)
        self.note("fault", kind=kind, replica="" if fault.victim < 0 else name)
        try:
            self.lasting.add(fault.lasting, name, self._inject(fault, name))
        except NoEffect:
            self.note("fault", kind=NO_EFFECT, replica="" if fault.victim < 0 else name)
            raise
        return str(fault)

    def _inject(self, fault: Fault, name: str) -> Undo | None:
        kind = fault.kind
        undo: Undo | None
        if kind in TOTAL:
            victims = [*map(self.victim, self.names)]
            for part in ("kill-keeper", "lose-machine"):  # No keeper may live to report a peer's death.
                for victim in victims:
                    victim.strike(part, may_be_dead=True)
            undo = self.etcd.strike("etcd-wipe", fault.chance) if fault.lasting else None
        elif kind in PARTITIONS:
            assert self._machines is not None, "partitions need network namespaces"
            away = self.names[(len(self.names) + 1) // 2 :] if kind == "part-halves" else (name,)
            near = {*self.names, *(() if kind == "part-data" else (ETCD,))}.difference(away)
            undo = self._machines.cut(away, near)
        elif TABLE[kind].whom == "network":
            undo = self._disturb(name, fault)
        elif kind == "etcd-wipe":
            undo = partial(self._end_wipe, self.etcd.strike(kind, fault.chance, name))
        else:
            undo = self.etcd.strike(kind, fault.chance, name)
        return undo

    def _end_wipe(self, restart: Undo | None) -> None:
        assert restart is not None, "a wipe has stopped etcd"
        restart()
        self._emptied_at = time.monotonic()

    def _disturb(self, name: str, fault: Fault) -> Undo | None:
        """Inject a fault between a group and etcd, and wait until it has hit some of the group's traffic."""
        proxy = self._ways[name]
        lease_ttl = self.setup.lease_ttl
        before = proxy.num_hits
        undo = proxy.strike(fault.kind, fault.chance, lease_ttl)

        def has_hit() -> bool:
            self.look()
            return proxy.num_hits > before

        confirm(has_hit, f"{fault.kind} hit no traffic of {name}", undo, 3 * lease_ttl)
        return undo
