"""The faults of the simulation, which are drawn from a seed or listed by a test.

A fault has a name, a time, a replica index and a duration. The tables at the end map names to functions.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import NamedTuple

from ftkit.core.model import FRESH, Control
from tests.simulation.replica import Job, Replica
from tests.simulation.trainer import HANG_POINTS, START_STATE, Hang


class Fault(NamedTuple):
    """One scheduled fault."""

    at: float
    what: str
    who: int = 0
    seconds: float = 1.0

    def __str__(self) -> str:
        return f"{self.at:.2f} s: {self.what} r{self.who} for {self.seconds:.2f} s"


def draw(rng: random.Random, *, window: float, most: int, kinds: list[str]) -> list[Fault]:
    """Draw random faults. A fault often follows closely after the previous one."""
    faults = []
    at = rng.uniform(0.0, window)
    for _ in range(rng.randint(1, most)):
        seconds = rng.choice((0.3, 1.0, 2.0, 4.0, 9.0)) * rng.uniform(0.7, 1.3)
        faults.append(Fault(at, rng.choice(kinds), rng.randrange(8), seconds))
        at = (at + rng.choice((0.05, 0.3, 1.0, 4.0)) * rng.random()) % window
        if rng.random() < 0.3:
            at = rng.uniform(0.0, window)
    return sorted(faults)


def strike(job: Job, fault: Fault) -> None:
    """Inject a fault now."""
    replicas = [job.replicas[name] for name in sorted(job.replicas)]
    job.world.say("fault", "%s", fault)
    job.checks.mark_fault()
    (KINDS | REFUSALS | LIVES | HANGS | LOSSES | RETURNS | NODES)[fault.what](
        job, replicas[fault.who % len(replicas)], fault.seconds
    )


def relief(job: Job) -> None:
    """End all faults that are still active."""
    job.world.say("fault", "no more faults from here on")
    job.islands.clear()
    job.refusing.clear()
    job.kill_sources = 0
    for bag in (job.luck, job.etcd.weather):
        for field in vars(bag):
            if field != "hits":
                setattr(bag, field, 0.0)
    if not job.etcd.up:
        job.etcd.start()
    for replica in job.replicas.values():
        replica.set_cut(False)
        replica.mute_until = 0.0
        replica.thaw_machine()
        if replica.trainer is not None and not job.only_hangs:  # there may be no peer that waits for it
            for process in replica.trainer.ranks:
                process.release()
        if replica.trainer is not None and replica.trainer.frozen:
            replica._thaw_trainer(replica.trainer)
        if replica.keeper is not None:
            replica.keeper.to_ranks.slowest = 0.003
    for stream in job.etcd.streams:
        stream.lag = 0.004


def _for_a_while(bag: str, field: str, value: float) -> Callable[[Job, Replica, float], None]:
    def strike(job: Job, replica: Replica, seconds: float) -> None:
        target = job.luck if bag == "luck" else job.etcd.weather
        setattr(target, field, value)
        job.world.after(seconds, setattr, target, field, 0.0)

    return strike


def _cut(job: Job, replica: Replica, seconds: float) -> None:
    replica.set_cut(True)
    job.world.after(seconds, replica.set_cut, False)


def _island(job: Job, replica: Replica, seconds: float) -> None:
    """Partition one member from its peers, while it can still reach etcd."""
    job.islands[replica.name] = job.world.rng.randint(1, 2)
    job.world.after(seconds, job.islands.pop, replica.name, None)


def _isolate(job: Job, replica: Replica, seconds: float) -> None:
    _cut(job, replica, seconds)
    _island(job, replica, seconds)


def _isolate_most(job: Job, replica: Replica, seconds: float) -> None:
    for other in job.replicas.values():
        if other is not replica:
            _isolate(job, other, seconds)


def _outage(job: Job, replica: Replica, seconds: float, *, frozen: bool) -> None:
    if job.etcd.up:
        job.world.say("etcd", "stands still" if frozen else "is down")
        job.etcd.stop()
        job.world.after(seconds, _recover, job, seconds if frozen else 0.0)


def _recover(job: Job, frozen_for: float) -> None:
    if not job.etcd.up:
        job.world.say("etcd", "is back")
        job.etcd.start(frozen_for=frozen_for)


def _wipe(job: Job, replica: Replica, seconds: float) -> None:
    """Stop etcd, and restart it without its data."""
    if job.etcd.up:
        job.world.say("etcd", "is down")
        job.etcd.stop()
        job.world.after(min(seconds, 2.0), _come_back_empty, job)


def _come_back_empty(job: Job) -> None:
    if not job.etcd.up:
        job.world.say("etcd", "is back without its data")
        job.etcd.wipe()
        job.etcd.start()


def _slow_watch(job: Job, replica: Replica, seconds: float) -> None:
    if replica.keeper is not None and replica.keeper.alive:
        stream = job.world.rng.choice(replica.keeper.streams())
        stream.lag = 0.5
        job.world.after(seconds, setattr, stream, "lag", 0.004)


def _slow_members(job: Job, replica: Replica, seconds: float) -> None:
    """Delay only the watch of the member keys, so that quorums name members that are not known yet."""
    if replica.keeper is not None and replica.keeper.alive:
        for stream in replica.keeper.streams():
            if stream.sections == ("members",):
                stream.lag = 1.0
                job.world.after(seconds, setattr, stream, "lag", 0.004)


def _slow_all(job: Job, replica: Replica, seconds: float) -> None:
    if replica.keeper is not None and replica.keeper.alive:
        for stream in replica.keeper.streams():
            stream.lag = 0.5
            job.world.after(seconds, setattr, stream, "lag", 0.004)


def _busy_keeper(job: Job, replica: Replica, seconds: float) -> None:
    """Starve the keeper of CPU time, so that its messages reach the ranks late."""
    if replica.keeper is not None and replica.keeper.alive:
        pipe = replica.keeper.to_ranks
        pipe.slowest = 0.5
        job.world.after(seconds, setattr, pipe, "slowest", 0.003)


def _lose_tickets(job: Job, replica: Replica, seconds: float) -> None:
    """Drop all ticket writes of one member, while its keep-alives and other requests still reach etcd."""
    replica.mute_until = job.world.now + seconds


def _break_watch(job: Job, replica: Replica, seconds: float) -> None:
    if replica.keeper is not None and replica.keeper.alive:
        job.world.rng.choice(replica.keeper.streams()).relist()


def _join(job: Job, replica: Replica, seconds: float) -> None:
    gone = [r for r in job.replicas.values() if not r.wanted]
    if gone:
        gone[0].wanted = True
        gone[0].start()
    elif len(job.replicas) < 6:
        job.add(f"r{len(job.replicas)}")


def _ask(what: str) -> Callable[[Job, Replica, float], None]:
    def strike(job: Job, replica: Replica, seconds: float) -> None:
        if job.etcd.up and sum(r.wanted for r in job.replicas.values()) > job.policy.min_replicas:
            job.etcd.put(f"control/{what}/{replica.name}", Control(what=what, replica_id=replica.name))

    return strike


def _kill_source(job: Job, replica: Replica, seconds: float) -> None:
    """Force a replica to heal, and crash a source or the healing replica during the transfer."""
    job.kill_sources += 1
    replica.crash()


def _drift(job: Job, replica: Replica, seconds: float) -> None:
    """Flip a bit in the memory of one rank."""
    if replica.trainer is not None and replica.trainer.runs():
        job.world.rng.choice(replica.trainer.ranks).drift()


def _crash_all(job: Job, replica: Replica, seconds: float) -> None:
    for other in list(job.replicas.values()):
        other.crash() if job.world.chance(0.7) else other.lose()


def _resume(job: Job, replica: Replica, seconds: float, *, empty: bool) -> None:
    """Suspend one member. Kill all other members a little later, and resume them from a checkpoint."""
    job.resumes = job.directory is None
    freeze = job.world.rng.choice((replica.freeze_machine, replica.freeze_trainer))
    freeze(seconds)
    job.world.after(job.world.between(0.0, 0.7 * seconds), _end_life, job, replica, empty)


def _end_life(job: Job, straggler: Replica, empty: bool) -> None:
    for other in list(job.replicas.values()):
        if other is not straggler or not (other.machine_frozen or (other.trainer and other.trainer.frozen)):
            other.crash() if job.world.chance(0.5) else other.lose()
    if empty and job.etcd.up:
        job.etcd.stop()
        job.world.after(job.world.between(0.2, 1.0), _come_back_empty, job)


def _lose_for_good(job: Job, replica: Replica, seconds: float) -> None:
    replica.wanted = False
    replica.crash() if job.world.chance(0.5) else replica.lose()


def _lose_first_node_for_good(job: Job, replica: Replica, seconds: float) -> None:
    replica.wanted = False
    replica.lose_first_node(seconds)


def _flap(job: Job, replica: Replica, seconds: float) -> None:
    """Kill a replica that restarts at once. For a while, kill it again during or soon after each heal."""
    world, until = job.world, job.world.now + seconds

    def wait_for_join() -> None:
        trainer = replica.trainer
        if trainer is not None and trainer.alive and trainer.ranks[0].rank.plan is not None:
            world.after(world.between(0.0, 0.6), kill)
        elif world.now < until:
            world.after(0.02, wait_for_join)

    def kill() -> None:
        replica.crash()
        wait_for_join()

    replica.restart_s = (0.3, 0.5)
    kill()


def _reject(job: Job, replica: Replica, seconds: float) -> None:
    """Let a firewall refuse new connections to a live member, whose tickets do not arrive either."""
    if replica.trainer is not None:
        job.refusing.add(replica.trainer.incarnation)
        job.world.after(seconds, job.refusing.discard, replica.trainer.incarnation)
        _lose_tickets(job, replica, seconds)


def _hang(job: Job, replica: Replica, seconds: float, *, in_section: bool = False) -> None:
    """Stop the training thread of one rank at a random point, with or without the GIL."""
    trainer, rng = replica.trainer, job.world.rng
    if trainer is not None and not any(process.hang.point for process in trainer.ranks):
        hang = Hang(rng.choice(HANG_POINTS), seconds, rng.random() < 0.3, 2 * seconds if in_section else 0.0)
        rng.choice(trainer.ranks).hang = hang


def _evaluate(job: Job, replica: Replica, seconds: float, *, in_section: bool = False) -> None:
    """Keep the first rank of one member busy between two steps."""
    if replica.trainer is not None:
        replica.trainer.ranks[0].hang = Hang("loader", seconds, allowed_s=2 * seconds if in_section else 0.0)


def _compile(job: Job, replica: Replica, seconds: float) -> None:
    """Keep the first rank of one member in a section within a step."""
    if replica.trainer is not None:
        replica.trainer.ranks[0].hang = Hang("compute", seconds, allowed_s=2 * seconds)


def _lose_peers(job: Job, replica: Replica, seconds: float) -> None:
    """Kill all other members, and restart them without their state after `seconds`."""
    for other in job.replicas.values():
        if other is not replica:
            other.checkpoint, other.restart_s = (FRESH, START_STATE), (seconds, seconds + 0.5)
            other.crash()


def _slow_alike(job: Job, replica: Replica, seconds: float) -> None:
    """Make all members equally slow in the same step, as in an evaluation."""
    trainers, point = job.trainers(), job.world.rng.choice(HANG_POINTS)
    processes = [process for trainer in trainers for process in trainer.ranks]
    if (
        len({(p.version, p.rank.phase, p.is_computing) for p in processes}) > 1
        or not processes[0].is_computing
    ):
        job.world.after(0.01, _slow_alike, job, replica, seconds)
        return
    for process in processes:
        process.hang = Hang(point, seconds)


KINDS: dict[str, Callable[[Job, Replica, float], None]] = {
    "crash": lambda job, replica, seconds: replica.crash(),
    "lose machine": lambda job, replica, seconds: replica.lose(),
    "crash all": _crash_all,
    "kill keeper": lambda job, replica, seconds: replica.kill_keeper(),
    "stop trainer": lambda job, replica, seconds: replica.freeze_trainer(seconds),
    "suspend machine": lambda job, replica, seconds: replica.freeze_machine(seconds),
    "cut": _cut,
    "island": _island,
    "isolate": _isolate,
    "isolate most": _isolate_most,
    "etcd down": lambda job, replica, seconds: _outage(job, replica, seconds, frozen=False),
    "etcd frozen": lambda job, replica, seconds: _outage(job, replica, seconds, frozen=True),
    "wipe": _wipe,
    "slow watch": _slow_watch,
    "slow members": _slow_members,
    "slow watches": _slow_all,
    "break watch": _break_watch,
    "busy keeper": _busy_keeper,
    "lost writes": _for_a_while("weather", "lost", 0.4),
    "lost tickets": _lose_tickets,
    "unanswered writes": _for_a_while("weather", "unanswered", 0.5),
    "doubled writes": _for_a_while("weather", "doubled", 0.5),
    "late writes": _for_a_while("weather", "late", 0.5),
    "split votes": _for_a_while("luck", "vote_split", 0.2),
    "bad collectives": _for_a_while("luck", "collective", 0.1),
    "bad rendezvous": _for_a_while("luck", "rendezvous", 0.3),
    "bad heals": _for_a_while("luck", "heal", 0.4),
    "bad updates": _for_a_while("luck", "update", 0.03),
    "drift": _drift,
    "join": _join,
    "drain": _ask("drain"),
    "evict": _ask("evict"),
    "kill source": _kill_source,
}

HANGS: dict[str, Callable[[Job, Replica, float], None]] = {
    "hang": lambda job, replica, seconds: _hang(job, replica, math.inf),
    "hang for a while": _hang,
    "slow section": lambda job, replica, seconds: _hang(job, replica, seconds, in_section=True),
    "slow alike": _slow_alike,
    "compile": _compile,
    "evaluate": _evaluate,
    "evaluate in a section": lambda job, replica, seconds: _evaluate(job, replica, seconds, in_section=True),
}
"""The keepers watch the progress of their ranks only in schedules with one of these faults."""

REFUSALS: dict[str, Callable[[Job, Replica, float], None]] = {
    "kill container": lambda job, replica, seconds: replica.lose(sockets_close=True),
    "reject": _reject,
}
"""The keepers probe the members that they wait for only in schedules with one of these faults."""

LIVES: dict[str, Callable[[Job, Replica, float], None]] = {
    "resume": lambda job, replica, seconds: _resume(job, replica, seconds, empty=False),
    "resume in an emptied etcd": lambda job, replica, seconds: _resume(job, replica, seconds, empty=True),
}
"""The faults that stop and resume the whole job. They are used only in dedicated schedules."""

LOSSES: dict[str, Callable[[Job, Replica, float], None]] = {
    "lose for good": _lose_for_good,
    "lose peers": _lose_peers,
}
"""The faults after which a replica is not restarted, or only without its state."""

NODES: dict[str, Callable[[Job, Replica, float], None]] = {
    "lose first node": lambda job, replica, seconds: replica.lose_first_node(seconds),
    "lose first node for good": _lose_first_node_for_good,
    "replace other node": lambda job, replica, seconds: replica.replace_other_node(seconds),
}
"""The faults of a group that spans several nodes, and restarts in place."""

RETURNS: dict[str, Callable[[Job, Replica, float], None]] = {"flap": _flap}
"""The faults after which a replica restarts as fast as a standby does."""
