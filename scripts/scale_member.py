"""Many simulated members in one process, for `scale.py`: real keepers' parts, without trainers.

Each member has what a keeper has: the core and its driver, with the lease, the writer and the watches, and
the stats. Only the event loop and the connection to etcd are shared with others of its process; etcd sees as
many requests and streams as if they were not. Its rank is the real one, too, but what that asks for is done
in no time. It obeys what comes over a pipe and answers there; it knows nothing of the measuring.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import threading
import time
from collections import Counter
from multiprocessing.connection import Connection
from typing import Any

from ftkit.core import events as ev
from ftkit.core.model import JobConfig, Policy, Quorum, Record
from ftkit.core.rank import Phase, Rank
from ftkit.etcd import channel
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import JobKeys
from ftkit.keeper.admission import Admission, own_config
from ftkit.keeper.core_driver import CoreDriver
from ftkit.keeper.progress import RankProgress, StepPhase
from ftkit.keeper.stats import derive

THREAD_STACK = 256 * 1024
SWITCH_S = 1.0
NICENESS = 10
"""etcd, which has a machine of its own elsewhere, goes first."""

# gRPC wakes each waiting thread ten times a second, so that Ctrl-C finds it. One keeper has a few of them and
# does not notice; this process has thousands, and would do nothing else.
channel.grpc._common.MAXIMUM_WAIT_TIMEOUT = 60.0

# Likewise: each thread that waits for the interpreter's lock asks for it 200 times a second (`SWITCH_S`), and
# the collector, which in a keeper has next to nothing to look at, would look at what dozens of them know.

# A process that is late by seconds, as one of dozens of keepers may be here, has not lost its connection.
channel._OPTIONS = [
    (name, 30_000 if name.endswith("timeout_ms") else value) for name, value in channel._OPTIONS
]


class Crowd:
    """The members of this process, and what they tell the process that measures."""

    def __init__(self, pipe: Connection, setup: dict[str, Any]) -> None:
        self._pipe = pipe
        self.url = str(setup["etcd"])
        self.keys = JobKeys(setup["job"])
        self.ttl_s = int(setup["lease_ttl"])
        self.per_connection = int(setup["per_connection"])
        self.policy = Policy(min_replicas=setup["min_replicas"])
        self.members: dict[str, Simulated] = {}
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, name="loop", daemon=True).start()
        self.boundary = 0
        """The quorum that all its members are ready to enter, as a vote has said."""
        self._lock = threading.Lock()
        self._known: Counter[int] = Counter()
        """Of each quorum, how many of its members here know it."""
        self._own: dict[int, int] = {}
        """Of each quorum, how many members it has here."""
        self._held = 0

    def tell(self, **news: Any) -> None:
        """Tell the process that measures."""
        with self._lock:
            self._pipe.send(news)

    def connection(self) -> Etcd:
        """Return a connection to etcd that few enough share."""
        if len(self.members) % self.per_connection == 0:
            self._connection = Etcd(EtcdSettings(endpoints=(self.url,), timeout_s=60.0))
        return self._connection

    def config(self) -> JobConfig:
        """Return what each member takes the job's settings to be."""
        return own_config(
            self.policy, group_world_size=1, digest_every=0, token=None, fingerprint="", layout=()
        )

    def start(self, names: list[str]) -> None:
        """Start members."""
        for name in names:
            self.members[name] = Simulated(self, name)
        for name in names:
            self.members[name].start()

    def holds(self) -> None:
        """One more member's key stands."""
        with self._lock:
            self._held += 1
            held = self._held
        self.tell(held=held)

    def knows(self, quorum: Quorum) -> None:
        """A member can enter a quorum, or is in it; tell when all its members here can."""
        now = time.monotonic()
        with self._lock:
            if quorum.id not in self._own:
                self._own[quorum.id] = sum(seat.replica_id in self.members for seat in quorum.seats)
            self._known[quorum.id] += 1
            count = self._known[quorum.id]
        if count == self._own[quorum.id]:
            self.tell(epoch=quorum.id, seats=len(quorum.seats), members=count, at=now)


