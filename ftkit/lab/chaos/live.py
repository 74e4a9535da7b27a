"""Inject planned faults into a job that is already running, by finding its processes on this host.

The member records in etcd give each member's host and pid. A process is left alone if it is on another host
or cannot be verified to be that member. This module restarts nothing; that is up to the job's launcher.

`ftkit chaos` draws its durations from the seed: 0.1 to 0.7 times `lease_ttl` for a `blink`, and 1.5 to 3
times `lease_ttl` for the longer ones. It does not wait for a drained replica to leave. It tries a fault that
has no effect ten times, and then counts it as skipped.
"""

from __future__ import annotations

import contextlib
import socket
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec

from ftkit.core.model import Quorum, Record
from ftkit.dashboard.job import read
from ftkit.errors import ConfigError, EtcdError
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys
from ftkit.lab.faults.kinds import FROM_OUTSIDE, ON_REQUEST, SICK, TABLE
from ftkit.lab.faults.orders import Orders, order_for
from ftkit.lab.faults.plan import Fault, may_strike
from ftkit.lab.faults.servers import revoke
from ftkit.lab.faults.strikes import CONFIRM_S, LOOK_S, Lasting, NoEffect, Undo, confirm
from ftkit.lab.journal import write
from ftkit.lab.processes import Victim, keepers_of, variables_of

STEADY_S = 1.0
"""How many seconds a quorum must include all live replicas before the job counts as recovered.

Most faults wait for that recovery before they are injected.
"""
PENDING_S = 30.0
"""How many seconds a trainer has to inject a requested fault before another kind of fault may cancel it.

A requested fault happens only when the trainer reaches a given phase, such as saving a checkpoint.
"""


class Roster(msgspec.Struct, frozen=True, kw_only=True):
    """The replicas that belong to a job at one moment, as read from etcd.

    Faults can only reach replicas on this host, so the roster also records which replicas are out of reach.
    """

    members: tuple[Record, ...] = ()
    """The member records, sorted by name."""
    why_not: dict[str, str] = {}
    """The replicas that faults cannot reach, as a dict from replica id to reason.

    A typical reason is that the replica runs on another host. All other replicas run on this host, and their
    processes have been verified.
    """
    epoch: Quorum = Quorum(id=0, members=())
    """The current quorum, which is the set of replicas that train together. Its id is 0 if there is none."""
    committed: frozenset[object] = frozenset()
    """The replicas that have committed a step in the current quorum.

    Each entry is an incarnation: an id that changes whenever the replica restarts. The set comes from
    periodically published statistics, so it lags by a few seconds.
    """
    trains_locally: bool = False
    """Whether the job uses DiLoCo or LocalSGD."""
    saves: bool = False
    """Whether the job has stored a checkpoint, so that it can survive the loss of all replicas."""

    @property
    def training(self) -> set[str]:
        """The ids of the replicas that are alive and belong to the current quorum."""
        return {m.replica_id for m in self.members if self.epoch.names(m.replica_id, m.incarnation)}

    @property
    def holding(self) -> set[str]:
        """The ids of the quorum's replicas that are known to have the latest training state.

        Such a replica either had the latest state when the quorum formed, or has committed a step since then.
        """
        newest = max((entry.version for entry in self.epoch.members), default=None)
        return self.training & {
            entry.replica_id
            for entry in self.epoch.members
            if entry.version == newest or entry.incarnation in self.committed
        }

    @property
    def targets(self) -> list[Record]:
        """The replicas into which faults can be injected: those with a verified process on this host."""
        return [member for member in self.members if member.replica_id not in self.why_not]

    @property
    def is_stable(self) -> bool:
        """Whether nobody is joining or leaving.

        Every live replica is then in the quorum, and every replica in the quorum is alive.
        """
        return 0 < len(self.epoch.members) == len(self.members) == len(self.training)


def look(etcd: Etcd, job: str) -> Roster:
    """Read the job's membership from etcd. Raise EtcdError if etcd does not respond."""
    found = read(etcd, job)
    quorum = found.quorum or Roster().epoch
    return Roster(
        members=tuple(found.members.values()),
        why_not={name: reason for name, member in found.members.items() if (reason := why_not(member, job))},
        epoch=quorum,
        committed=frozenset(s.incarnation for s in found.stats.values() if s.epoch == quorum.id),
        trains_locally=any(stats.inner_steps for stats in found.stats.values()),
        saves=found.checkpoint is not None and found.checkpoint.step is not None,
    )


def lease_ttl_of(etcd: Etcd, job: str) -> int:
    """Return the longest TTL that etcd has granted to a member of the job, or 0 if no member has a lease."""
    records = etcd.list(JobKeys(job).members)[0]
    return max((etcd.granted_ttl(record.lease) for record in records if record.lease), default=0)


