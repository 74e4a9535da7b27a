"""`ftkit bench join`: measure how much a joining replica slows down the other replicas.

The model has large frozen tensors and small trainable adapters, as in LoRA. Each trial kills a replica group
and lets it rejoin, in two variants. In the first variant, the restarted group must copy the frozen tensors
from its peers. In the second, it already has them.

The benchmark measures the step times of the other groups. The measurement begins when the new process starts.
It ends when that process has committed a few steps.
"""

from __future__ import annotations

from argparse import Namespace
from functools import partial

from ftkit.errors import ConfigError
from ftkit.lab.bench.figures import Progress, Row, chosen, median
from ftkit.lab.bench.harness import worker_job
from ftkit.lab.bench.trials import commits, wait_commits, wait_restart
from ftkit.lab.chaos.job import ChaosJob
from ftkit.lab.faults.netns import missing
from ftkit.lab.job import PATIENCE_S
from ftkit.lab.oracle.survivors import pauses

STEPS = 10
"""The number of steps that all groups train together before and after each join."""


def measure(args: Namespace, progress: Progress) -> Row:
    """Run the benchmark and return its results, including the medians over the trials.

    A group is killed and rejoins `2 * args.trials` times. In half of these restarts it already has the frozen
    tensors, and in the other half it must copy them.
    """
    if args.link and (why_not := missing()):
        raise ConfigError(f"--link needs network namespaces: {why_not}")
    link = {"bytes_per_s": args.link * 1e6 / 8} if args.link else {}
    limit_s = PATIENCE_S + 4 * args.frozen_mib * 2**20 / link.get("bytes_per_s", 1e8)
    each: list[Row] = []
    with worker_job(
        partial(ChaosJob, machines=bool(link), **link),
        "join_worker.py",
        chosen(args, "frozen_mib", "layers", "period_ms"),
        takes_orders=False,
        groups=args.groups,
        lease_ttl=10,
        look_s=0.1,
        restart_delay_s=2.0,
    ) as job:
        lacks = job.journal.with_name("lacks")
        job.start()
        wait_commits(job, job.names, STEPS, 0.0, args.groups)
        for number in range(2 * args.trials):
            has_frozen = bool(number % 2)
            lacks.unlink() if has_frozen else lacks.touch()
            result = _trial(job, job.names[number % args.groups], limit_s)
            each.append({"joiner_has_frozen": has_frozen, **result})
            progress(f"join {number + 1} of {2 * args.trials}: {each[-1]}")
    rows = [
        {
            key: trials[0][key] if key == "joiner_has_frozen" else median([t[key] for t in trials])
            for key in each[0]
        }
        for trials in (each[::2], each[1::2])
    ]
    settings = chosen(args, "groups", "frozen_mib", "layers", "period_ms", "trials")
    return {**settings, "link_mbit": args.link, "rows": rows, "each": each}


def _trial(job: ChaosJob, victim: str, limit_s: float) -> Row:
    """Kill the replica group `victim`, wait until it trains again, and return the measurements.

    They include the longest step of the other groups, the bytes copied, and the time to rejoin.
    """
    history, groups = job.history, len(job.names)
    old = history.newest_life(victim)
    job.victim(victim).strike("kill")
    life = wait_restart(job, victim, old)
    job.wait_for(lambda: bool(life.commits), f"{victim} to rejoin", limit_s)
    joined = life.commits[min(3, len(life.commits) - 1)].monotonic
    wait_commits(job, job.names, STEPS + 3, joined, groups)
    settled = commits(job, victim, joined, groups)[2]
    others = [pause for pause in pauses(history) if pause.replica != victim and pause.until > life.since]
    # A step is compared with the usual step of all groups, which the join leads to.
    usual_s = median([pause.seconds for pause in others if pause.since > settled])
    longest_s = max(pause.seconds for pause in others if pause.since < settled)
    events = [line for line in history.lines(victim, "event") if line.monotonic > life.since]
    ahead, healed, trained = (
        sum(line.bytes for line in events if line.kind == kind)
        for kind in ("copied_ahead", "healed", "trained")
    )
    return {
        "usual_step_ms": round(1e3 * usual_s, 1),
        "longest_step_ms": round(1e3 * longest_s, 1),
        "longest_over_usual": round(longest_s / usual_s, 3),
        "bytes_ahead": ahead,
        "bytes_healed": healed,
        "moved_over_trained": round((ahead + healed) / trained, 3),
        "rejoin_s": round(life.commits[0].monotonic - life.since, 2),
    }
