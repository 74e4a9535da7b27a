"""Run one schedule: start a job, inject its faults, and check that the job recovers after they stop.

outcome = run(draw_schedule(seed=7))
"""

from __future__ import annotations

import itertools
import random
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

import msgspec

from ftkit.core.machine import Member
from ftkit.core.model import Policy
from ftkit.core.planned_change import PAUSE_S
from tests.simulation.checks import Checks
from tests.simulation.faults import HANGS, KINDS, LIVES, REFUSALS, Fault, draw, relief, strike
from tests.simulation.replica import Job, Replica
from tests.simulation.saving import Directory, SavingProcess
from tests.simulation.streams import SavingStreamingProcess, StreamingProcess
from tests.simulation.tails import DeferringProcess, LongTailProcess
from tests.simulation.trainer import BETWEEN_STEPS_S, COLLECTIVE_S, SALVAGE_S, Process
from tests.simulation.world import Violation, World, tell
from tests.simulation.wrong import DISAGREEMENTS, HARMLESS, MAX_RETRIES, SICKNESSES, Ailment, WrongProcess

TTL_S = 1.0
PEACE_S = 60.0
"""The number of seconds after the last fault within which all members must train again (I6)."""
STEPS_IN_PEACE = 3
QUORUMS_PER_CAUSE = 6
MOST_BETWEEN_COMMITS_S = 1.0
ADMITTED_WITHIN_S = 0.5
"""The longest wait of a first return while the survivors train. It covers a step and the gather window."""
EXCLUDED_WITHIN_S = 1.3 * COLLECTIVE_S

POLICY = Policy(
    join_timeout=4.0,
    gather_window=0.1,
    takeover_after=7.0,
    outage_grace=3.0,
    start_timeout=4.0,
)


@dataclass(frozen=True)
class Schedule:
    """All inputs of one simulated run."""

    seed: object
    num_replicas: int = 3
    num_ranks: int = 1
    min_replicas: int = 1
    max_replicas: int = 0
    busy_timeout: float = BETWEEN_STEPS_S
    expected_replicas: int = 0
    start_spread: float = 0.0
    """The replicas start at random times within this many seconds; 0: almost together."""
    num_steps: int = 0
    overshoot: int = 0
    """`Job` describes `num_steps` and `overshoot`."""
    window: float = 12.0
    faults: tuple[Fault, ...] = ()
    num_questions: int = 0
    """The number of collectives that members run after every fifth step, as in an evaluation."""
    defers: bool = False
    """Whether the members heal no peer during those collectives; see `tails.py`."""
    num_places: int = 1
    """The number of steps in the script's loop. Each step trains different parameters, as in a GAN."""
    saves: bool = False
    """Whether the job has a `checkpoint_dir`."""
    streams: bool = False
    """Whether joiners receive the optimizer's moments during their first step; see `streams.py`."""
    ailment: str = ""
    """What is wrong with a member or with some batches; see `wrong.py`."""
    planned_replicas: int = 0
    """The number of replicas whose batches each step trains on; see `planned.py`."""
    default_plan: int = 0
    """The number of replicas in the job's default plan, or 0 if the batch shrinks."""
    takes_over: range = range(0)
    """The steps in which such a job may lack a replica."""
    process_class: type[Process] = Process
    """The kind of script that the ranks run, unless another field selects one."""
    expect: str = ""
    """The scenario whose stricter checks apply, such as `outage`, `wipe`, `planned`, `hang` or `flap`."""


@dataclass
class Outcome:
    """The result of a run."""

    schedule: Schedule
    violation: str = ""
    invariant: str = ""
    num_commits: int = 0
    num_quorums: int = 0
    num_events: int = 0
    seconds: float = 0.0
    checks: Checks | None = None
    story: list[tuple[float, str, str]] = field(default_factory=list)

    def __str__(self) -> str:
        lines = [f"{self.schedule}", tell(self.story), self.violation or "all is well"]
        return "\n".join(lines)


WITHOUT_WIPE = [k for k in KINDS if k != "wipe"]