def why_impossible(kind: str, roster: Roster) -> str:
    """Return why a kind of fault cannot be injected into a running job, or "" if it can."""
    if kind in FROM_OUTSIDE:
        return ""
    if kind not in TABLE:
        return f"there is no fault {kind!r}; choose from {', '.join((*FROM_OUTSIDE, *ON_REQUEST, *SICK))}"
    if kind not in (*ON_REQUEST, *SICK):
        return f"{kind} cannot be injected into a running job; run scripts/chaos.py --faults {kind}"
    if kind in SICK and roster.trains_locally:
        return f"{kind} does not apply to DiLoCo and LocalSGD, which exchange no gradients"
    plain = [target.replica_id for target in roster.targets if Orders.of_process(target.pid) is None]
    if plain:
        return (
            f"{kind} needs the fault injector, which {', '.join(plain)} did not load; start the unmodified "
            "script with `ftkit launch -- -m ftkit.lab.faults.inside train.py`"
        )
    return ""


def why_not(member: Record, job: str) -> str:
    """Return why no fault can be injected into a replica, or "" if injection is possible.

    Injection requires that the replica's process runs on this host and can be verified to be that replica.
    """
    here = socket.gethostname()
    if member.host != here:
        return f"it is on {member.host}, not on {here}"
    if not Path(f"/proc/{member.pid}").is_dir():
        return f"there is no process {member.pid} here (is it in another container?)"
    variables = variables_of(member.pid)
    for name, value in (("FTKIT_REPLICA_ID", member.replica_id), ("FTKIT_JOB", job)):
        if variables.get(name, value) != value:
            return f"process {member.pid} has {name}={variables[name]}, so it is a different replica"
    if variables.get("FTKIT_REPLICA_ID") is None and not keepers_of(member.pid):
        return f"process {member.pid} has neither FTKIT_REPLICA_ID nor a keeper, so it may not be a trainer"
    return ""


class _Request(NamedTuple):
    """A pending request for a trainer to inject a fault into itself."""

    fault: Fault
    orders: Orders
    incarnation: str
    at: float


