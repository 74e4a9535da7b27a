"""Feed the core (`ftkit.core.machine.Member`) with events, and carry out its effects.

    etcd  ->  etcd_watcher.py  ->  CoreDriver  ->  core  ->  CoreDriver  ->  etcd_writer.py  ->  etcd
                     the ranks  ->  keeper.py  ->  core  ->  keeper.py  ->  the ranks

All of it runs on the thread of one event loop. What may block (watches, writes, the lease) has a thread of
its own, which hands over what it learns by `post`.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable

from ftkit.core import events as ev
from ftkit.core.machine import Member
from ftkit.core.model import Policy
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys
from ftkit.etcd.lease import LeaseKeeper
from ftkit.keeper.admission import Admission, Admitted
from ftkit.keeper.etcd_watcher import ConfigSeen, EtcdWatcher, StalenessDetector
from ftkit.keeper.etcd_writer import EtcdWriter

News = ev.Event | ev.Waiting | Admitted | ConfigSeen | Exception
"""What other threads hand over."""


def take_together(news: deque[News]) -> list[News]:
    """Take the next piece of news; if that is a change in etcd, with all changes that follow it in a row.

    The core reacts once to all of them: in a job of thousands of members it could not keep up otherwise.
    """
    taken = [news.popleft()] if news else []
    while taken and isinstance(taken[0], ev.Changed) and news and isinstance(news[0], ev.Changed):
        taken.append(news.popleft())
    return taken


class CoreDriver:
    """The core of one member, and all that connects it with etcd.

    Callbacks come on the loop's thread: `on_effect` gets what the ranks are to be told, `on_handled` each
    event that the core has handled, `on_admitted` the job's secret, also when it has changed, `on_error` what
    went wrong with etcd.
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
        self._on_effect = on_effect
        self._on_handled = on_handled
        self._on_admitted = on_admitted
        self._on_error = on_error
        self._core = Member(replica_id, incarnation, policy)
        self._news: deque[News] = deque()
        self._tick: asyncio.TimerHandle | None = None
        self._staleness = StalenessDetector(lease_ttl_s)
        self._began = time.monotonic()
        self._known_at: float | None = None
        self._ready: ev.Ready | None = None
        self._admission: Admission | None = None
        self._admitted: Admitted | None = None
        self.lease = LeaseKeeper(
            etcd,
            lease_ttl_s,
            policy.outage_grace / 4,
            on_new=lambda: self.post(ev.Held(None, member=False)),  # so that the core writes the keys
            on_error=self.post,
        )
        self.writer = EtcdWriter(etcd, keys, replica_id, incarnation, self.lease, self.post)
        self._watcher = EtcdWatcher(etcd, keys, replica_id, self.post)

    def start(self) -> None:
        """Ask for a lease, so that it is there when the group is admitted."""
        self.lease.start()
        self.writer.start()

    def join(self, ready: ev.Ready, admission: Admission) -> None:
        """Become a member, as soon as the job admits the group."""
        self._ready, self._admission = ready, admission
        self.writer.submit(admission)

    def close(self) -> None:
        """Write and watch no more, and give the lease back: the member's keys vanish."""
        self.writer.close()
        self._watcher.close()
        self.lease.close()

    def post(self, news: News) -> None:
        """Have news handled soon, in order; from any thread."""
        self._news.append(news)
        self._loop.call_soon_threadsafe(self._take_next)

    def _take_next(self) -> None:
        self._check_staleness()
        events = []
        for news in take_together(self._news):
            if isinstance(news, Exception):
                self._on_error(news)
            elif isinstance(news, ev.Waiting):
                self._on_effect(news)
            elif isinstance(news, ConfigSeen):
                # I8: a member puts back what etcd has lost, or takes over the secret of who was faster.
                if self._admitted is not None:
                    self._ask_admission()
            elif isinstance(news, Admitted):
                self._join(news)
            elif not (isinstance(news, ev.Silence) and self._staleness.stale):
                events.append(news)
        if events:
            self._work(*events)

    def _join(self, admitted: Admitted) -> None:
        is_new, self._admitted = self._admitted is None, admitted
        if is_new and self._ready is not None:
            self._work(self._ready)
            self._watcher.start()
        self._on_admitted(admitted)

    def _ask_admission(self) -> None:
        if self._admission is not None:
            self.writer.submit(self._admission)

    @property
    def leaves(self) -> bool:
        """Whether somebody has asked this group to leave."""
        return self._core.was_asked

    def feed_now(self, *events: ev.Event) -> None:
        """Have the core handle events, and carry out its effects."""
        self._check_staleness()
        self._work(*events)

    def _work(self, *events: ev.Event) -> None:
        self._handle(*events)
        if self._tick is not None:
            self._tick.cancel()
        wake = self._core.wake_at()
        self._tick = None if wake is None else self._loop.call_at(wake, self.feed_now, ev.Tick())

    def _handle(self, *events: ev.Event) -> None:
        for effect in self._core.handle(*events, now=time.monotonic()):
            if isinstance(effect, ev.RankEffect):
                self._on_effect(effect)
            elif isinstance(effect, ev.WatchTickets):
                self._watcher.watch_tickets(effect.on)
            else:
                self.writer.submit(effect)
        for event in events:
            self.writer.note(event)
            self._on_handled(event)

    # -- what is repeated --------------------------------------------------------------------------

    def look(self) -> None:
        """Do what is due even if nothing happens; to be called twice a second."""
        self._check_staleness()
        if self._admitted is None:
            self._ask_admission()

    def etcd_age(self) -> float | None:
        """Return for how many seconds etcd's state has been unknown here; None if it never was known.

        It is known when etcd answers *and* the core has seen all that had changed. A renewed lease alone
        proves nothing (I3): the watch may have yet to show the quorum that has replaced this member.
        """
        return None if self._known_at is None else time.monotonic() - self._known_at

    def _check_staleness(self) -> None:
        """Tell the core when what it has seen may be old news (I3), before it believes anything else."""
        heard, broken, now = self.lease.heard, self._watcher.broken_since, time.monotonic()
        if self._core.record is None or heard == 0.0:
            return
        if broken is not None:  # it may hide a new quorum, while the lease is kept alive (I3)
            heard = max(self._began, min(heard, broken))
        watcher = self._watcher
        found = self._staleness.check(now - heard, now, refresh=watcher.refresh, is_fresh=watcher.is_fresh)
        if found == ev.Silence(False):
            self.post(found)  # after all that the watches have posted
        elif found is not None:
            self._handle(found)
        elif self._core.seen.is_complete() and not self._core.silent:
            self._known_at = heard
