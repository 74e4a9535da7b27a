"""Simulate many members in one process for `scale.py`, using real keeper components without trainers.

Each member has the components of a keeper: the core and its driver, with the lease, the writer, the watches
and the statistics. Members of one process share only the event loop and the etcd connection, so etcd sees as
many requests and streams as it would from separate keepers. The rank state machine is also the real one, but
its work completes instantly. The process takes commands from a pipe and replies there; it measures nothing
itself.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from ftkit.core import events as ev
from ftkit.core.model import JobConfig, Policy, Quorum, Record
from ftkit.core.rank import Phase, Rank
from ftkit.etcd import channel
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.grpc_inside import stop_polling
from ftkit.etcd.keys import JobKeys
from ftkit.keeper.admission import Admission, own_config
from ftkit.keeper.core_driver import CoreDriver
from ftkit.keeper.progress import RankProgress, StepPhase
from ftkit.keeper.stats import derive

THREAD_STACK = 256 * 1024
SWITCH_S = 1.0
NICENESS = 10
"""The niceness of the workers. It gives priority to etcd, which would have its own host in production."""

# gRPC wakes each waiting thread ten times a second to handle Ctrl-C. This process has thousands of threads,
# and would do nothing else.
stop_polling()

# For the same reason, `obey` raises the switch interval (`SWITCH_S`), because each thread that waits for the
# GIL requests it 200 times a second. It also disables the garbage collector, which has little to scan in one
# keeper but would scan the objects of dozens here.

# Lengthen the timeouts: with dozens of keepers, this process may be seconds late on a healthy connection.
channel._OPTIONS = [
    (name, 30_000 if name.endswith("timeout_ms") else value) for name, value in channel._OPTIONS
]


class Crowd:
    """The members of this process, and their reports to the measuring process."""

    def __init__(self, pipe: Connection, setup: dict[str, Any]) -> None:
        self._pipe = pipe
        self.url = str(setup["etcd"])
        self.keys = JobKeys(setup["job"], "the token of this simulation")
        self.ttl_s = int(setup["lease_ttl"])
        self.per_connection = int(setup["per_connection"])
        self.policy = Policy(min_replicas=setup["min_replicas"])
        self.members: dict[str, Simulated] = {}
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(self.crash)
        threading.Thread(target=self.loop.run_forever, name="loop", daemon=True).start()
        self.boundary = 0
        """The id of the quorum that all of its members are ready to enter, according to the emulated vote."""
        self._lock = threading.Lock()
        self._known: Counter[int] = Counter()
        """For each quorum, the number of its members in this process that know of it."""
        self._own: dict[int, int] = {}
        """For each quorum, the number of its members in this process."""
        self._held = 0
        self.postponed: list[Callable[[], None]] | None = []
        """The calls that start the first members' watches, or None once they have been made.

        These members list each other's keys. One event per pair would take this host many minutes.
        """

    def tell(self, **message: Any) -> None:
        """Send a message to the measuring process."""
        with self._lock:
            self._pipe.send(message)

    def connection(self) -> Etcd:
        """Return an etcd connection that at most `per_connection` members share."""
        if len(self.members) % self.per_connection == 0:
            self._connection = Etcd(EtcdSettings(endpoints=(self.url,), timeout_s=60.0))
        return self._connection

    def config(self) -> JobConfig:
        """Return the job configuration that every member uses."""
        return own_config(
            self.policy, group_world_size=1, digest_every=0, token=None, fingerprint="", layout=()
        )

    def crash(self, _: object, context: dict[str, Any]) -> None:
        """End this process after an error in a member, so that the measuring process does not wait."""
        self.loop.default_exception_handler(context)
        os._exit(1)

    def start(self, names: list[str]) -> None:
        """Start members."""
        for name in names:
            self.members[name] = Simulated(self, name)
        for name in names:
            self.members[name].start()

    def holds(self) -> None:
        """Report that one more member key exists in etcd."""
        with self._lock:
            self._held += 1
            held = self._held
        self.tell(held=held)

    def knows(self, quorum: Quorum) -> None:
        """Record that a member is ready for a quorum, and report once all of its local members are."""
        now = time.monotonic()
        with self._lock:
            if quorum.id not in self._own:
                self._own[quorum.id] = sum(entry.replica_id in self.members for entry in quorum.members)
            self._known[quorum.id] += 1
            count = self._known[quorum.id]
        if count == self._own[quorum.id]:
            self.tell(epoch=quorum.id, size=len(quorum.members), members=count, at=now)


class Simulated:
    """One simulated member."""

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
        """Start up like a keeper whose ranks have all connected."""
        if self.crowd.postponed is not None:
            self.crowd.postponed.append(self._core.watcher.start)
            self._core.watcher.start = lambda: None  # type: ignore[method-assign]
        self._core.start()
        admission = Admission(self._etcd, self.crowd.keys, self.name, self.crowd.config())
        self._core.join(ev.Ready(record=self._record()), admission)

    def die(self) -> None:
        """Simulate a kill of the trainer, which closes the keeper's connection to the rank."""
        self._core.post(ev.Died(how="SIGKILL", version=self.rank.version))

    def vote(self) -> None:
        """Simulate the end of a step, at which all members switch quorum if the vote decided so."""
        self._core.post(ev.Tick())

    def _trouble(self, error: Exception) -> None:
        self.crowd.tell(trouble=f"{self.name}: {error}")

    def _publish(self, next_s: float = 10.0) -> None:
        """Publish statistics every 10 seconds, which is more often than the keepers of a large job do."""
        self.crowd.loop.call_later(next_s, self._publish)
        self._core.look()  # A keeper's heartbeat does this, to refresh a stale view of etcd.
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
            self._publish(random.uniform(0, 10.0))  # An even load can be subtracted from that of a death.
            self.crowd.holds()
            self._go_on()
        elif isinstance(event, ev.Listed) and event.section == "members":
            self.crowd.tell(listed=self.name)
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
        """Advance the rank: the rendezvous, the heal and the first step all complete instantly."""
        rank, now = self.rank, time.monotonic()
        rank.apply_group_status(rank.group_status(now), now)
        if rank.phase is Phase.OUT:
            self._core.post(rank.want(offered=self._offered))
        elif rank.phase is Phase.MEETING and rank.quorum is not None:
            newest = max(rank.quorum.newest(), rank.version)
            rank.version = newest
            rank.met([1, 0, 0, 0, 0, 0, *len(rank.quorum.members) * (*newest, 0)])
            rank.phase = Phase.READY
            entered = rank.quorum.id
            self._step(None)
            self._core.post(ev.Entered(entered, rank.version))

    def _step(self, following: Quorum | None) -> None:
        """Commit a step, and enter the following quorum with it if there is one."""
        rank = self.rank
        assert rank.quorum is not None, "the rank is in a quorum"
        rank.begin()
        rank.loop.end()
        rank.ballot(ok=True, ready=following)
        newest = (following or rank.quorum).id
        rank.conclude([0, newest, -newest, 0])
        rank.applied()


def obey(pipe: Connection, setup: dict[str, Any]) -> None:
    """Host members and execute commands from the pipe until this worker process is killed."""
    os.nice(NICENESS)
    threading.stack_size(THREAD_STACK)
    gc.disable()
    sys.setswitchinterval(SWITCH_S)
    crowd = Crowd(pipe, setup)
    while True:
        try:
            order = pipe.recv()
        except EOFError:  # The measuring process has exited.
            os._exit(0)
        if "start" in order:
            crowd.start(order["start"])
        elif "watch" in order:
            for start in crowd.postponed or ():
                crowd.loop.call_soon_threadsafe(start)
            crowd.postponed = None
        elif "kill" in order:
            crowd.tell(killed=order["kill"], at=time.monotonic())
            crowd.members.pop(order["kill"]).die()
        elif "boundary" in order:
            crowd.boundary = order["boundary"]
            for member in list(crowd.members.values()):
                member.vote()
        elif "cpu" in order:
            # The loop first finishes what the members have begun.
            crowd.loop.call_soon_threadsafe(lambda: crowd.tell(cpu=time.process_time()))
