"""Compare the throughput of ftkit, torchft and torchrun under the same kills.

The systems run one after the other. Each system first trains without faults, which gives its undisturbed
rate. Each kill then follows as soon as the system has recovered from the previous one. The time lost per kill
gives the throughput for a stated failure rate. With `--trace`, the systems replay a trace of spot machines
instead. The package `comparison` holds the parts of the benchmark.
"""

from __future__ import annotations

import bisect
import importlib.metadata
import importlib.util
import itertools
import os
import statistics
import subprocess
import sys
from argparse import Namespace
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import NamedTuple

from ftkit.errors import ConfigError, FtkitError
from ftkit.etcd.ports import free_port
from ftkit.lab.job import find_script
from scripts.bench.comparison import (
    group_systems,
    losses,
    one_group,
    ranking,
    systems,
    trace,
    trace_systems,
)
from scripts.bench.comparison.accounting import KeptSteps, back_after_s, useful
from scripts.bench.comparison.job import Job, KillRun, started
from scripts.bench.comparison.plot import Curve, as_svg, median_curves, trace_as_svg
from scripts.bench.comparison.replay import TraceReplay
from scripts.bench.comparison.schedule import Schedule, draw
from scripts.bench.figures import Progress, Row, chosen, median, spread

MODEL = {"width": 128, "layers": 2, "context": 64}
"""The size of the language model in `examples/tiny_lm.py`, which gives 470,000 parameters."""
BATCH_SIZE = 4
PERIOD_MS_PER_MIB = 900 / 512
"""How much longer a step is by default for each MiB of extra state. Two cores can keep this pace."""
PLOT_POINTS = 360
TRIALS = 3
INSTALL = (
    "pip install torchft-nightly opentelemetry-sdk==1.39.1 opentelemetry-exporter-otlp-proto-http==1.39.1"
)
_TOO_SLOW = (
    "the steps of {} took over {}% longer than {:g} ms without faults, so the results depend on the CPU "
    "load; use an idle machine or raise --period-ms"
)

Result = tuple[systems.System, Row, list[Row], list[float]]
"""A system, its overall results, its results per fault, and the curve of the time that it has lost."""


class SystemRuns(NamedTuple):
    """One run of each system: the notes for the report, the rows, their details and the curves."""

    notes: Row
    rows: list[Row]
    each: list[Row]
    curves: list[Curve]


def measure(args: Namespace, progress: Progress) -> Row:
    """Run ftkit, torchft and torchrun under the same kills, and return one row of results for each."""
    given = {flag: getattr(args, flag) for flag in args.kill_defaults if getattr(args, flag) is not None}
    vars(args).update(args.kill_defaults | given)
    if args.trace:
        return _measure_trace(args, given, progress)
    if args.failure in ("kill", "silence") or args.transfer_ms:
        raise ConfigError("--failure kill, --failure silence and --transfer-ms need --trace")
    if any("-plan" in name for name in args.systems or ()):
        raise ConfigError("the systems that keep their batch, such as ftkit-plan8, need --trace")
    if args.trials is not None:
        raise ConfigError("--trials needs --trace; use --kills to measure more faults")
    args.systems = args.systems or (group_systems.NAMES if args.groups == 1 else systems.NAMES)
    _check(args)
    is_one = args.groups == 1
    schedule = draw(
        args.seed,
        groups=group_systems.NODES if is_one else args.groups,
        **chosen(args, "kills", "failure"),
        every_s=args.kill_every,
        return_after_s=args.return_after,
    )
    if args.period_ms is None:
        args.period_ms = 100.0 + PERIOD_MS_PER_MIB * args.state_mib
    workload = {"model": MODEL, "batch_size": BATCH_SIZE, **chosen(args, "period_ms", "state_mib")}
    workload |= {"spares": 1, "storage_mib_s": args.storage_mib_s} if is_one else {}
    flags = {**workload, "workload": "padded:Padded", "scripts": find_script().parent}
    train = one_group.train if is_one else _train

    def run_system(name: str, progress: Progress) -> Result:
        system, run, more = train(name, schedule, flags, args, progress)
        row, kills, lost_s = evaluate(run, schedule)
        return system, row | more, kills, lost_s

    notes, rows, each, curves = _compare(args.systems, run_system, "per kill", progress)
    if not is_one and (warning := too_slow(rows, args.groups, args.period_ms)):
        notes["warning"] = warning
    if args.plot and curves:
        args.plot.write_text(as_svg(curves, schedule))
    return {
        **chosen(args, "groups", "failure", "seed"),
        "kill_every_s": args.kill_every,
        "return_after_s": args.return_after,
        "undisturbed_s": args.undisturbed,
        **workload,
        **notes,
        "schedule": [asdict(kill) for kill in schedule.kills],
        "rows": rows,
        "unavoidable_loss_percent": _percent(schedule.unavoidable_loss),
        "ftkit_loss_over": _ftkit_loss_over(rows),
        "each": each,
    }


