"""Generate training scripts, run each through a plan of faults, and compare it with plain torch.

python scripts/generate.py --pairs
python scripts/generate.py --pairs --local
python scripts/generate.py --pairs --planned-batch
python scripts/generate.py --pairs --device cuda
python scripts/generate.py --quirks
python scripts/generate.py --pairs --row 17 --shrink
python scripts/generate.py --seeds 200 --start 0
python scripts/generate.py --seed 17 --show
python scripts/generate.py --seed 17 --shrink
python scripts/generate.py --spec "Spec(front='fabric', ema=True, faults=(Fault('kill', 3),))"
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import itertools
import json
import shutil
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from ftkit.etcd.embedded import EtcdServer
from ftkit.launcher.guardian import die_with_parent
from tests.generated import devices, local_pairs, pairs, planned, render
from tests.generated.job import gpus
from tests.generated.judge import Verdict, judge
from tests.generated.shrink import shrink
from tests.generated.spec import FRONTS, Fault, Spec, draw, objection

ARRAYS = {"cpu": pairs, "cuda": devices}
"""The module that chooses the scripts of --pairs for each device."""


def read_spec(text: str) -> Spec:
    """Read a spec as this command prints it."""

    def value(node: ast.expr) -> object:
        if isinstance(node, ast.Tuple):
            return tuple(map(value, node.elts))
        if isinstance(node, ast.Call):
            kind = {"Spec": Spec, "Fault": Fault}[ast.unparse(node.func)]
            return kind(*map(value, node.args), **{word.arg: value(word.value) for word in node.keywords})
        return ast.literal_eval(node)

    try:
        spec = value(ast.parse(text, mode="eval").body)
        reason = objection(spec)
    except (SyntaxError, KeyError, TypeError, ValueError, AttributeError) as error:
        reason = f"it cannot be read ({error})"
    if reason:
        raise argparse.ArgumentTypeError(f"the spec is invalid: {reason}")
    return spec


def main() -> int:
    """Parse the command line and run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--pairs", action="store_true", help="run each pair of features instead of seeds")
    parser.add_argument("--local", action="store_true", help="let --pairs cover local training only")
    parser.add_argument("--planned-batch", action="store_true", help="let --pairs cover that setting only")
    parser.add_argument(
        "--quirks", action="store_true", help="run the scripts whose parts influence each other"
    )
    parser.add_argument("--row", type=int, nargs="+", default=[], help="run these rows of --pairs only")
    parser.add_argument(
        "--journal", type=Path, help="keep the verdicts in this file, and skip the scripts that have passed"
    )
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed, or the seed of --pairs")
    parser.add_argument("--seed", type=int, nargs="+", default=[], help="run these seeds only")
    parser.add_argument("--spec", type=read_spec, nargs="+", default=[], help="run these specs only")
    parser.add_argument("--front", choices=FRONTS, nargs="+", default=FRONTS, help="skip other front ends")
    parser.add_argument("--device", choices=ARRAYS, default="cpu", help="cuda pairs each feature with a GPU")
    parser.add_argument("--show", action="store_true", help="print the scripts instead of running them")
    parser.add_argument("--shrink", action="store_true", help="reduce each failure to a small script")
    parser.add_argument("--workers", type=int, default=2, help="how many jobs run at once")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="start no job after this time")
    parser.add_argument("--output", type=Path, help="the folder for the scripts and logs of the failures")
    arguments = parser.parse_args()
    special = [local_pairs] * arguments.local + [planned] * arguments.planned_batch
    if special and (not arguments.pairs or arguments.device != "cpu" or len(special) > 1):
        parser.error("--local and --planned-batch need --pairs, run on the CPU, and exclude each other")
    arguments.array = special[0] if special else ARRAYS[arguments.device]
    arguments.spec += planned.quirks() * arguments.quirks
    seeds = range(arguments.start, arguments.start + arguments.seeds)
    specs = {f"seed-{seed}": draw(seed) for seed in arguments.seed or (() if arguments.spec else seeds)}
    specs = {name: replace(spec, device=arguments.device) for name, spec in specs.items()}
    if arguments.pairs:
        rows = enumerate(arguments.array.array(arguments.start))
        specs = {f"row-{number}": spec for number, spec in rows if number in (arguments.row or [number])}
    specs |= {f"spec-{number}": spec for number, spec in enumerate(arguments.spec)}
    specs = {name: spec for name, spec in specs.items() if spec.front in arguments.front}
    if arguments.show:
        for spec in specs.values():
            print(f"# {spec}\n{render.port(spec)}\n{render.original(spec)}")
        return 0
    if any(spec.device == "cuda" for spec in specs.values()) and not gpus():
        parser.error("these scripts need a GPU; tests/emulator/run.py emulates one")
    with (
        tempfile.TemporaryDirectory() as data,
        EtcdServer(data_dir=Path(data, "etcd"), before_exec=die_with_parent()) as etcd,
    ):
        return soak(specs, etcd.url, arguments)