def draw_schedule(seed: int, *, kinds: list[str] | None = None, most: int = 6) -> Schedule:
    """Draw a schedule."""
    rng = random.Random(f"schedule {seed}")
    num = rng.choice((1, 2, 2, 3, 3, 3, 4, 5))
    return Schedule(
        seed=seed,
        num_replicas=num,
        min_replicas=rng.choice((1, 1, 1, min(2, num))),
        max_replicas=rng.choice((0, 0, 0, max(2, num - 1))),
        faults=tuple(draw(rng, window=9.0, most=most, kinds=kinds or WITHOUT_WIPE)),
        num_ranks=rng.choice((1, 1, 2)),
    )


def run(
    schedule: Schedule,
    *,
    member_class: type[Member] = Member,
    keep_story: bool = False,
    watch: Callable[[Job], None] | None = None,
) -> Outcome:
    """Run a schedule to its end or to the first violation."""
    world = World(seed=schedule.seed, keep_story=keep_story)
    sizes = {name: getattr(schedule, name) for name in ("min_replicas", "max_replicas", "expected_replicas")}
    policy = msgspec.structs.replace(POLICY, busy_timeout=schedule.busy_timeout, **sizes)
    job = Job(world, policy, TTL_S, member_class, schedule.num_ranks)
    job.num_questions, job.num_places = schedule.num_questions, schedule.num_places
    job.num_steps, job.overshoot = schedule.num_steps, schedule.overshoot
    job.process_class, job.planned_replicas = schedule.process_class, schedule.planned_replicas
    job.default_plan, job.takes_over = schedule.default_plan, schedule.takes_over
    job.checks.forgiving = any(f.what == "wipe" for f in schedule.faults)
    if schedule.ailment:
        job.process_class, job.ailment, job.max_retries = WrongProcess, Ailment(schedule.ailment), MAX_RETRIES
    if schedule.saves:
        job.process_class, job.directory = SavingProcess, Directory(job)
        job.directory.fails_at_end = schedule.expect == "no final checkpoint"
        # In an empty etcd, the quorum that resumes may reuse an id. It commits nothing.
        job.checks.forgiving |= any(f.what == "resume in an emptied etcd" for f in schedule.faults)
    if schedule.streams:
        job.process_class = SavingStreamingProcess if schedule.saves else StreamingProcess
    job.has_hangs = any(f.what in HANGS for f in schedule.faults)
    job.final_save_fails = schedule.expect == "failed save"
    job.has_probes = any(f.what in REFUSALS for f in schedule.faults)
    if schedule.expect == "hang":
        job.only_hangs, job.max_retries = True, 2
    if schedule.defers:
        job.process_class = DeferringProcess
    if schedule.expect == "long tail":
        job.process_class, job.victim = LongTailProcess, world.rng.randrange(schedule.num_replicas)
        job.has_hangs = job.only_hangs = True
    outcome = Outcome(schedule)
    try:
        _play(job, schedule)
        if watch is not None:
            watch(job)
    except Violation as violation:
        outcome.violation, outcome.invariant = str(violation), violation.invariant
        if schedule.expect == "wipe":
            outcome.invariant = "I8"
    except Exception as error:
        outcome.violation = f"error: {error!r}\n{traceback.format_exc()}"
        outcome.invariant = "error"
    outcome.num_commits = len(job.checks.states) - 1
    outcome.num_quorums, outcome.num_events = job.checks.num_quorums, world.num_events
    outcome.seconds, outcome.story, outcome.checks = world.now, world.story, job.checks
    return outcome


def first_violation(schedules: Iterable[Schedule], watch: Callable[[Job], None] | None = None) -> str:
    """Return the story of the first schedule that breaks an invariant, or ""."""
    failed = next((one for one in schedules if run(one, watch=watch).violation), None)
    return "" if failed is None else str(run(failed, keep_story=True, watch=watch))


