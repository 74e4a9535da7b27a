"""Feed events to the protocol state machine, and perform the actions (effects) that it returns.

The state machine is `ftkit.core.machine.Member`, called the core here.

    etcd  ->  etcd_watcher.py  ->  CoreDriver  ->  core  ->  CoreDriver  ->  etcd_writer.py  ->  etcd
                     the ranks  ->  keeper.py  ->  core  ->  keeper.py  ->  the ranks

The driver and the core run on the thread of one event loop. Anything that can block (watches, writes, the
lease) runs on its own thread and delivers its results through `post`.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

import msgspec

from ftkit.core import events as ev
from ftkit.core.checkpoints import can_tell, remaining
from ftkit.core.machine import Member
from ftkit.core.model import Policy, Record
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys
from ftkit.etcd.lease import LeaseKeeper
from ftkit.keeper.admission import Admission, Admitted
from ftkit.keeper.etcd_watcher import ConfigSeen, EtcdWatcher, StalenessDetector
from ftkit.keeper.etcd_writer import EtcdWriter
from ftkit.keeper.experiments import Experiments
from ftkit.keeper.messages import Remaining, WhoRemains

Item = ev.Event | ev.Waiting | Admitted | ConfigSeen | Exception
"""An item that another thread passes to `CoreDriver.post`."""


def take_together(inbox: deque[Item]) -> list[Item]:
    """Pop the next item. If the item is an etcd change, also pop the changes that directly follow it.

    The state machine processes the whole batch in one call. Without batching, the state machine could not
    keep up in a job with thousands of members.
    """
    taken = [inbox.popleft()] if inbox else []
    while taken and isinstance(taken[0], ev.Changed) and inbox and isinstance(inbox[0], ev.Changed):
        taken.append(inbox.popleft())
    return taken


class CoreDriver:
    """The link between etcd and the state machine that makes a replica group's membership decisions.

    The state machine does no I/O. This class owns the etcd lease, the watcher and the writer that do the I/O
    for it.

    All callbacks run on the event loop's thread:

    * `on_effect` receives the messages to send to the ranks.
    * `on_handled` receives each event that the state machine has handled.
    * `on_admitted` receives the job's secret, on admission and whenever the secret changes.
    * `on_error` receives etcd errors.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        etcd: Etcd,
        keys: JobKeys,
        replica_id: str,
        incarnation: str,
        policy: Policy,
        lease_ttl_s: int,
        *,
        on_effect: Callable[[ev.RankEffect], None],
        on_handled: Callable[[ev.Event], None],
        on_admitted: Callable[[Admitted], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self._loop = loop
        self._etcd = etcd
        self._keys = keys
        self._on_effect = on_effect
        self._on_handled = on_handled
        self._on_admitted = on_admitted
        self._on_error = on_error
        self.member = Member(replica_id, incarnation, policy)
        """The state machine. Others may query it, but pass their events through `post` or `feed_now`."""
        self.seen = self.member.seen
        """The state machine's cached copy of the job's etcd keys. Callers must not modify it."""
        self._inbox: deque[Item] = deque()
        self._tick: asyncio.TimerHandle | None = None
        self._staleness = StalenessDetector(lease_ttl_s)
        self._began = time.monotonic()
        self._known_at: float | None = None
        self._ready: ev.Ready | None = None
        self._admission: Admission | None = None
        self._admitted: Admitted | None = None
        self._experiments: Experiments | None = None
        self.lease = LeaseKeeper(
            etcd,
            lease_ttl_s,
            policy.outage_grace / 4,
            # This event makes the core rewrite its keys under the new lease.
            on_new=lambda: self.post(ev.Held(None, member=False)),
            on_error=self.post,
            recent_s=policy.takeover_after,
        )
        self.writer = EtcdWriter(etcd, keys, replica_id, incarnation, self.lease, self.post)
        self.watcher = EtcdWatcher(etcd, keys, replica_id, self.post)

    def start(self) -> None:
        """Start the thread that writes to etcd, and ask etcd for a lease.

        The group needs the lease to register itself. Asking early means that the lease is ready when the
        group is allowed to join.
        """
        self.lease.start()
        self.writer.start()

    def join(self, ready: ev.Ready, admission: Admission) -> None:
        """Check that this replica group may join the job, and then register it in etcd as a member."""
        self._ready = ready
        self._admission = admission
        if ready.experiment is not None:
            self._experiments = Experiments(self._etcd, self._keys, ready.experiment, self.lease)
            admission.require(self._experiments)
        self.writer.submit(admission)

    def announce(self, record: Record) -> None:
        """Update this replica group's entry in etcd after its network addresses have changed."""
        assert self._ready is not None, "the replica has asked to join"
        self._ready = msgspec.structs.replace(self._ready, record=record)
        if self._admitted is not None:
            self.feed_now(ev.Ready(record=record, run=self._ready.run))
            self._rewrite_outdated_record()

    def _rewrite_outdated_record(self) -> None:
        """Register this replica group in etcd again if etcd still shows the group's previous addresses."""
        own = self.member.record
        if own is None or self.member.frozen:
            return
        stored = self.seen.members.get(own.replica_id)
        if stored is not None and stored.incarnation == own.incarnation and stored != own:
            self.feed_now(ev.Held(None, member=False))

    def close(self) -> None:
        """Stop the writer and the watches, and revoke the lease, which deletes the member's keys."""
        self.writer.close()
        self.watcher.close()
        self.lease.close()

    def post(self, item: Item) -> None:
        """Queue an item for in-order handling on the event loop. This method is thread-safe."""
        self._inbox.append(item)
        with suppress(RuntimeError):  # The loop is closed, but a thread has not stopped yet.
            self._loop.call_soon_threadsafe(self._take_next)

    def _take_next(self) -> None:
        self._check_staleness()
        events = []
        for item in take_together(self._inbox):
            if isinstance(item, Exception):
                self._on_error(item)
            elif isinstance(item, ev.Waiting):
                self._on_effect(item)
            elif isinstance(item, ConfigSeen):
                # I8: restore a config that etcd has lost.
                if self._admitted is not None:
                    self._ask_admission()
            elif isinstance(item, Admitted):
                self._join(item)
            elif not (isinstance(item, ev.Silence) and self._staleness.stale):
                events.append(item)
        if events:
            self._work(*events)

    def _join(self, admitted: Admitted) -> None:
        is_new = self._admitted is None
        self._admitted = admitted
        if is_new and self._ready is not None:
            self._work(self._ready)
            self.watcher.start()
        self._on_admitted(admitted)

    def _ask_admission(self) -> None:
        if self._admission is not None:
            self.writer.submit(self._admission)

    def who_remains(self, question: WhoRemains) -> Remaining | None:
        """Answer a rank's question about which members of its quorum are still in the job.

        Return None if the cached etcd keys are too old to answer the question.
        """
        self._check_staleness()
        age_s = self.etcd_age()
        if age_s is None or not can_tell(self.seen, question.quorum_id):
            return None
        names = remaining(self.seen, question.quorum_id, question.members)
        registered = () if question.members else tuple(self.seen.members)
        return Remaining(question.number, tuple(names), age_s, registered=registered)

    def feed_now(self, *events: ev.Event) -> None:
        """Pass events to the state machine immediately, and perform the actions that it returns."""
        self._check_staleness()
        self._work(*events)

    def _work(self, *events: ev.Event) -> None:
        self._handle(*events)
        if self._tick is not None:
            self._tick.cancel()
        wake = self.member.wake_at()
        self._tick = None if wake is None else self._loop.call_at(wake, self.feed_now, ev.Tick())

    def _handle(self, *events: ev.Event) -> None:
        for effect in self.member.handle(*events, now=time.monotonic()):
            if isinstance(effect, ev.Leave) and (refusal := self._refusal_to_exit(effect)):
                self._on_error(refusal)
            elif isinstance(effect, ev.RankEffect):
                self._on_effect(effect)
            elif isinstance(effect, ev.WatchTickets):
                self.watcher.watch_tickets(effect.on)
            else:
                self.writer.submit(effect)
        for event in events:
            self.writer.note(event)
            self._on_handled(event)

    def _refusal_to_exit(self, leave: ev.Leave) -> Exception | None:
        """Return the error for a group that would otherwise report another run's end as its own success."""
        if leave.what != "finished" or self._experiments is None:
            return None
        return self._experiments.refusal_to_exit(self.seen)

    # -- periodic checks ---------------------------------------------------------------------------

    def look(self) -> None:
        """Check whether the cached etcd keys may be out of date. Call this method twice a second.

        If the replica group has not been admitted to the job yet, this method also repeats the request to
        join.
        """
        self._check_staleness()
        self._rewrite_outdated_record()
        if self._admitted is None:
            self._ask_admission()

    def etcd_age(self) -> float | None:
        """Return how many seconds ago the cached etcd keys were last known to be up to date.

        The result is None if the cache has never been up to date.

        The cache is up to date when etcd answers and the state machine has seen all changes. A successful
        lease renewal proves only that etcd answers. For example, the other groups may have formed a quorum
        without this group, and the watch may not have delivered that change yet. Acting on such a cache could
        split the job in two (invariant I3).
        """
        return None if self._known_at is None else time.monotonic() - self._known_at

    def _check_staleness(self) -> None:
        """Tell the state machine if its copy of the etcd keys may be out of date.

        This check runs before other events are handled, so that the state machine does not act on old data.
        Old data could let two sets of replicas train separately (invariant I3).
        """
        heard = self.lease.heard
        broken = self.watcher.broken_since
        now = time.monotonic()
        if self.member.record is None or heard == 0.0:
            return
        # A broken watch can hide a new quorum even while the lease is being renewed (I3).
        if broken is not None:
            heard = max(self._began, min(heard, broken))
        found = self._staleness.check(
            now - heard, now, refresh=self.watcher.refresh, is_fresh=self.watcher.is_fresh
        )
        if found == ev.Silence(False):
            self.post(found)  # Queue this event behind everything that the watches have posted.
        elif found is not None:
            self._handle(found)
        elif self.seen.is_complete() and not self.member.silent:
            self._known_at = heard
