"""`ftkit bench recovery`: measure how long a failed group stalls the others, and how fast it rejoins.

The pause is the longest time between two committed steps around the failure. It includes the computation of
the step itself. Each surviving group measures it on its own clock.
"""

from __future__ import annotations

import random
import tempfile
import time
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path

from ftkit.errors import ConfigError
from ftkit.lab.bench.figures import Progress, Row, chosen, median, spread, write_flags
from ftkit.lab.faults.orders import Order
from ftkit.lab.faults.plan import Fault
from ftkit.lab.job import LocalJob, Setup
from ftkit.lab.oracle.survivors import pauses

TRAINER = Path(__file__).with_name("trainer.py")
MODEL = {"device": "cpu", "backend": "gloo", "width": 64, "model_mib": 0}
"""The settings of a tiny model of a few kB.

Computation takes almost no time with this model, so the measurements mostly show recovery. `--state-mib` adds
extra state. The extra state is not trained, but is sent to each replica that rejoins.
"""
FAULTS = {
    "kill": "kill",
    "backward": "kill-in-backward",
    "vote": "kill-in-vote",
    "stop": "freeze-trainer",
    "leave": "drain",
}
"""Maps each value of the `--failure` option to a fault kind in `ftkit.lab.faults.kinds`.

"hang" is missing because `trial` injects that fault itself.
"""
FOR_GOOD_S = 1e6
STANDBY_S = 6.0
"""How many seconds to wait before the next failure, so that a standby process can finish its imports."""


def measure(args: Namespace, progress: Progress) -> Row:
    """Inject `args.trials` failures into one job, one at a time, and return the recovery times.

    The suffix of each result key (`_s` or `_ms`) gives its unit. With `args.sync_every`, the job trains with
    DiLoCo, and pauses are measured between inner steps.
    """
    ranks = args.nproc_per_group
    if ranks > 1 and args.sync_every:
        raise ConfigError("--sync-every can only be measured with one rank per group")
    dice = random.Random(args.seed)
    each: list[Row] = []
    with tempfile.TemporaryDirectory(prefix="ftkit-bench-") as name:
        folder = Path(name)
        local = {"sync_every": args.sync_every, "quantize": None, "speeds": ()}
        flags = write_flags(
            how="locally" if args.sync_every else "ftkit",
            journal=folder / "journal",
            **chosen(args, "groups", "period_ms", "state_mib"),
            **(local if args.sync_every else {**MODEL, "ranks": ranks}),
        )
        setup = Setup(
            folder=folder,
            script=(TRAINER, flags),
            # The injection hooks slow down each step.
            takes_orders=args.failure in ("backward", "vote", "hang"),
            groups=args.groups,
            ranks=ranks,
            lease_ttl=args.lease_ttl,
            look_s=0.1,
            restart_delay_s=0.0 if args.standby else 1.0,  # Let the survivors train without the victim first.
            standby=args.standby,
            settings={"timeout": None, "progress_timeout": 2.0 if args.failure == "hang" else None},
        )
        with LocalJob(setup) as job:
            job.start()
            for number in range(args.trials):
                wait_commits(job, job.names, 20, time.monotonic(), args.groups)
                time.sleep(STANDBY_S * args.standby)
                time.sleep(dice.uniform(0.0, 0.1))  # Let the failure hit a random part of the step.
                each.append(trial(job, job.names[number % args.groups], args.failure))
                progress(f"trial {number + 1} of {args.trials}: {each[-1]}")
            steps_ms = [1e3 * pause.seconds for pause in pauses(job.history)]
    pauses_ms = [1e3 * pause for result in each for pause in result["pause_s"]]
    joins_ms = [1e3 * result["join_pause_s"] for result in each]
    next_ms = [1e3 * seconds for result in each for seconds in result["to_next_commit_s"]]
    rejoins_s = [result["rejoin_s"] for result in each]
    return {
        "bench": "recovery",
        **chosen(args, "groups", "failure", "state_mib", "period_ms", "lease_ttl", "trials"),
        "ranks": ranks,
        "step_p50_ms": median(steps_ms),
        "pause_p50_ms": median(pauses_ms),
        "pause_max_ms": round(max(pauses_ms), 3),
        "to_next_commit_p50_ms": median(next_ms),
        "failed_steps": sum(result["failed_steps"] for result in each),
        "standby": args.standby,
        "failure_to_commit_s": median([result["failure_to_commit_s"] for result in each]),
        "rejoin_s": median(rejoins_s),
        "rejoin_spread_s": spread(rejoins_s),
        "join_pause_ms": median(joins_ms),
        "join_pause_max_ms": round(max(joins_ms), 3),
        "join_failed_steps": sum(result["join_failed_steps"] for result in each),
        "each": each,
    }


