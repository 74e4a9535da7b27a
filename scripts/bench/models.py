"""Measure a step, the memory, a kill and a join with real architectures.

Two replicas train each model. ftkit and torchft run one after the other, and each takes turns with the same
job of plain DDP. The second replica is then killed several times, and returns as a new process. DDP has no
survivor, so it has no figures for those.
"""

from __future__ import annotations

import importlib.util
from argparse import Namespace
from dataclasses import replace
from itertools import pairwise

from ftkit.errors import ConfigError, FtkitError
from ftkit.etcd.ports import free_port
from scripts.bench.calls import RELEASED
from scripts.bench.comparison.accounting import Commit
from scripts.bench.comparison.job import SETTLE_STEPS, Job, KillRun, started
from scripts.bench.comparison.schedule import Kill, Schedule
from scripts.bench.comparison.systems import describe
from scripts.bench.figures import Progress, Row, chosen, compare_turns, median, memory, reset_peaks, spread
from scripts.bench.goodput import installed
from scripts.bench.harness import Call, on_call, take_turns

PACKAGES = {"distilgpt2": ["transformers"], "lora": ["transformers", "peft"], "moe": ["transformers"]}
SYSTEMS = {"ftkit": "ftkit-default", "torchft": "torchft-cold"}
"""torchft gets short timeouts, because with its defaults a kill would mainly show the wait for one."""
LONGEST_STEP_MS = 4000
"""The step from which torchft's timeouts are derived. They must also leave time for a heal."""
BLOCK = 3
"""The steps of one turn. Their median ignores the first, in which the ranks wait for each other."""
DOWNLOAD_S = 900.0


def measure(args: Namespace, progress: Progress) -> Row:
    """Return one row for each model and system. A system that has failed has an error, and no figure."""
    models = [args.model] if args.model else [*PACKAGES]
    needed = sorted({package for model in models for package in PACKAGES[model]})
    if absent := " ".join(package for package in needed if importlib.util.find_spec(package) is None):
        raise ConfigError(f"the models need packages that are not installed; run: pip install {absent}")
    names, notes = installed([*SYSTEMS], progress)
    rows: list[Row] = []
    for model in models:
        flags = {
            "workload": "architectures:Architecture",
            "model": model,
            "ddp_options": {"find_unused_parameters": model == "moe"},
            "on_call": True,
        }
        progress(f"{model} with DDP")
        with on_call("with_torch", flags, ranks=2, limit_s=DOWNLOAD_S) as (_, ddp):
            ddp("block_ms", BLOCK)
            for name in names:
                progress(f"{model} with {name}")
                try:
                    row = _measure_system(name, flags, ddp, args, lambda text: progress(f"  {text}"))
                except FtkitError as error:
                    row = {"error": f"{model} with {name}: {error}"}
                rows.append({"model": model, "system": name, **row})
    return {**chosen(args, "pairs", "trials"), **notes, "rows": rows}


def _measure_system(name: str, flags: Row, ddp: Call, args: Namespace, progress: Progress) -> Row:
    """Run one system. The peak memory is that of the first replica, and leaves out its setup."""
    kills = tuple(Kill(victim=1, phase=number / args.trials) for number in range(args.trials))
    schedule = Schedule(groups=2, every_s=0.0, return_after_s=0.0, kills=kills)
    system = describe(
        SYSTEMS[name], schedule, port := free_port(), {"period_ms": LONGEST_STEP_MS, "state_mib": 0}
    )
    with started(system, port, 2, flags, Job) as job:
        pids = [call("pid")[0] for call in (ddp, job.call)]
        job.call("block_ms", BLOCK)
        reset_peaks(pids)
        progress(f"taking {args.pairs} turns with DDP")
        plain, own = take_turns([ddp, job.call], args.pairs, BLOCK, is_logged=True)
        job.check_together(BLOCK * args.pairs)
        found = compare_turns("ddp", plain, own)
        ddp_peak, peak = (memory("VmHWM", pid) for pid in pids)
        step_s = found["step_p50_ms"] / 1e3
        job.journal.with_name(RELEASED).touch()
        calm_s = round(BLOCK * step_s, 1)
        # The victim's imports must not slow down the step of the kill, which a plan repeats with two parts.
        run = replace(job, system=replace(system, cycle_s=step_s, lag_s=calm_s)).measure(
            replace(schedule, return_after_s=3 * step_s), calm_s, progress
        )
        return {
            "ddp_step_ms": round(found["ddp_p50_ms"]),
            "step_over_ddp": found["ratio_interval"],
            "cpu_over_ddp": found["cpu_ratio_interval"],
            "ddp_peak_mib": ddp_peak >> 20,
            "peak_over_ddp": round(peak / ddp_peak, 3),
            "peak_in_joins_over_ddp": round(memory("VmHWM", pids[1]) / ddp_peak, 3),
            **evaluate(run),
        }


def evaluate(run: KillRun) -> Row:
    """Return the median and the range of what the kills of replica 1 and its joins have cost replica 0.

    A kill lasts until the survivor's second step alone, and the join from then until the second step of
    both. The longest step of each is divided by the usual step of both replicas just before that kill.

    That step favours a system whose joiner adds no batch to it, so a join's lost batches are counted too.
    """
    own = [commit for commit in run.commits if commit.replica == 0]
    if any(after.pid != before.pid or after.step != before.step + 1 for before, after in pairwise(own)):
        raise FtkitError("the replica that was not killed has restarted or lost steps")

    def steps_s(since: float, until: float) -> list[float]:
        return [b.monotonic - a.monotonic for a, b in pairwise(own) if since < b.monotonic <= until]

    each = []
    calm_since = run.undisturbed_since
    for killed_at, until in pairwise([*run.killed_at, run.until]):
        joiner = [c for c in run.commits if killed_at < c.built_at < until and c.batches == 2]
        if len(joiner) < SETTLE_STEPS or joiner[SETTLE_STEPS - 1].step > own[-1].step:
            raise FtkitError("the killed replica has not come back")
        alone = [c.monotonic for c in own if c.batches == 1 and killed_at < c.monotonic < joiner[0].monotonic]
        calm = steps_s(calm_since, killed_at)
        if not (alone and calm):
            raise FtkitError("the survivor has made too few steps to tell a kill from a join")
        # After a stall, the second step alone may already belong to the join.
        recovered_at = max([at for at in alone[:2] if at < joiner[0].built_at], default=alone[0])
        calm_since = next(c.monotonic for c in own if c.step == joiner[SETTLE_STEPS - 1].step)
        each.append(
            {
                "kill_over_usual": max(steps_s(killed_at, recovered_at)) / median(calm),
                "join_over_usual": max(steps_s(recovered_at, calm_since)) / median(calm),
                "join_lost_batches": _lost_batches(own, joiner[0].built_at, calm_since, median(calm)),
                "contributes_after_s": joiner[0].monotonic - joiner[0].built_at,
            }
        )
    return {name: spread([trial[name] for trial in each]) for name in each[0]}


def _lost_batches(steps: list[Commit], since: float, until: float, usual_s: float) -> float:
    """Return how many batches both replicas could have trained between two times, less those of `steps`.

    A survivor that is faster alone, because it has all the cores, gains nothing by that.
    """
    lost = 0.0
    for before, step in pairwise(steps):
        if since < step.monotonic <= until:
            trained = min(step.trained, step.batches * (step.monotonic - before.monotonic) / usual_s)
            lost += max(0.0, 2 * (step.monotonic - max(since, before.monotonic)) / usual_s - trained)
    return lost