def _play(job: Job, schedule: Schedule) -> None:
    world = job.world
    for i in range(schedule.num_replicas):
        job.replicas[f"r{i}"] = replica = Replica(job, f"r{i}")
        spread = schedule.start_spread or world.rng.choice((0.0, 0.05, 0.4))
        world.after(spread * world.rng.random(), replica.start)
    for fault in schedule.faults:
        world.after(fault.at, strike, job, fault)
    world.run(schedule.window)
    relief(job)
    begun = world.now
    world.run(begun + PEACE_S, lambda: world.num_events % 16 == 0 and _all_is_well(job, begun))
    if not _all_is_well(job, begun):
        raise Violation("I6", f"{PEACE_S:g} s after the last fault: {_complain(job)}")
    _bound_quorums(job, schedule)
    if schedule.expect == "saved":
        job.directory.check_waiting()
    elif schedule.expect == "failed save":
        if sum(1 in lived.commits for lived in job.checks.lived.values()) > 1:
            raise Violation("I11", "the job was trained again from step 0 after its final save had failed")
    elif schedule.expect == "outage":
        _no_step_lost(job)
    elif schedule.expect == "wipe":
        _nothing_forgotten(job)
    elif schedule.expect == "evaluation":
        _state_has_survived(job)
    elif schedule.expect == "flap":
        _joins_are_paced(job, schedule.faults[0].at)
    elif schedule.expect == "hang" and max(job.checks.excluded_after, default=0.0) > EXCLUDED_WITHIN_S:
        raise Violation("I6", f"a hung group was excluded only after {max(job.checks.excluded_after):.1f} s")
    elif schedule.expect == "salvage" and job.checks.longest_salvage > 1.1 * SALVAGE_S:
        raise Violation("I6", f"a step waited {job.checks.longest_salvage:.1f} s for a new quorum")
    elif schedule.expect == "planned" and job.checks.failures:
        when, name, why = job.checks.failures[0]
        raise Violation("planned", f"at {when:.3f} {name} lost its step: {why}")


def _no_step_lost(job: Job) -> None:
    """Check I7: an outage shorter than `outage_grace`, or the loss of all leases, costs no step."""
    checks = job.checks
    assert checks.first_fault is not None, "there was a fault"
    if checks.failures:
        when, name, why = checks.failures[0]
        raise Violation("I7", f"at {when:.3f} {name} lost its step: {why}")
    if checks.num_quorums > checks.first_fault[0]:
        raise Violation("I7", f"{checks.num_quorums - checks.first_fault[0]} new quorums after an outage")
    if checks.longest_gap > MOST_BETWEEN_COMMITS_S:
        raise Violation("I7", f"no commit for {checks.longest_gap:.2f} s")


def _nothing_forgotten(job: Job) -> None:
    """Check I8: members keep their progress when etcd loses its data, even if new replicas join."""
    checks = job.checks
    assert checks.first_fault is not None, "there was a fault"
    num_quorums, steps = checks.first_fault
    for trainer in job.trainers():
        if trainer.version.step < steps.get(trainer.incarnation, 0):
            raise Violation("I8", f"{trainer.name} went back to {trainer.version}")
    if checks.num_quorums > num_quorums + 10:
        raise Violation("I8", f"{checks.num_quorums - num_quorums} quorums written after a wipe")


def _state_has_survived(job: Job) -> None:
    """Check I16: the job continues from the state of a busy member, although all its peers were lost."""
    assert job.checks.first_fault is not None, "there was a fault"
    reached = min(job.checks.first_fault[1].values())
    for lived in list(job.checks.lived.values())[1:]:
        if lived.base is not None and lived.base.step < reached:
            raise Violation("I16", f"quorum {lived.quorum.id} trains from {lived.base} after step {reached}")


def _joins_are_paced(job: Job, killed_at: float) -> None:
    """Check I15: a replica's first return is admitted at once, and the members train between two joins."""
    checks = job.checks
    joins = sorted((when, who) for who, when in checks.admitted_at.items() if when > killed_at)
    if not joins:  # The replica returned in time for the quorum that followed its death.
        return
    when, who = joins[0]
    # The survivors may first have to heal each other, if the death has split their vote.
    begun = [min(lived.commits.values()) for lived in checks.lived.values() if lived.commits]
    waited_s = when - max(checks.asked_at[who], *(first for first in begun if first <= when))
    if who.endswith("2") and waited_s > ADMITTED_WITHIN_S:
        raise Violation("I15", f"the first return waited {waited_s:.2f} s for its quorum")
    for (earlier, who), (later, _) in itertools.pairwise(joins):
        since = [lived for lived in checks.lived.values() if lived.quorum.id >= _first_quorum(checks, who)]
        first = min((when for lived in since for when in lived.commits.values()), default=later)
        if later - first < PAUSE_S:
            raise Violation("I15", f"{later - first:.2f} s of training followed the join at {earlier:.2f} s")


def _first_quorum(checks: Checks, incarnation: str) -> int:
    return min(key[1] for key, ids in checks.quorums.items() if any(incarnation == i[1] for i in ids))