def trial(job: LocalJob, victim: str, failure: str) -> Row:
    """Make one group fail, wait until it has rejoined, and return the timings in seconds."""
    groups = len(job.names)
    survivors = [name for name in job.names if name != victim]
    old = job.history.newest_life(victim)
    if failure == "hang":
        job.orders.give(victim, Order(act="hang", phase="forward", lasting=FOR_GOOD_S))
    else:
        number = job.names.index(victim)
        job.strike(Fault(at=0.0, kind=FAULTS[failure], victim=number, lasting=FOR_GOOD_S))
    wait_commits(job, survivors, 3, time.monotonic(), groups - 1)
    failed_at = job.history.faults[-1].monotonic
    after = {name: commits(job, name, failed_at, groups - 1) for name in survivors}
    result: Row = {
        "pause_s": [_longest_pause(job, name, failed_at, times[2]) for name, times in after.items()],
        "to_next_commit_s": [times[0] - failed_at for times in after.values()],
        "failed_steps": failed_steps(job, survivors, failed_at),
    }
    if job.history.newest_life(victim) is old:
        # The process is still alive, for example because it is frozen or hung.
        job.victim(victim).strike("kill")
    job.wait_for(lambda: job.history.newest_life(victim) is not old, f"{victim} to start again")
    again = job.history.newest_life(victim)
    assert again is not None, "the restarted process is in the history"
    started = max(again.since, failed_at)  # A standby is older than the failure.
    wait_commits(job, job.names, 5, started, groups)
    joined = again.commits[0].monotonic
    result["failure_to_commit_s"], result["rejoin_s"] = joined - failed_at, joined - started
    since = max(again.since, *(times[2] for times in after.values()))
    result["join_pause_s"] = max(_longest_pause(job, name, since, joined + 1.0) for name in survivors)
    result["join_failed_steps"] = failed_steps(job, survivors, since)
    return result


def wait_commits(job: LocalJob, names: Sequence[str], num: int, since: float, members: int) -> None:
    """Wait until each group in `names` has committed `num` steps after the time `since`.

    A step counts only if exactly `members` groups took part.
    """
    what = f"{', '.join(names)} to train in a quorum of {members}"
    job.wait_for(lambda: all(len(commits(job, name, since, members)) >= num for name in names), what)


def commits(job: LocalJob, name: str, since: float, members: int) -> list[float]:
    """Return the times at which the replica group `name` committed steps after the time `since`.

    A step counts only if exactly `members` groups took part. This separates the steps without a failed group
    from the steps with all groups.
    """
    steps = job.history.commits(name)
    return [step.monotonic for step in steps if step.monotonic > since and len(step.members) == members]


def _longest_pause(job: LocalJob, name: str, since: float, until: float) -> float:
    """Return the longest time that the replica group `name` waited for a commit, in seconds.

    Only waits that overlap the period from `since` to `until` are considered.
    """
    mine = [pause for pause in pauses(job.history) if pause.replica == name]
    return max(pause.seconds for pause in mine if pause.until > since and pause.since < until)


def failed_steps(job: LocalJob, names: Sequence[str], since: float) -> int:
    """Return the largest number of steps that any group in `names` has repeated since the time `since`."""
    return max(
        sum(not step.committed and step.monotonic > since for step in job.history.lines(name, "step"))
        for name in names
    )
