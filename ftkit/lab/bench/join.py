"""`ftkit bench join`: measure what a join costs the job, and how much it slows down the other replicas.

Each trial kills the last replica group of one job, and lets it rejoin. If the model has frozen tensors, there
are two variants: the restarted group must copy them from its peers, or it already has them.

The benchmark measures the step times and the memory of the other groups. The measurement begins when the new
process starts. It ends when that process has contributed its gradients to two steps. The job's loss is
counted only from the end of the script's setup, which is the same for all stages of a join.
"""

from __future__ import annotations

import signal
import time
from argparse import Namespace
from functools import partial

from ftkit.config import Settings
from ftkit.core.join_plan import Stages
from ftkit.errors import ConfigError
from ftkit.lab.bench.comparison.accounting import Commit, KeptSteps
from ftkit.lab.bench.figures import Progress, Row, chosen, median, memory, reset_peaks
from ftkit.lab.bench.harness import worker_job
from ftkit.lab.bench.trials import commits, wait_commits, wait_restart
from ftkit.lab.chaos.job import ChaosJob
from ftkit.lab.faults.netns import missing
from ftkit.lab.job import PATIENCE_S
from ftkit.lab.oracle.survivors import pauses

FLAGS = ("groups", "frozen_mib", "trained_mib", "layers", "period_ms", "compile_s")


def measure(args: Namespace, progress: Progress) -> Row:
    """Let a group rejoin `args.trials` times per variant. Return each trial, and the medians per variant."""
    if args.link and (why_not := missing()):
        raise ConfigError(f"--link needs network namespaces: {why_not}")
    forced = chosen(args, *Stages._fields)
    Settings.resolve({}, **forced)  # It reports stages that contradict each other.
    if args.frozen_mib is None:
        args.frozen_mib = 0 if args.trained_mib else 1024
    args.layers = args.layers or (64 if args.trained_mib else 4)
    link = {"bytes_per_s": args.link * 1e6 / 8} if args.link else {}
    transfer_s = (args.frozen_mib + 10 * args.trained_mib) * 2**20 / link.get("bytes_per_s", 1e8)
    limit_s = PATIENCE_S + args.compile_s + 4 * transfer_s
    steps = 10 if args.period_ms < 200 else 3  # The usual step is the median of this many.
    variants = (False, True) if args.frozen_mib else (False,)
    each: list[Row] = []
    with worker_job(
        partial(ChaosJob, machines=bool(link), **link),
        "with_ftkit",
        {"workload": "sleeping:Sleeping", **chosen(args, *FLAGS)},
        takes_orders=False,
        groups=args.groups,
        lease_ttl=10,
        look_s=0.1,
        restart_delay_s=0.0,
        settings={"timeout": None, "expected_replicas": args.groups, **forced},
    ) as job:
        job.start()
        wait_commits(job, job.names, 2, 0.0, args.groups, limit_s)
        pids = [job.victim(name).pid for name in job.names[:-1]]
        reset_peaks(pids)
        wait_commits(job, job.names, 2, time.monotonic(), args.groups)
        usual_peaks = {pid: memory("VmHWM", pid) for pid in pids}
        for number, has_frozen in enumerate(variants * args.trials, 1):
            if has_frozen:
                (job.journal / "lacks").unlink()
            else:
                (job.journal / "lacks").touch()
            phase = number / (len(variants) * args.trials)
            each.append(
                {
                    "joiner_has_frozen": has_frozen,
                    **_trial(job, steps, phase, usual_peaks, limit_s, args.frozen_mib),
                }
            )
            progress(f"join {number} of {len(variants) * args.trials}: {each[-1]}")
    rows = [
        {key: median([t[key] for t in each[n :: len(variants)]]) for key in each[0]}
        | {"joiner_has_frozen": has_frozen}
        for n, has_frozen in enumerate(variants)
    ]
    return {**chosen(args, *FLAGS, "trials"), **forced, "link_mbit": args.link, "rows": rows, "each": each}


def _trial(
    job: ChaosJob, steps: int, phase: float, usual_peaks: dict[int, int], limit_s: float, frozen_mib: int
) -> Row:
    """Kill the last replica group, wait until it trains again, and return the measurements.

    The restart is delayed by the share `phase` of a step. A joiner waits for the end of the current step, so
    trials that all arrived at the same point of a step would share an error of up to one step.
    `usual_peaks` maps the pid of each other group to the peak memory of its steps without a join.
    """
    history = job.history
    groups = len(job.names)
    (*survivors, victim) = job.names
    old = history.newest_life(victim)
    launcher = job.launches[victim].process
    launcher.send_signal(signal.SIGSTOP)  # The survivors first train without the victim.
    try:
        job.victim(victim).strike("kill")
        killed = time.monotonic()
        wait_commits(job, survivors, steps + 1, killed, groups - 1)
        *_, previous, last = commits(job, survivors[0], killed, groups - 1)
        time.sleep(phase * (last - previous))
        reset_peaks([*usual_peaks])
    finally:
        launcher.send_signal(signal.SIGCONT)
    life = wait_restart(job, victim, old)
    wait_commits(job, job.names, steps + 2, life.since, groups, limit_s)
    extra = max(memory("VmHWM", pid) - usual for pid, usual in usual_peaks.items())
    alone = max(commits(job, name, killed, groups - 1)[0] for name in survivors)
    joined_at = max(commits(job, name, life.since, groups)[1] for name in survivors)
    others = [pause for pause in pauses(history) if pause.replica != victim and pause.since >= alone]
    before_s = median([pause.seconds for pause in others if pause.until <= life.since])
    longest_s = max(pause.seconds for pause in others if life.since < pause.until <= joined_at)
    # One more member makes the all-reduce slower, so the usual step is the one that the join leads to.
    usual_s = median([pause.seconds for pause in others if pause.until > joined_at])
    ahead, rehearsed, healed, streamed = (
        [line.bytes for line in life.lines if line.kind == kind]
        for kind in ("copied_ahead", "rehearsed", "healed", "streamed")
    )
    ready = next(line.monotonic for line in life.lines if line.kind == "ready")
    trained = life.commits[0].bytes
    sizes = sorted(
        (at, num) for num in (groups - 1, groups) for at in commits(job, survivors[0], killed, num)
    )
    timeline = KeptSteps(
        [Commit(monotonic=at, step=n, batches=num) for n, (at, num) in enumerate(sizes)], groups
    )
    return {
        "lost_s": round(timeline.lost_s([ready, joined_at], groups / usual_s)[-1], 3),
        "copies": len(ahead),
        "rehearsals": len(rehearsed),
        "catch_ups": 0,  # Programs may read this field.
        "step_before_ms": round(1e3 * before_s, 1),
        "usual_step_ms": round(1e3 * usual_s, 1),
        "longest_step_ms": round(1e3 * longest_s, 1),
        "longest_over_usual": round(longest_s / usual_s, 3),
        "longest_over_before": round(longest_s / before_s, 3),
        "extra_memory_percent": round(100 * max(0, extra) / (trained + frozen_mib * 2**20), 1),
        "bytes_ahead": sum(ahead),
        "bytes_healed": sum(healed[-1:]),
        "bytes_streamed": sum(streamed),
        "moved_over_trained": round(sum(ahead + healed + streamed) / trained, 3),
        "rejoin_s": round(commits(job, victim, life.since, groups)[0] - life.since, 2),
    }