def _all_is_well(job: Job, since: float) -> bool:
    """Return whether all live members, up to `max_replicas`, commit together again (I6)."""
    replicas = [r for r in job.replicas.values() if r.wanted]
    if not replicas:
        return True
    if job.checks.final_step is not None:
        return False  # every replica must reach the end of its script, or be told that the job has finished
    trainers = [r.trainer for r in replicas]
    if any(t is None or not t.alive or any(p.is_stuck for p in t.ranks) for t in trainers):
        return False
    at_work = [t for t in trainers if t is not None and t.quorum is not None]
    room = job.policy.max_replicas or job.default_plan or len(trainers)
    if len(at_work) < min(room, len(trainers)):
        newest = max(t.ranks[0].version for t in trainers if t is not None)
        return len(trainers) < max(job.policy.min_replicas, job.default_plan * job.needs_all(newest.step))
    if len({(t.quorum.id, t.quorum.members) for t in at_work if t.quorum is not None}) != 1:
        return False
    lived = job.checks.lived.get((at_work[0].quorum.id, at_work[0].quorum.members))  # type: ignore[union-attr]
    return lived is not None and sum(when > since for when in lived.commits.values()) >= STEPS_IN_PEACE


def _complain(job: Job) -> str:
    parts = []
    for replica in job.replicas.values():
        trainer = replica.trainer
        if trainer is None or not trainer.alive:
            parts.append(f"{replica.name} is {'off' if not replica.wanted else 'dead'}")
        else:
            ranks = [f"{p.rank.phase.name} in {p.rank.quorum and p.rank.quorum.id}" for p in trainer.ranks]
            parts.append(f"{replica.name} {', '.join(ranks)} at {trainer.version}")
    return "; ".join(parts) + f"; {job.checks.num_quorums} quorums"


def _bound_quorums(job: Job, schedule: Schedule) -> None:
    """Check that there is no livelock: each fault may cause only a bounded number of new quorums."""
    causes = len(schedule.faults) + schedule.num_replicas + job.luck.hits
    causes += sum(int(f.seconds / COLLECTIVE_S) for f in schedule.faults if f.what == "slow section")
    if job.checks.num_quorums > QUORUMS_PER_CAUSE * causes:
        raise Violation("I6", f"livelock: {job.checks.num_quorums} quorums for {causes} causes")


def draw_any(seed: int) -> Schedule:
    """Draw a schedule of any kind. About one in eight may wipe etcd, and many target a special scenario."""
    if seed % 32 == 4:
        return draw_hang(seed)
    if seed % 32 == 20:
        return draw_hang_among_faults(seed)
    if seed % 64 == 10:
        return draw_flap(seed)
    if seed % 64 == 42:
        return draw_evaluation(seed) if seed % 128 == 42 else draw_last_holder(seed)
    if seed % 16 == 3:
        return draw_outage(seed)
    if seed % 16 == 11:
        return draw_wipe(seed)
    if seed % 16 == 5:
        return draw_takeover(seed)
    if seed % 16 == 13:
        return draw_join(seed)
    if seed % 16 == 1:
        return draw_planned(seed)
    if seed % 16 == 9:
        return draw_lives(seed)
    if seed % 16 == 14:
        return draw_questions(seed)
    if seed % 16 == 6:
        return draw_places(seed)
    return draw_schedule(seed, kinds=list(KINDS) if seed % 8 == 7 else None)


def draw_refusals(seed: int) -> Schedule:
    """Draw a schedule in which dead and live members refuse connections, among other faults."""
    return draw_schedule(seed, kinds=[*WITHOUT_WIPE, *6 * [*REFUSALS], *3 * ["bad collectives", "join"]])


AILMENTS = (*DISAGREEMENTS, *SICKNESSES, *HARMLESS)


def draw_wrong(seed: int) -> Schedule:
    """Draw a schedule in which the first replica or a batch is wrong, while votes split and replicas join."""
    rng, ailment = random.Random(f"wrong {seed}"), AILMENTS[seed % len(AILMENTS)]
    num = rng.choice((2, 3, 3, 4))
    faults = [Fault(5.0, "crash", 0)] if ailment in DISAGREEMENTS else []
    kinds = ["split votes", "bad collectives", "join", "kill keeper", "slow watches"]
    for _ in range(rng.randint(0, 3)):
        faults.append(
            Fault(
                rng.uniform(1.6, 10.0 if ailment in DISAGREEMENTS else 5.0),
                rng.choice(kinds),
                rng.randrange(num),
                1.0,
            )
        )
    return Schedule(
        seed=seed,
        num_replicas=num,
        expected_replicas=num,
        num_ranks=rng.choice((1, 2)),
        window=24.0 if ailment in DISAGREEMENTS else 18.0,
        faults=tuple(sorted(faults)),
        ailment=ailment,
    )