@dataclass
class Live:
    """Injects faults into a job that another program has started.

    This object finds the job's processes through etcd. It also tracks temporary faults, in order to undo
    them.
    """

    etcd: Etcd
    job: str
    keep: int = 1
    """How many replicas a fault must leave running with the latest training state.

    A fault that would leave fewer replicas has to wait. With 0, the last one is spared only until the job has
    stored a checkpoint.
    """
    journal: Path | None = None
    """The JSON log in which each injected fault is recorded, or None.

    `ftkit verify` uses this log to tell injected failures from real ones.
    """
    roster: Roster = field(default_factory=Roster)
    lasting: Lasting = field(default_factory=Lasting)
    trouble: str = ""
    """Always empty. The `Breakable` interface requires this field, which describes a failure of the job.

    Here, the program that started the job is responsible for the job's failures.
    """
    withdrawn: list[Fault] = field(default_factory=list)
    """The faults that were requested from a trainer but never happened.

    For example, the trainer did not reach the requested phase of a step in time.
    """
    _stable_since: tuple[int, float] = (0, 0.0)
    _requests: dict[str, _Request] = field(default_factory=dict)
    """The faults that trainers were asked to inject into themselves, by replica id.

    An entry is kept until its replica has left the job. This prevents a hung replica, which stays in the
    quorum for a while, from being counted as healthy.
    """

    def look(self) -> Roster:
        """Read the job's current membership from etcd, and return it.

        If etcd is unavailable, return the last known membership. This call also undoes temporary faults whose
        time is up.
        """
        self.lasting.take_back()
        with contextlib.suppress(EtcdError):
            self.roster = look(self.etcd, self.job)
        live = {member.incarnation for member in self.roster.members}
        for name in [name for name, request in self._requests.items() if request.incarnation not in live]:
            self._withdraw(name)
            self._requests.pop(name, None)
        quorum_id = self.roster.epoch.id if self.roster.is_stable else 0
        if quorum_id != self._stable_since[0]:
            self._stable_since = (quorum_id, time.monotonic())
        return self.roster

    def ready_for(self, fault: Fault) -> bool:
        """Return whether the fault may be injected now.

        A fault has to wait if it would leave fewer than `keep` replicas with the latest training state.
        """
        for name, request in [*self._requests.items()]:
            if request.fault.kind != fault.kind and time.monotonic() > request.at + PENDING_S:
                self._withdraw(name)
        targets = self.roster.targets
        suffering = self.lasting.victims | self._requests.keys()
        if not targets or (fault.victim < 0 and suffering):
            return False
        quorum_id, since = self._stable_since
        has_trained = self.keep > 0 or bool(self.roster.committed)  # A lone group may still be resuming.
        return may_strike(
            fault,
            targets[fault.victim % len(targets)].replica_id,
            steady=has_trained and quorum_id > 0 and time.monotonic() - since >= STEADY_S and not suffering,
            suffering=suffering,
            holding=self.roster.holding,
            keep=max(self.keep, not self.roster.saves),
        )

    def strike(self, fault: Fault) -> str:
        """Inject a fault and return a description of it. Raise NoEffect if it does not take effect.

        A fault that the trainer injects into itself is only requested; see `wait_for_requests`.
        """
        kind = fault.kind
        targets = self.roster.targets
        if reason := why_impossible(kind, Roster(trains_locally=self.roster.trains_locally)):
            raise ConfigError(reason)
        if not targets:
            raise NoEffect(f"job {self.job} has no member on this host that {kind} could hit")
        chosen = [targets[max(0, fault.victim) % len(targets)]] if TABLE[kind].whom else targets
        if kind in (*ON_REQUEST, *SICK):
            return self._request(fault, chosen[0])
        try:
            if TABLE[kind].act:
                return self._signal(fault, chosen[0])
            for target in chosen:
                write(self.journal, "fault", kind=kind, pid=target.pid, replica=target.replica_id)
            revoke(self.etcd, *(JobKeys(self.job).member_of(target.replica_id) for target in chosen))
        except EtcdError as error:
            raise NoEffect(f"{kind} needs an answer from etcd: {error}") from error
        return f"{kind} of {', '.join(target.replica_id for target in chosen)}"

    def _signal(self, fault: Fault, target: Record) -> str:
        name = target.replica_id
        pid = target.pid
        victim = Victim(name, pid, self.journal, lambda: not why_not(target, self.job))
        end = time.monotonic() + fault.lasting
        undo = (
            self._expire(victim) if fault.kind == "expire-lease" else victim.strike(fault.kind, fault.chance)
        )
        self.lasting.add(end - time.monotonic(), name, undo)
        lasting = f" for {fault.lasting:.1f} s" if fault.lasting else ""
        return f"{fault.kind} {name} (pid {pid}){lasting}"

    def _expire(self, victim: Victim) -> Undo | None:
        """Suspend a replica's keeper, and wait until etcd has deleted the replica's registration."""
        key = JobKeys(self.job).member_of(victim.name)
        before = self.etcd.get(key)
        if before is None:
            raise NoEffect(f"{victim.name} has no lease that could expire")
        limit_s = self.etcd.granted_ttl(before.lease) + CONFIRM_S

        def has_expired() -> bool:
            self.lasting.take_back()
            return (now := self.etcd.get(key)) is None or now.lease != before.lease

        undo = victim.strike("expire-lease")
        assert undo is not None, "a suspended process can be resumed"
        with contextlib.ExitStack() as unless_expired:  # Ctrl-C must not leave the keeper suspended either.
            unless_expired.callback(undo)
            confirm(has_expired, f"the lease of {victim.name} did not expire", timeout_s=limit_s)
            unless_expired.pop_all()
        return undo

    def _request(self, fault: Fault, target: Record) -> str:
        """Ask a trainer to inject a fault into itself when it reaches the fault's phase."""
        name = target.replica_id
        orders = Orders.of_process(target.pid)
        if orders is None:  # The process has just exited, or was started without the injector.
            raise NoEffect(f"{name} (pid {target.pid}) does not run the fault injector")
        journal = str(self.journal.resolve()) if self.journal else ""
        orders.give(name, msgspec.structs.replace(order_for(fault), journal=journal))
        self._requests[name] = _Request(fault, orders, target.incarnation, time.monotonic())
        return f"{fault.kind} {name} (pid {target.pid})"

    def _withdraw(self, name: str) -> None:
        if self._requests[name].orders.withdraw(name):
            self.withdrawn.append(self._requests.pop(name).fault)

    def wait_for_requests(self, deadline: float) -> None:
        """Wait until all requested faults have happened, or until the monotonic time `deadline`."""
        while time.monotonic() < deadline and any(n in r.orders.waiting() for n, r in self._requests.items()):
            self.look()
            time.sleep(LOOK_S)

    def confirm_requests(self, timeout_s: float) -> None:
        """Wait until all requested faults have happened. Otherwise withdraw them, and raise NoEffect."""
        before = len(self.withdrawn)
        self.wait_for_requests(time.monotonic() + timeout_s)
        for name in [*self._requests]:
            self._withdraw(name)
        for fault in self.withdrawn[before:]:
            raise NoEffect(
                f"{fault.kind} did not happen, because the trainer exited or did not reach the phase "
                f"{TABLE[fault.kind].phase!r} within {timeout_s:g} s"
            )

    def close(self) -> None:
        """Resume all suspended processes, and withdraw the requested faults that have not happened yet."""
        self.lasting.take_back(all=True)
        for name in [*self._requests]:
            self._withdraw(name)
