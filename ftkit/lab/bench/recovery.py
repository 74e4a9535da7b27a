"""`ftkit bench recovery`: measure how long a failed group stalls the others, and how fast it rejoins.

The pause is the longest time between two committed steps around the failure. It includes the computation of
the step itself. Each surviving group measures it on its own clock.
"""

from __future__ import annotations

import random
import time
from argparse import Namespace

from ftkit.errors import ConfigError
from ftkit.lab.bench.figures import Progress, Row, chosen, median, spread
from ftkit.lab.bench.harness import worker_job
from ftkit.lab.bench.trials import trial, wait_commits
from ftkit.lab.job import LocalJob
from ftkit.lab.oracle.survivors import pauses

MODEL = {"width": 64}
"""The settings of a tiny model of a few kB.

Computation takes almost no time with this model, so the measurements mostly show recovery. `--state-mib` adds
extra state. The extra state is not trained, but is sent to each replica that rejoins.
"""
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
    local = {"workload": "synthetic:Counting", "sync_every": args.sync_every}
    trainer, model = ("with_diloco", local) if args.sync_every else ("with_ftkit", {**MODEL, "shards": ranks})
    with worker_job(
        LocalJob,
        trainer,
        chosen(args, "groups", "period_ms", "state_mib") | model,
        # The injection hooks slow down each step.
        takes_orders=args.failure in ("backward", "vote", "hang"),
        groups=args.groups,
        ranks=ranks,
        lease_ttl=args.lease_ttl,
        look_s=0.1,
        restart_delay_s=0.0 if args.standby else 1.0,  # Let the survivors train without the victim first.
        standby=args.standby,
        settings={"timeout": None, "progress_timeout": 2.0 if args.failure == "hang" else None},
    ) as job:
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