def draw_start(seed: int) -> Schedule:
    """Draw a schedule in which the replicas start at different times, and some expected ones never do."""
    rng, schedule = random.Random(f"start {seed}"), draw_schedule(seed)
    expected = schedule.num_replicas + rng.choice((0, 0, 1))
    expected = min(expected, schedule.max_replicas or expected)
    return replace(schedule, expected_replicas=expected, start_spread=rng.choice((1.0, 3.0, 6.0)))


def draw_end(seed: int) -> Schedule:
    """Draw a schedule in which the job ends, and replicas that have rejoined try to make more steps."""
    rng = random.Random(f"end {seed}")
    num = rng.choice((2, 2, 3, 4))
    faults = [Fault(rng.uniform(1.0, 3.0), "crash", rng.randrange(num))]
    kinds = [
        "crash",
        "crash",
        "join",
        "slow watch",
        "slow watches",
        "late writes",
        "kill keeper",
        "split votes",
    ]
    for _ in range(rng.randint(0, 4)):
        faults.append(Fault(rng.uniform(5.0, 9.0), rng.choice(kinds), rng.randrange(num), 3.0))
    return Schedule(
        seed=seed,
        num_replicas=num,
        expected_replicas=num,
        num_steps=40,
        overshoot=rng.randint(1, 3),
        faults=tuple(sorted(faults)),
    )


def draw_hang(seed: int) -> Schedule:
    """Draw a schedule in which one member hangs or is slow, or all are slow. No healthy member may exit."""
    rng = random.Random(f"hang {seed}")
    num, what = rng.choice((2, 3, 3, 4)), rng.choice(("hang", "hang", "slow section", "slow alike"))
    faults = [Fault(rng.uniform(3.0, 4.0), what, rng.randrange(num), rng.uniform(10.0, 25.0))]
    if what == "slow alike":  # the death ends the quorum, although nobody waits
        faults.append(Fault(rng.uniform(7.0, 12.0), "crash", rng.randrange(num)))
    return Schedule(
        seed=seed,
        num_replicas=num,
        expected_replicas=num,
        min_replicas=rng.choice((1, 1, num)),
        num_ranks=rng.choice((1, 2)),
        faults=tuple(faults),
        expect="hang",
    )


def draw_hang_among_faults(seed: int) -> Schedule:
    """Draw a schedule in which members hang while anything else goes wrong."""
    schedule = draw_schedule(seed, kinds=WITHOUT_WIPE + 6 * ["hang", "hang for a while"])
    return replace(schedule, window=20.0)


def draw_evaluation(seed: int) -> Schedule:
    """Draw a schedule in which one member evaluates for a long time. Its peers may die after their wait."""
    rng = random.Random(f"evaluation {seed}")
    num, at = rng.choice((2, 2, 3)), rng.uniform(3.0, 4.0)
    who, what = rng.randrange(num), rng.choice(("evaluate", "evaluate", "evaluate in a section"))
    faults = [Fault(at, what, who, rng.uniform(14.0, 24.0))]
    if rng.random() < 0.7:
        faults.append(Fault(at + rng.uniform(9.0, 13.0), "lose peers", who, rng.choice((0.3, 2.0, 20.0))))
    return Schedule(
        seed=seed,
        num_replicas=num,
        expected_replicas=num,
        min_replicas=rng.choice((1, 1, num)),
        num_ranks=rng.choice((1, 2)),
        window=30.0,
        faults=tuple(faults),
        expect="evaluation",
    )


