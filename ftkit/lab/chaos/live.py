"""Break a job that somebody else runs: find its processes on this machine, and strike by a plan.

The members' records in etcd say who they are: host and pid. What is on another host, or cannot be proven to
be the member, is left alone. Nothing is started again here; that is the job's launcher's affair.
"""

from __future__ import annotations

import contextlib
import socket
import time
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from ftkit.core.model import Quorum, Record
from ftkit.dashboard.job import read
from ftkit.errors import ConfigError, EtcdError
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys
from ftkit.lab.faults.kinds import FROM_OUTSIDE, TABLE
from ftkit.lab.faults.plan import Fault, may_strike
from ftkit.lab.faults.servers import revoke
from ftkit.lab.faults.strikes import Lasting
from ftkit.lab.journal import write
from ftkit.lab.processes import Victim, keepers_of, variables_of

STEADY_S = 1.0
"""A quorum that has all members and stood for so long is no recovery any more."""


class Roster(msgspec.Struct, frozen=True, kw_only=True):
    """The job at one moment, as etcd tells of it, and what that means here."""

    members: tuple[Record, ...] = ()
    """In the order of their names."""
    why_not: dict[str, str] = {}
    """Why the processes of a member are left alone; all others are here, and proven to be their member's."""
    epoch: Quorum = Quorum(id=0, seats=())
    """That with the number 0 stands for none."""
    committed: frozenset[object] = frozenset()
    """The incarnations that have committed in the quorum, as their statistics tell, some seconds late."""

    @property
    def training(self) -> set[str]:
        """The live members that are in the quorum."""
        return {m.replica_id for m in self.members if self.epoch.names(m.replica_id, m.incarnation)}

    @property
    def holding(self) -> set[str]:
        """The members of the quorum that hold the state for sure: they had it, or have committed since."""
        newest = max((seat.version for seat in self.epoch.seats), default=None)
        return self.training & {
            seat.replica_id
            for seat in self.epoch.seats
            if seat.version == newest or seat.incarnation in self.committed
        }

    @property
    def targets(self) -> list[Record]:
        """The members that may be struck."""
        return [member for member in self.members if member.replica_id not in self.why_not]

    @property
    def settled(self) -> bool:
        """Whether the quorum consists of exactly the live members."""
        return 0 < len(self.epoch.seats) == len(self.members) == len(self.training)


def look(etcd: Etcd, job: str) -> Roster:
    """Read who is in the job; raise EtcdError when etcd does not answer."""
    found = read(etcd, job)
    quorum = found.quorum or Roster().epoch
    return Roster(
        members=tuple(found.members.values()),
        why_not={name: reason for name, member in found.members.items() if (reason := why_not(member, job))},
        epoch=quorum,
        committed=frozenset(s.incarnation for s in found.stats.values() if s.epoch == quorum.id),
    )


def why_not(member: Record, job: str) -> str:
    """Say why a member's processes must be left alone; empty when they are here, and proven to be its own."""
    here = socket.gethostname()
    if member.host != here:
        return f"it is on {member.host}, not on {here}"
    if not Path(f"/proc/{member.pid}").is_dir():
        return f"there is no process {member.pid} here (is it in another container?)"
    variables = variables_of(member.pid)
    for name, value in (("FTKIT_REPLICA_ID", member.replica_id), ("FTKIT_JOB", job)):
        if variables.get(name, value) != value:
            return f"process {member.pid} has {name}={variables[name]}"
    if variables.get("FTKIT_REPLICA_ID") is None and not keepers_of(member.pid):
        return f"process {member.pid} has neither FTKIT_REPLICA_ID nor a keeper"
    return ""


@dataclass
class Live:
    """A running job and what is being done to it."""

    etcd: Etcd
    job: str
    keep: int = 1
    """Never strike when fewer members than this, that hold the state, would go on training."""
    journal: Path | None = None
    """Append a line per fault to this file, for `ftkit verify`."""
    roster: Roster = field(default_factory=Roster)
    lasting: Lasting = field(default_factory=Lasting)
    trouble: str = ""
    """It has none of its own: whoever runs the job sees to it."""
    _settled: tuple[int, float] = (0, 0.0)

    def look(self) -> Roster:
        """Take back what is due, and read who is in the job: what it was, while etcd does not answer."""
        self.lasting.take_back()
        with contextlib.suppress(EtcdError):
            self.roster = look(self.etcd, self.job)
        quorum_id = self.roster.epoch.id if self.roster.settled else 0
        if quorum_id != self._settled[0]:
            self._settled = (quorum_id, time.monotonic())
        return self.roster

    def ready_for(self, fault: Fault) -> bool:
        """Say whether the fault may strike now: enough members that hold the state must go on."""
        targets, suffering = self.roster.targets, self.lasting.victims
        if not targets or (fault.victim < 0 and suffering):
            return False
        quorum_id, since = self._settled
        return may_strike(
            fault,
            targets[fault.victim % len(targets)].replica_id,
            steady=quorum_id > 0 and time.monotonic() - since >= STEADY_S and not suffering,
            suffering=suffering,
            holding=self.roster.holding,
            keep=self.keep,
        )

    def strike(self, fault: Fault) -> str:
        """Carry a fault out and return what was done, in words."""
        kind, targets = fault.kind, self.roster.targets
        if kind not in FROM_OUTSIDE:
            raise ConfigError(f"{kind} can only be done to a job that scripts/chaos.py has started")
        chosen = targets if fault.victim < 0 else [targets[fault.victim % len(targets)]]
        if TABLE[kind].act:
            target = chosen[0]
            name, pid = target.replica_id, target.pid
            victim = Victim(name, pid, self.journal, lambda: not why_not(target, self.job))
            self.lasting.add(fault.lasting, name, victim.strike(kind, fault.chance))
            lasting = f" for {fault.lasting:.1f} s" if fault.lasting else ""
            return f"{kind} {name} (pid {pid}){lasting}"
        try:
            for target in chosen:
                write(self.journal, "fault", kind=kind, pid=target.pid, replica=target.replica_id)
                revoke(self.etcd, JobKeys(self.job).member_of(target.replica_id))
        except EtcdError as error:
            return f"{kind}: {error}"
        return f"{kind} of {', '.join(target.replica_id for target in chosen)}"