class Simulated:
    """One member."""

    def __init__(self, crowd: Crowd, name: str) -> None:
        self.crowd, self.name = crowd, name
        self.incarnation = os.urandom(16).hex()
        self.rank = Rank(name, max_retries=1_000_000)
        self._offered = 0
        self._welcome = False
        self._steps = 0
        self._etcd = crowd.connection()
        self._core = CoreDriver(
            crowd.loop,
            self._etcd,
            crowd.keys,
            name,
            self.incarnation,
            crowd.policy,
            crowd.ttl_s,
            on_effect=self._on_effect,
            on_handled=self._on_handled,
            on_admitted=lambda admitted: None,
            on_error=self._trouble,
        )

    def start(self) -> None:
        """Begin as a keeper does whose ranks have all connected."""
        self._core.start()
        admission = Admission(self._etcd, self.crowd.keys, self.name, self.crowd.config())
        self._core.join(ev.Ready(record=self._record()), admission)

    def die(self) -> None:
        """Be killed: the connection to the rank closes."""
        self._core.post(ev.Died(how="SIGKILL", version=self.rank.version))

    def vote(self) -> None:
        """End a step: if the vote says so, all switch."""
        self._core.post(ev.Tick())

    def _trouble(self, error: Exception) -> None:
        self.crowd.tell(trouble=f"{self.name}: {error}")

    def _publish(self) -> None:
        """Publish figures, as keepers do."""
        self.crowd.loop.call_later(10.0, self._publish)
        self._steps += 200
        now = RankProgress(1, self.rank.version, StepPhase.COMPUTE, committed=self._steps)
        self._core.writer.submit(derive(self.name, self.incarnation, RankProgress(), 10.0, now, 0.0))

    def _record(self) -> Record:
        return Record(
            replica_id=self.name,
            incarnation=self.incarnation,
            host=f"host-{self.name}",
            pid=os.getpid(),
            rendezvous="10.0.0.1:41234",
            transports=("10.0.0.1:41235",),
        )

    def _on_handled(self, event: ev.Event) -> None:
        if isinstance(event, ev.Held) and event.member and not self._welcome:
            self._welcome = True
            self._publish()
            self.crowd.holds()
            self._go_on()
        elif isinstance(event, ev.Vanished):
            threading.Thread(target=self._core.close, daemon=True).start()
        following = self.rank.following
        if following is not None and following.id <= self.crowd.boundary:
            self._step(following)
            self._go_on()
        elif self.rank.joins and self.rank.quorum is not None and self.rank.quorum.id <= self.crowd.boundary:
            self._go_on()

    def _on_effect(self, effect: ev.RankEffect) -> None:
        if isinstance(effect, ev.Offer):
            self._offered = effect.quorum.id
            if self.rank.offer(effect.quorum):
                self.crowd.knows(effect.quorum)
                if effect.quorum.after == 0:
                    self._go_on()
        elif isinstance(effect, ev.AbortWork) and self.rank.fail(effect.why, quorum_id=effect.quorum_id):
            self._go_on()

    def _go_on(self) -> None:
        """Do what is next for the ranks: all meet, heal and commit a step in no time."""
        rank, now = self.rank, time.monotonic()
        rank.apply_group_status(rank.group_status(now), now)
        if rank.phase is Phase.OUT:
            self._core.post(rank.want(offered=self._offered))
        elif rank.phase is Phase.MEETING and rank.quorum is not None:
            newest = max(rank.quorum.newest(), rank.version)
            rank.version = newest
            rank.met([1, 0, 0, 0, *rank.loop.greeting(), *len(rank.quorum.seats) * (*newest, 0)])
            rank.phase = Phase.READY
            entered = rank.quorum.id
            self._step(None)
            self._core.post(ev.Entered(entered, rank.version))

    def _step(self, following: Quorum | None) -> None:
        """Commit a step, with which all enter the next quorum if there is one."""
        rank = self.rank
        assert rank.quorum is not None, "at work"
        rank.begin()
        rank.loop.end(0)
        rank.ballot(ok=True, ready=following)
        newest = (following or rank.quorum).id
        rank.conclude([0, newest, -newest, 0])
        rank.applied()


def obey(pipe: Connection, setup: dict[str, Any]) -> None:
    """Hold members, as one of several processes, until this one is killed."""
    os.nice(NICENESS)
    threading.stack_size(THREAD_STACK)
    gc.disable()
    sys.setswitchinterval(SWITCH_S)
    crowd = Crowd(pipe, setup)
    while True:
        try:
            order = pipe.recv()
        except EOFError:  # who measures has ended
            os._exit(0)
        if "start" in order:
            crowd.start(order["start"])
        elif "kill" in order:
            crowd.tell(killed=order["kill"], at=time.monotonic())
            crowd.members.pop(order["kill"]).die()
        elif "boundary" in order:
            crowd.boundary = order["boundary"]
            for member in list(crowd.members.values()):
                member.vote()
        elif "cpu" in order:
            crowd.tell(cpu=time.process_time())