def draw_last_holder(seed: int) -> Schedule:
    """Draw a schedule in which one member hangs, and its peers die at about the time of its exclusion."""
    rng = random.Random(f"last holder {seed}")
    num, at = rng.choice((2, 2, 3)), rng.uniform(3.0, 4.0)
    who = rng.randrange(num)
    faults = [
        Fault(at, "hang", who),
        Fault(at + rng.uniform(2.0, 8.0), "lose peers", who, rng.choice((0.3, 2.0, 20.0))),
        *draw(rng, window=30.0, most=2, kinds=WITHOUT_WIPE),
    ]
    return Schedule(
        seed=seed,
        num_replicas=num,
        min_replicas=rng.choice((1, 1, num)),
        num_ranks=rng.choice((1, 2)),
        window=45.0,
        faults=tuple(sorted(faults)),
    )


def draw_flap(seed: int) -> Schedule:
    """Draw a schedule in which one replica restarts at once, and dies again after each join."""
    rng = random.Random(f"flap {seed}")
    num = rng.choice((2, 3, 4, 5))
    return Schedule(
        seed=seed,
        num_replicas=num,
        expected_replicas=num,
        num_ranks=rng.choice((1, 2)),
        faults=(Fault(rng.uniform(3.0, 4.0), "flap", rng.randrange(num), 6.0),),
        expect="flap",
    )


def draw_questions(seed: int) -> Schedule:
    """Draw a schedule in which members also run collectives between two steps."""
    return replace(draw_schedule(seed), num_questions=2)


def draw_places(seed: int) -> Schedule:
    """Draw a schedule in which a script steps several optimizers in turn."""
    return replace(draw_schedule(seed), num_places=random.Random(f"places {seed}").choice((2, 2, 3)))


def draw_outage(seed: int) -> Schedule:
    """Draw a schedule whose only faults are etcd outages that are too short to cost a step."""
    rng = random.Random(f"outage {seed}")
    most = POLICY.outage_grace - TTL_S - 0.1
    faults = [
        Fault(4.0 + 6.0 * i, rng.choice(("etcd down", "etcd frozen")), 0, rng.uniform(0.1, most))
        for i in range(rng.randint(1, 2))
    ]
    num = rng.choice((1, 2, 3, 4, 5))
    return Schedule(seed=seed, num_replicas=num, window=14.0, faults=tuple(faults), expect="outage")


def draw_wipe(seed: int) -> Schedule:
    """Draw a schedule in which etcd loses its data, and joining replicas may reach it before the members."""
    rng = random.Random(f"wipe {seed}")
    away = rng.uniform(0.0, 1.5)
    faults = [Fault(4.0, "wipe", 0, away)]
    for _ in range(rng.randint(0, 2)):
        faults.append(Fault(4.0 + away + rng.uniform(-0.5, 0.5), "join"))
    num = rng.choice((1, 2, 3, 4))
    slow = range(num) if rng.random() < 0.5 else [rng.randrange(5)]
    faults += [Fault(3.9, "slow watches", i, 0.5 + away) for i in slow]
    return Schedule(seed=seed, num_replicas=num, window=14.0, faults=tuple(sorted(faults)), expect="wipe")


def draw_join(seed: int) -> Schedule:
    """Draw a schedule in which faults occur while the quorum changes to admit joining replicas."""
    rng = random.Random(f"join {seed}")
    num = rng.choice((1, 2, 2, 3, 3, 4))
    faults = []
    for i in range(rng.randint(1, 3)):
        at = 2.0 + 3.0 * i + rng.random()
        apart = rng.choice((0.0, 0.1))
        faults += [Fault(at + apart * rng.random(), "join") for _ in range(rng.randint(1, 2))]
        for _ in range(rng.randint(1, 2)):
            strikes = at + rng.uniform(0.0, 0.6)
            what, who = rng.choice(WITHOUT_WIPE), rng.randrange(num + 1)
            faults.append(Fault(strikes, what, who, rng.uniform(0.2, 6.0)))
    return Schedule(
        seed=seed,
        num_replicas=num,
        min_replicas=rng.choice((1, 1, min(2, num))),
        window=14.0,
        faults=tuple(sorted(faults)),
        num_ranks=rng.choice((1, 1, 2)),
    )