def soak(specs: dict[str, Spec], etcd: str, arguments: argparse.Namespace) -> int:
    """Print the verdict on each spec and a summary. Return 1 if one has failed."""
    output = (arguments.output or Path(tempfile.mkdtemp(prefix="ftkit-generated-"))).resolve()
    output.mkdir(parents=True, exist_ok=True)
    deadline = time.monotonic() + arguments.seconds
    counts: Counter[str] = Counter()
    tries = itertools.count()
    verdicts, failures = read_journal(arguments.journal)
    # A further row of `--pairs` is drawn anew in each run, so its failure would otherwise be forgotten.
    specs = specs | {f"again-{n}": spec for n, spec in enumerate(failures) if spec not in specs.values()}

    def run(spec: Spec, name: str) -> tuple[Verdict, Path]:
        folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=output))
        try:
            verdict = judge(spec, folder, etcd)
        except Exception as error:  # One unforeseen record must not end a run of hours.
            traceback.print_exc()
            verdict = Verdict("failed", f"judge: {error!r}")
        if verdict.outcome == "refused" and not (pairs.refused_pair(spec, verdict) or spec.breaks_a_rule):
            verdict = Verdict("failed", f"refusal: {verdict.reason}")
        if verdict.outcome != "failed":
            shutil.rmtree(folder, ignore_errors=True)
        return verdict, folder

    def reduce(spec: Spec, name: str, first: Verdict, folder: Path) -> None:
        smallest = [first, folder]

        def fails(candidate: Spec) -> bool:
            if time.monotonic() > deadline:
                return False
            verdict, found = run(candidate, f"{name}-try{next(tries)}")
            if is_alike := verdict.outcome == "failed" and verdict.kind == first.kind:
                smallest[:] = verdict, found
            return is_alike

        spec = shrink(spec, fails)
        print(f"{name} shrunk: {describe(spec, *smallest)}", flush=True)

    def count(spec: Spec, verdict: Verdict) -> None:
        counts[verdict.outcome] += 1
        counts.update(faults=len(verdict.struck), default=spec.has_default_settings)

    def try_spec(name: str) -> None:
        spec, begun = specs[name], time.monotonic()
        if spec in verdicts:  # The summary includes the earlier pieces of a run.
            count(spec, verdicts[spec])
            return
        if begun > deadline:
            return
        verdict, folder = run(spec, name)
        verdicts[spec] = verdict
        if arguments.journal:
            with arguments.journal.open("a") as file:
                file.write(json.dumps({"spec": repr(spec), **vars(verdict)}) + "\n")
        outcome = verdict.outcome
        count(spec, verdict)
        text = describe(spec, verdict, folder) if verdict.reason else f"{len(verdict.struck)} faults"
        print(f"{name} ({spec.front}, {time.monotonic() - begun:.0f} s) {outcome}: {text}", flush=True)
        if outcome == "failed" and arguments.shrink:
            reduce(spec, name, verdict, folder)

    array = arguments.array
    wants_all_pairs = arguments.pairs and not arguments.row and set(arguments.front) == set(FRONTS)
    with ThreadPoolExecutor(arguments.workers) as pool:
        list(pool.map(try_spec, specs))
        # A job may end before a fault, so further rows get the pairs that have not counted.
        for attempt in range(1, 7) if wants_all_pairs and not counts["failed"] else ():
            rows = array.cover(array.missing(verdicts), arguments.start + attempt)
            specs = {f"extra-{attempt}-{number}": spec for number, spec in enumerate(rows)}
            list(pool.map(try_spec, specs))
    faults, default = counts.pop("faults", 0), counts.pop("default", 0)
    outcomes = ", ".join(f"{number} {outcome}" for outcome, number in sorted(counts.items()))
    print(f"{counts.total()} scripts, {default} with default settings, {faults} faults: {outcomes}")
    if not any(output.iterdir()) and not arguments.output:
        output.rmdir()
    if wants_all_pairs:
        print(*array.report(verdicts), sep="\n")
    return int(counts["failed"] > 0 or bool(wants_all_pairs and array.missing(verdicts)))


def read_journal(path: Path | None) -> tuple[dict[Spec, Verdict], list[Spec]]:
    """Return the verdicts of an interrupted run apart from its failures, and the specs that have failed."""
    lines = path.read_text().splitlines() if path and path.exists() else []
    verdicts = {}
    for found in map(json.loads, lines):
        with contextlib.suppress(argparse.ArgumentTypeError):  # The generator may have changed since.
            spec = read_spec(found.pop("spec"))
            verdicts[spec] = Verdict(**found)
    failures = [spec for spec, verdict in verdicts.items() if verdict.outcome == "failed"]
    return {spec: verdict for spec, verdict in verdicts.items() if spec not in failures}, failures


def describe(spec: Spec, verdict: Verdict, folder: Path) -> str:
    """Return what is needed to understand and repeat a failure or a refusal."""
    lines = [verdict.reason[:400], f'--spec "{spec}"', *verdict.struck]
    return "\n    ".join([*lines, str(folder / "ftkit" / "train.py")] if folder.exists() else lines)


if __name__ == "__main__":
    sys.exit(main())