def _measure_trace(args: Namespace, given: Row, progress: Progress) -> Row:
    """Replay a trace against each system. The systems take turns, because a machine's speed drifts.

    `given` has those flags of the kills that the user has given.
    """
    for flag, value in given.items():
        if flag != "groups" and value not in ("host", "kill", "silence"):
            hint = "; only `host`, `kill` and `silence` apply" if flag == "failure" else ""
            raise ConfigError(
                f"--{flag.replace('_', '-')} has no meaning with --trace, which sets the faults{hint}"
            )
    if args.groups == 1:
        raise ConfigError("--groups 1: must be at least 2 with --trace")
    args.systems = args.systems or [name for name in systems.NAMES if not name.endswith("-cold")]
    _check(args)
    periods = trace.read(args.trace, given.get("groups"))
    failure = given.get("failure", "host")
    nodes = {node for period in periods for node in period.nodes}
    if args.period_ms is None:
        args.period_ms = 1000.0
    workload = {"batch_size": 1, **chosen(args, "period_ms", "transfer_ms", "state_mib")}
    workload["groups"] = max(node.slot for node in nodes) + 1
    flags = workload | {"loader_options": {"shuffle": False}}
    # A node with a notice never falls silent, and a notice changes no transfer.
    has_notices = failure == "host" and not args.transfer_ms

    def run_once(name: str, failure: str, progress: Progress) -> Result:
        system = trace_systems.describe(name, periods, port := free_port(), flags)
        with started(system, port, 1, flags, Job) as job:
            replay = TraceReplay(job, system, flags, failure)
            recording = replay.run(periods, args.undisturbed, args.seed + len(trials), progress)
        row, changes = losses.evaluate(recording, periods)
        return system, row, changes, losses.curve(changes, PLOT_POINTS)

    def run_system(name: str, progress: Progress) -> Result:
        system, row, changes, lost_s = run_once(name, failure, progress)
        noticed = row
        if has_notices and name.startswith("ftkit"):  # The peers do best to train until they are gone.
            progress("again, with notices")
            _, noticed, more, _ = run_once(name, "notice", progress)
            changes += [change | {"with_notices": True, "notice": change["removed"] > 0} for change in more]
        if has_notices:
            row |= {"lost_with_notices_s": noticed["lost_s"], **ranking.most_wrong([row, noticed])}
        return system, row, changes, lost_s

    trials: list[SystemRuns] = []
    for number in range(1, (args.trials or TRIALS) + 1):
        progress(f"run {number} of {args.trials or TRIALS}")
        trials.append(_compare(args.systems, run_system, "of machine time", progress))
    notes = trials[0].notes
    floor_s = trace.floor_s(periods)
    rows = [ranking.combine(runs) for runs in zip(*(trial.rows for trial in trials), strict=True)]
    curves = median_curves([curve for trial in trials for curve in trial.curves])
    if slow := [row["system"] for row in rows if row.get("step_ms", 0) > 1.5 * args.period_ms]:
        notes["warning"] = _TOO_SLOW.format(", ".join(slow), 50, args.period_ms)
    if args.plot and curves:
        args.plot.write_text(trace_as_svg(curves, periods))
    causes = [
        {"system": row["system"], **{f"{cause}_s": row.pop(f"{cause}_s") for cause in losses.CAUSES}}
        for row in rows
        if "error" not in row
    ]
    return {
        "trace": args.trace.name,
        "failure": failure,
        "changes": sum(before.nodes != period.nodes for before, period in itertools.pairwise(periods)),
        "machine_hours": round(trace.available_s(periods) / 3600, 2),
        "start_s": trace.START_S,
        "model": {"weights_per_node": 2},
        **workload,
        **notes,
        "rows": rows,
        "causes": causes,
        "floor_spread_s": spread([floor_s]),
        "ftkit_loss_over_best_peer": ranking.over_best_peer(rows),
        "ratio_above_floor": ranking.over_best_peer(rows, "lost_s", floor_s),
        "ratio_above_floor_with_notices": ranking.over_best_peer(rows, "lost_with_notices_s", floor_s),
        "total_ratio_above_floor": ranking.over_best_peer(rows, "total_s", floor_s),
        "each": [
            {"notice": False, **change, "run": run}
            for run, trial in enumerate(trials, 1)
            for change in trial.each
        ],
    }


