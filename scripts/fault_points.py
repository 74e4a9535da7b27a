"""Try each kind of fault at every point of short generated scripts, and compare each job with plain torch.

python scripts/fault_points.py --seconds 600
python scripts/fault_points.py --start 100 --seeds 50 --sample 10
python scripts/fault_points.py --shape "Shape(body='turns')" --fault death --point 9 --verbose
"""

from __future__ import annotations

import argparse
import ast
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from functools import partial
from itertools import chain
from multiprocessing import get_context
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from ftkit.launcher.guardian import die_with_parent
from tests.generated.job import Broken
from tests.generated.points.oracle import judge
from tests.generated.points.pair import Pair, Run, preload
from tests.generated.points.shape import FAULTS, Shape, draw
from tests.generated.spec import FRONTS


def read_shape(text: str) -> Shape:
    """Read a shape as this command prints it."""
    try:
        words = ast.parse(text, mode="eval").body.keywords
        return Shape(**{word.arg: ast.literal_eval(word.value) for word in words})
    except (SyntaxError, AttributeError, TypeError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"the shape cannot be read ({error})") from None


def outcomes(shape: Shape, folder: Path, arguments: argparse.Namespace) -> Iterator[tuple[str, str]]:
    """Run a script without a fault, and then with each one. Yield the fault and the kind of each verdict."""
    pair, cases = Pair(folder), [("", -1, "")]
    try:
        for fault, at, place in cases:
            run, reason = Run(pair, shape, fault, at), "equal"
            try:
                run.run()
                judge(shape, run.results, run.log)
            except Broken as error:
                reason = str(error)
                where = f" --fault {fault} --point {at} ({place})" if fault else ""
                print(f'--shape "{shape}"{where}: {reason[:200]}', flush=True)
                if arguments.verbose:
                    print("", *run.log, sep="\n    ")
            if reason.startswith(("hang", "crash")):
                if arguments.verbose:
                    print(*pair.describe(), sep="\n")
                pair.close()
                pair = Pair(folder)
            yield fault, reason.partition(":")[0]
            if not fault and reason == "equal":
                found = [
                    (kind, number, run.points[number])
                    for kind in shape.faults
                    for number in shape.protected(run.points)
                    if kind in arguments.fault and number in (arguments.point or [number])
                ]
                dice = random.Random(f"{arguments.start} {shape}")
                cases += dice.sample(found, min(arguments.sample, len(found)))
    finally:
        pair.close()


def try_script(arguments: argparse.Namespace, deadline: float, shape: Shape) -> list[tuple[str, str]]:
    """Return the outcomes of a script up to the deadline. A script that has begun gets at least one fault."""
    found: list[tuple[str, str]] = []
    with tempfile.TemporaryDirectory() as folder, closing(outcomes(shape, Path(folder), arguments)) as jobs:
        while (len(found) == 1 or time.monotonic() < deadline) and (outcome := next(jobs, None)):
            found.append(outcome)
    return found


def main() -> int:
    """Print each failure and a summary. Return 1 if a job has failed, or if no fault was tried."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=100, help="how many scripts to draw")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--shape", type=read_shape, nargs="+", help="run these scripts instead")
    parser.add_argument("--front", choices=FRONTS, nargs="+", default=FRONTS, help="skip other front ends")
    parser.add_argument("--fault", choices=FAULTS, nargs="+", default=FAULTS, help="skip other faults")
    parser.add_argument("--point", type=int, nargs="+", help="skip other points")
    parser.add_argument("--sample", type=int, default=sys.maxsize, help="try so many points of each script")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="start no job after this time")
    parser.add_argument("--workers", type=int, default=2, help="how many scripts run at once")
    parser.add_argument("--verbose", action="store_true", help="print the log of each failure")
    arguments = parser.parse_args()
    shapes = arguments.shape or map(draw, range(arguments.start, arguments.start + arguments.seeds))
    chosen = [shape for shape in shapes if shape.front in arguments.front]
    preload({shape.front for shape in chosen})
    began = time.monotonic()
    with ProcessPoolExecutor(arguments.workers, get_context("fork"), die_with_parent()) as pool:
        found = [*chain(*pool.map(partial(try_script, arguments, began + arguments.seconds), chosen))]
    num_points, counts = sum(bool(fault) for fault, _ in found), Counter(kind for _, kind in found)
    verdicts = ", ".join(f"{count} {kind}" for kind, count in counts.most_common())
    scripts, seconds = counts.total() - num_points, time.monotonic() - began
    print(f"{num_points} fault points of {scripts} scripts in {seconds:.0f} s; jobs: {verdicts}")
    return int(set(counts) != {"equal"} or not num_points)


if __name__ == "__main__":
    sys.exit(main())
