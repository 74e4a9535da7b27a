"""Calculate the time that ftkit, torchrun and torchft would lose in a trace on separate machines.

python scripts/trace_model.py calculate build/p3-trace.csv
python scripts/trace_model.py check build/piece.csv --nodes 5

`calculate` measures each system's costs in a real replay with one node per core, writes them to the file
`--costs`, and applies them to the trace for several restart times. `check` reads that file, replays a few of
the trace's nodes for real, and compares the calculated times with the measured ones. The machine must be
idle. `scripts/bench/comparison/model.py` lists the model's assumptions.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from ftkit.errors import ConfigError, FtkitError
from scripts.bench import cli, goodput
from scripts.bench.comparison import model, trace
from scripts.bench.figures import Row, as_text
from scripts.bench.harness import scratch

BATCHES = {"ftkit-plan8": 8, "torchrun-plan8": 8, "torchft": 0}
"""The systems, and their planned batches for each node of the full job."""
BASELINE = "torchrun-plan8"
"""The system that restarts all nodes in each change."""
RESTARTS_S = (5, 15, 60)
DEATHS = 3
"""The deaths from which the costs are measured. A join follows each."""


def replay(path: Path, nodes: int, names: Sequence[str], undisturbed_s: float) -> Row:
    """Replay so many nodes of a trace against the systems, and return the results of `bench goodput`."""
    words = ["goodput", f"--trace={path}", f"--groups={nodes}", f"--systems={','.join(names)}"]
    words += ["--trials=1", "--failure=kill", f"--undisturbed={undisturbed_s}"]
    words += [f"--period-ms={1e3 * model.SLEEP_S}"]
    results = goodput.measure(cli.build_parser().parse_args(words), partial(print, file=sys.stderr))
    if errors := [row["error"] for row in results["rows"] if "error" in row]:
        raise FtkitError("; ".join(errors))
    return results


def measure_costs(nodes: int, between_s: float) -> dict[str, model.Costs]:
    """Replay single deaths and joins, and return each system's costs.

    The time between two changes decides how often torchrun saves.
    """
    lines = [f"0,add,{node}" for node in range(nodes)]
    times_ms = itertools.count(1e3 * between_s, 1e3 * between_s)
    for node in range(DEATHS):
        lines += [f"{next(times_ms)},remove,{node}", f"{next(times_ms)},add,{nodes + node}"]
    with scratch() as folder:
        (folder / "changes.csv").write_text("\n".join(lines))
        results = replay(folder / "changes.csv", nodes, [*BATCHES], undisturbed_s=15)
    costs = {}
    for row in results["rows"]:
        name = row["system"]
        each = [period for period in results["each"] if period["system"] == name]
        costs[name] = model.costs_of(each, row["step_ms"] / 1e3, BATCHES[name])
    return costs


def with_restarts(periods: Sequence[trace.Period], costs: dict[str, model.Costs]) -> list[Row]:
    """Return each system's times for each restart time, and their ratios to the baseline's."""
    rows = []
    for restart_s in RESTARTS_S:
        times = {
            name: model.calculate(periods, own.with_restart(restart_s, of_all=name == BASELINE))
            for name, own in costs.items()
        }
        without_idle_s = {name: own["total_s"] - own["idle_s"] for name, own in times.items()}
        for name, own in times.items():
            ratios = {
                "over_torchrun": own["total_s"] / times[BASELINE]["total_s"],
                "without_idle_over_torchrun": without_idle_s[name] / without_idle_s[BASELINE],
            }
            rows.append({"system": name, "restart_s": restart_s, **_rounded(own | ratios)})
    return rows


def calculate(args: argparse.Namespace) -> Row:
    """Measure and save the costs, and apply them to the whole trace."""
    periods = trace.read(args.trace)
    model.check(periods)
    if not 2 <= args.nodes <= len(os.sched_getaffinity(0)):
        raise ConfigError(f"--nodes {args.nodes}: the costs need at least two nodes, and a core for each")
    args.costs.parent.mkdir(parents=True, exist_ok=True)
    # With shorter times, the replay would begin a change before the job has recovered from the last one.
    costs = measure_costs(args.nodes, max(trace.between_changes_s(periods), trace.LAST_S))
    args.costs.write_bytes(msgspec.json.encode(costs))
    pairs = itertools.pairwise(periods)
    return {
        "calculated": f"from replays of {args.nodes} nodes",
        "machine_s": trace.available_s(periods),
        "nodes_in_all_joins": sum(len(after.nodes) for before, after in pairs if after.nodes - before.nodes),
        "costs": [{"system": name, **_rounded(msgspec.to_builtins(own))} for name, own in costs.items()],
        "rows": with_restarts(periods, costs),
    }


def check(args: argparse.Namespace) -> Row:
    """Replay some nodes of the trace, and compare the results with those that the saved costs give."""
    periods = trace.read(args.trace, args.nodes)
    model.check(periods)
    try:
        costs = msgspec.json.decode(args.costs.read_bytes(), type=dict[str, model.Costs])
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"cannot read the costs in {args.costs}; run `calculate` first: {error}") from None
    rows = []
    for row in replay(args.trace, args.nodes, [*costs], undisturbed_s=10)["rows"]:
        calculated = model.calculate(periods, costs[row["system"]])
        measured = {name: row[name] for name in calculated}
        for name in ("lost_s", "total_s"):
            measured[name] -= trace.floor_s(periods)
        times = measured | {f"calculated_{name}": seconds for name, seconds in calculated.items()}
        deviation = calculated["total_s"] / measured["total_s"] - 1
        rows.append({"system": row["system"], **_rounded(times | {"deviation": deviation})})
    return {"nodes": args.nodes, "rows": rows}


def _rounded(figures: dict[str, float]) -> Row:
    return {name: round(value, 4) for name, value in figures.items()}


def main() -> None:
    """Print the calculated table, or its check."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("action", choices=("calculate", "check"))
    parser.add_argument("trace", type=Path, help="lines of `milliseconds,add|remove,node`")
    parser.add_argument("--nodes", type=int, default=2, help="the nodes of the real replay (default: 2)")
    parser.add_argument(
        "--costs", type=Path, default="build/costs.json", help="the costs' file (default: %(default)s)"
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # A replay then stops its processes.
    try:
        results = (calculate if args.action == "calculate" else check)(args)
    except FtkitError as error:
        sys.exit(f"{parser.prog}: {error}")
    print(json.dumps(results) if args.json else as_text(results))


if __name__ == "__main__":
    main()