def installed(names: Sequence[str], progress: Progress) -> tuple[Sequence[str], Row]:
    """Return those of the systems that can run here, and the notes for the report."""
    notes: Row = {"cores": len(os.sched_getaffinity(0)), "versions": _versions()}
    if any(name.startswith("torchft") for name in names) and (why_not := _why_no_torchft()):
        notes["skipped"] = f"torchft was skipped because {why_not}; install it with: {INSTALL}"
        names = [name for name in names if not name.startswith("torchft")]
        if not names:
            raise ConfigError(notes["skipped"])
        progress(notes["skipped"])
    return names, notes


def _compare(
    names: Sequence[str], run_system: Callable[[str, Progress], Result], unit: str, progress: Progress
) -> SystemRuns:
    """Run each installed system."""
    names, notes = installed(names, progress)
    rows = []
    each = []
    curves = []
    for number, name in enumerate(names, 1):
        progress(f"{name} ({number} of {len(names)}): starting")
        try:
            system, row, faults, lost_s = run_system(name, lambda text: progress(f"  {text}"))
        except FtkitError as error:
            rows.append({"system": name, "error": f"{name}: {error}"})
            continue
        notes[f"settings_{name.replace('-', '_')}"] = system.settings
        rows.append({"system": name, **row})
        each += [{"system": name, **fault} for fault in faults]
        curves.append(Curve(system=name, label=system.label, lost_s=lost_s))
        progress(f"  lost {row['lost_s']} s {unit}")
    return SystemRuns(notes, rows, each, curves)


def _train(
    name: str, schedule: Schedule, workload: Row, args: Namespace, progress: Progress
) -> tuple[systems.System, KillRun, Row]:
    """Run several replicas with one system."""
    system = systems.describe(name, schedule, port := free_port(), workload)
    with started(system, port, args.groups, workload, Job) as job:
        return system, job.measure(schedule, args.undisturbed, progress), {}