def draw_lives(seed: int) -> Schedule:
    """Draw a schedule in which the job is resumed while a suspended member of the previous run wakes up."""
    rng = random.Random(f"lives {seed}")
    num, lives = rng.choice((2, 3, 3, 4)), rng.randint(1, 3)
    faults = [
        Fault(3.0 + 9.0 * i + rng.random(), rng.choice([*LIVES]), rng.randrange(num), rng.uniform(0.5, 12.0))
        for i in range(lives)
    ]
    for _ in range(rng.randint(0, 2)):
        kinds = ["slow watches", "late writes", "kill keeper", "crash", "lost writes"]
        faults.append(Fault(rng.uniform(3.0, 9.0 * lives), rng.choice(kinds), rng.randrange(num), 3.0))
    return Schedule(
        seed=seed,
        num_replicas=num,
        num_ranks=rng.choice((1, 1, 2)),
        window=6.0 + 9.0 * lives,
        faults=tuple(sorted(faults)),
    )


def draw_saving(seed: int) -> Schedule:
    """Draw a schedule of a job with `checkpoint_dir`, which is often lost as a whole or shrinks."""
    rng = random.Random(f"saving {seed}")
    num = rng.choice((2, 3, 4))
    if seed % 8 == 3:  # The first replica writes the manifests.
        fault = Fault(
            rng.uniform(2.0, 4.0), rng.choice(("suspend machine", "stop trainer", "isolate")), 0, 7.0
        )
        return Schedule(seed, num, faults=(fault,), saves=True)
    if seed % 8 == 7:
        fault = Fault(rng.uniform(2.0, 5.0), "lose for good", rng.randrange(num))
        return Schedule(seed, num, min_replicas=num, faults=(fault,), saves=True, expect="saved")
    schedule = draw_lives(seed) if seed % 2 == 0 else draw_schedule(seed)
    return replace(schedule, num_ranks=1, saves=True)


def draw_saved_end(seed: int) -> Schedule:
    """Draw a schedule in which a job with `checkpoint_dir` ends while its store or a writer fails."""
    expect = "" if seed % 2 else "no final checkpoint"
    return replace(draw_end(seed), overshoot=0, saves=True, expect=expect)


def draw_planned(seed: int) -> Schedule:
    """Draw a schedule in which members join and leave gracefully, which must cost their peers no step."""
    rng = random.Random(f"planned {seed}")
    num = rng.choice((2, 3, 3, 4))
    faults = [
        Fault(2.0 + 2.5 * i + rng.random(), rng.choice(("join", "join", "drain")), rng.randrange(6))
        for i in range(rng.randint(1, 4))
    ]
    return Schedule(
        seed=seed,
        num_replicas=num,
        num_ranks=rng.choice((1, 2)),
        window=14.0,
        faults=tuple(faults),
        expect="planned",
    )


def draw_takeover(seed: int) -> Schedule:
    """Draw a schedule in which all members of a quorum are absent, perhaps long enough to be replaced.

    A joining replica waits to take over. It may itself lose contact with etcd while the members return.
    """
    rng = random.Random(f"takeover {seed}")
    at = rng.uniform(2.0, 3.0)
    away = rng.choice((2.0, 4.0, 14.0)) * rng.uniform(0.8, 1.1)
    num = rng.choice((1, 1, 2))
    ways = ["cut", "isolate", "suspend machine", "lose machine"]
    faults = [Fault(at + rng.uniform(0.0, 0.3), rng.choice(ways), i, away) for i in range(num)]
    faults += [Fault(at + rng.uniform(0.3, 2.0), "join") for _ in range(rng.randint(1, 2))]
    if rng.random() < 0.7:
        ways = ["cut", "suspend machine"]
        faults.append(Fault(at + rng.uniform(1.0, 2.5), rng.choice(ways), num, rng.uniform(5.0, 14.0)))
    for _ in range(rng.randint(0, 2)):
        kinds = ["slow watches", "slow members", "late writes", "kill keeper", "crash"]
        faults.append(Fault(at + rng.uniform(0.0, 14.0), rng.choice(kinds), rng.randrange(4), 6.0))
    return Schedule(
        seed=seed,
        num_replicas=num,
        max_replicas=rng.choice((0, 0, num)),
        window=22.0,
        faults=tuple(sorted(faults)),
    )


def draw_late_start(seed: int) -> Schedule:
    """Draw a takeover in which the new replicas start at any time before or after the recent keys expire."""
    schedule, later = draw_takeover(seed), random.Random(f"late start {seed}").uniform(0.0, 10.0)
    faults = (f._replace(at=f.at + later) if f.what == "join" else f for f in schedule.faults)
    return replace(schedule, faults=tuple(sorted(faults)), window=schedule.window + later)
