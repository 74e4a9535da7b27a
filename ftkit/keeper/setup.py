"""Choose a writer, and run barriers and broadcasts, while the scripts set up their training.

A replica cannot join before its script has declared its state, so these calls go through etcd. Each group
stores under `setup/` how many barriers it has reached. The group with the lowest name claims the writer's
key, because it will also be the first member of the first quorum. All keys are leased, so nobody waits for a
dead group. Each group keeps a copy of each broadcast value, so that a replica that starts much later gets it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.core.model import Run
from ftkit.etcd.client import Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, decode, read
from ftkit.etcd.lease import LeaseKeeper
from ftkit.keeper.messages import AskSetup, SetupStatus
from ftkit.keeper.sealing import seal, unseal
from transport.threads import start_daemon


class SetupDesk:
    """Answers the ranks of a group that has not joined yet. The etcd calls run on background threads."""

    def __init__(self, etcd: Etcd, keys: JobKeys, settings: Settings, lease: LeaseKeeper) -> None:
        self._etcd = etcd
        self._keys = keys
        self._settings = settings
        self._lease = lease
        self._lock = threading.Lock()
        self._barriers = [0] * settings.group_world_size
        """How many barriers each rank of this group has reached."""
        self._present: set[str] = set()
        self._changed_at = time.monotonic()
        self._writes = False
        self.num_started = 0
        """How many groups had started when the wait for the others timed out, or 0 if it did not."""

    def ask(self, question: AskSetup, answer: Callable[[SetupStatus], None]) -> None:
        """Call `answer` once etcd has answered. The rank asks again for as long as it has to wait."""
        start_daemon("setup", lambda: answer(self._retry(question)))

    def _retry(self, question: AskSetup) -> SetupStatus:
        with self._lock:
            self._barriers[question.rank] = question.barriers
            return self._lease.retry("read which replicas are setting up", partial(self._answer, question))

    def _answer(self, question: AskSetup, lease: int) -> SetupStatus:
        status = self._look(question, lease)
        return self._share(question, status, lease) if question.broadcast and not status.waits_for else status

    def _look(self, question: AskSetup, lease: int) -> SetupStatus:
        name = self._settings.replica_id
        reached = min(self._barriers)
        if reached < question.barriers:
            return SetupStatus(waits_for="the other ranks of this replica")
        members = self._members(question.run)
        # After a loss of all hosts, the keys of the dead members remain until their leases expire.
        if name in members and time.monotonic() < self._changed_at + self._settings.lease_ttl:
            return SetupStatus(waits_for="the lease of this replica's previous process to expire")
        if members or self._has_finished(question.run):  # Some script has passed all barriers.
            return SetupStatus(writes=self._writes, is_late=not self._present)
        writer = f"{self._keys.setup}{question.run.training}/writer"
        prefix = f"{self._keys.setup}{question.run.training}/replicas/"
        found = {kv.key.removeprefix(prefix): kv for kv in self._etcd.list(prefix)[0] if kv.value.isdigit()}
        if name not in found or (int(found[name].value), found[name].lease) != (reached, lease):
            self._etcd.put(prefix + name, str(reached).encode(), lease)
        if self._present != {name, *found}:
            self._present = {name, *found}
            self._changed_at = time.monotonic()
        missing = question.planned_replicas - len(self._present)
        overdue_s = time.monotonic() - self._changed_at - self._settings.policy().start_timeout
        if missing > 0 and overdue_s < 0:
            return SetupStatus(waits_for=f"{missing} more replica(s) to start")
        self.num_started = len(self._present) if missing > 0 else 0
        claim = self._etcd.get(writer)
        # The first group's script may be frozen, while its keeper renews the lease.
        if claim is None and (name == min(self._present) or overdue_s > self._settings.lease_ttl):
            self._etcd.txn([Unchanged(writer, 0)], [Put(writer, name.encode(), lease)])
            claim = self._etcd.get(writer)
        if claim is None:
            return SetupStatus(waits_for=min(self._present))
        self._writes = claim.value == name.encode()
        behind = [other for other, kv in found.items() if other != name and int(kv.value) < question.barriers]
        return SetupStatus(writes=self._writes, waits_for=", ".join(behind[:8]))

    def _share(self, question: AskSetup, status: SetupStatus, lease: int) -> SetupStatus:
        """Add the value of a broadcast to the status, and store this group's copy of that value."""
        is_over = status.writes or self._members(question.run) or self._has_finished(question.run)
        prefix = f"{self._keys.setup}{question.run.training}/values/{question.broadcast}/"
        secret = self._keys.token or ""
        value = question.value if status.writes else b""
        for kv in self._etcd.list(prefix)[0][:1]:
            with suppress(ValueError):  # The job will refuse this group's token.
                value = unseal(secret, kv.value.decode(), prefix.encode())
        if value:
            self._etcd.put(
                prefix + self._settings.replica_id, seal(secret, value, prefix.encode()).encode(), lease
            )
        return replace(status, value=value, waits_for="" if value or is_over else "the writer's broadcast")

    def _members(self, run: Run) -> set[str]:
        """Return the groups that have joined this training of the script, or a later one."""
        records = (decode("members", kv.key, kv.value) for kv in self._etcd.list(self._keys.members)[0])
        return {one.replica_id for one in records if one is not None and one.training >= run.training}

    def _has_finished(self, run: Run) -> bool:
        finished = read(self._etcd, "finished", self._keys.finished)
        return finished is not None and run.has_ended(finished)