def evaluate(run: KillRun, schedule: Schedule) -> tuple[Row, list[Row], list[float]]:
    """Return a run's overall results, its results per kill, and the curve of the training time lost."""
    timeline = KeptSteps(useful(run.commits), schedule.groups)
    # The loss of a kill begins after the last step that survives it, which may be a checkpoint.
    times = [step.monotonic for step in timeline.steps]
    edges = [times[max(0, bisect.bisect(times, at) - 1)] for at in (*run.killed_at, run.until)]
    undisturbed = timeline.usual_rate(run.undisturbed_since, edges[0])
    kills: list[Row] = []
    curve = [0.0]
    points = range(1, PLOT_POINTS // len(schedule.kills) + 2)
    for planned, at, (start, end) in zip(
        schedule.kills, run.killed_at, itertools.pairwise(edges), strict=True
    ):
        back_s = back_after_s(run.commits, planned.victim, at, schedule.groups)
        shown = [min(end, start + schedule.every_s * n / len(points)) for n in points[:-1]]
        lost_s = timeline.lost_s([start, *shown, end], undisturbed)
        curve += [curve[-1] + lost for lost in lost_s[1:]]
        kills.append(
            {
                **asdict(planned),
                "lost_s": round(lost_s[-1], 3),
                "pause_s": round(timeline.longest_pause_s(start, max(end, at)), 3),
                "back_after_s": None if back_s is None else round(back_s, 3),
            }
        )
    # Kills that roll back to the same checkpoint cannot be told apart, so they share their loss evenly.
    for _, pairs in itertools.groupby(zip(edges, kills, strict=False), key=lambda pair: pair[0]):
        together = [kill for _, kill in pairs]
        mean_s = round(statistics.fmean(kill["lost_s"] for kill in together), 3)
        for kill in together:
            kill["lost_s"] = mean_s
    backs, lost = ([kill[key] for kill in kills] for key in ("back_after_s", "lost_s"))
    loss = min(1.0, curve[-1] / schedule.seconds)
    row = {
        "undisturbed_samples_per_s": round(BATCH_SIZE * undisturbed, 2),
        "samples_per_s": round(BATCH_SIZE * undisturbed * (1 - loss), 2),
        "share_percent": _percent(1 - loss),
        "loss_percent": _percent(loss),
        "absent_percent": _percent(
            timeline.missing_batches(edges[0], edges[-1]) / undisturbed / schedule.seconds
        ),
        "lost_s": round(statistics.fmean(lost), 3),
        "lost_spread_s": spread(lost),
        **{
            f"{failure}_lost_s": spread([kill["lost_s"] for kill in kills if kill["failure"] == failure])
            for failure in dict.fromkeys(planned.failure for planned in schedule.kills)
        },
        "pause_s": median([kill["pause_s"] for kill in kills]),
        "back_after_s": None if None in backs else median(backs),
        "nats_per_byte": round(statistics.fmean(step.loss for step in timeline.steps[-10:]), 2),
    }
    return row, kills, curve


def too_slow(rows: list[Row], groups: int, period_ms: float) -> str:
    """Return a warning if a system's steps took longer than `period_ms` even without faults, or else ""."""
    slow = [
        row["system"]
        for row in rows
        if "error" not in row and row["undisturbed_samples_per_s"] * period_ms < 990 * groups * BATCH_SIZE
    ]
    return _TOO_SLOW.format(", ".join(slow), 1, period_ms) if slow else ""


def _check(args: Namespace) -> None:
    """Raise ConfigError now for invalid arguments, so that the benchmark does not fail minutes later."""
    if args.kills < 1:
        raise ConfigError(f"--kills {args.kills}: must be at least 1")
    for flag, value in (("--kill-every", args.kill_every), ("--undisturbed", args.undisturbed)):
        if not 1 <= value < 1e6:
            raise ConfigError(f"{flag} {value:g}: must be a number of seconds, at least 1")
    if not 0 <= args.return_after <= 0.75 * args.kill_every:
        raise ConfigError(
            f"--return-after {args.return_after:g}: must be between 0 and {0.75 * args.kill_every:g}, so "
            f"that each killed replica returns before the next kill with --kill-every {args.kill_every:g}"
        )
    if args.groups == 1:
        one_group.check(args)
    elif args.storage_mib_s or args.random_faults or "ftkit-stored" in args.systems:
        raise ConfigError("--storage-mib-s, --random-faults and the system ftkit-stored need --groups 1")
    if args.plot and (args.plot.suffix != ".svg" or not os.access(args.plot.parent, os.W_OK)):
        raise ConfigError(f"--plot {args.plot}: must be an .svg file in a folder that exists and is writable")


def _why_no_torchft() -> str:
    """Return the reason why torchft cannot be used, or "" if it can."""
    if importlib.util.find_spec("torchft") is None:
        return "it is not installed"
    tried = subprocess.run([sys.executable, "-c", "import torchft"], capture_output=True, text=True)
    last_line = tried.stderr.strip().rpartition("\n")[2]
    return f"importing it fails ({last_line})" if tried.returncode else ""


def _versions() -> dict[str, str]:
    wanted = ("torch", "torchft", "torchft-nightly")
    return {name: found.version for name in wanted for found in importlib.metadata.distributions(name=name)}


def _ftkit_loss_over(rows: list[Row]) -> dict[str, float]:
    """Return ftkit's loss of throughput divided by that of each other system. Below 1, ftkit lost less."""
    percents = {row["system"]: row["loss_percent"] for row in rows if "error" not in row}
    own = percents.pop("ftkit", None)
    return {name: round(own / loss, 2) for name, loss in percents.items() if own is not None and loss > 0}


def _percent(fraction: float) -> float:
    return round(100 * fraction, 2)
