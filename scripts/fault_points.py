"""Try each kind of fault at every point of short generated scripts, and compare each job with plain torch.

python scripts/fault_points.py --seconds 600
python scripts/fault_points.py --start 100 --sample 40 --total 20000 --journal points.jsonl
python scripts/fault_points.py --shape "Shape(body='turns')" --fault death --point 9 --verbose
"""

from __future__ import annotations

import argparse
import ast
import math
import os
import random
import sys
import tempfile
import time
from contextlib import closing
from multiprocessing import get_context
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from ftkit.launcher.guardian import die_with_parent
from tests.generated.job import Broken
from tests.generated.points.journal import Entry, Journal
from tests.generated.points.oracle import judge
from tests.generated.points.pair import Pair, Run, preload
from tests.generated.points.shape import FAULTS, Shape, draw
from tests.generated.spec import FRONTS
from tests.results import fingerprint

_PROGRESS_S = 60


def read_shape(text: str) -> Shape:
    """Read a shape as this command prints it."""
    try:
        words = ast.parse(text, mode="eval").body.keywords
        return Shape(**{word.arg: ast.literal_eval(word.value) for word in words})
    except (SyntaxError, AttributeError, TypeError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"the shape cannot be read ({error})") from None


class Search:
    """The scripts that remain. Each forked process takes the next one until the search is over."""

    def __init__(self, arguments: argparse.Namespace, shapes: list[Shape], journal: Journal) -> None:
        self._arguments, self._shapes, self._journal = arguments, shapes, journal
        self._deadline = time.monotonic() + arguments.seconds
        self._num_taken = get_context("fork").Value("q")

    def run(self) -> bool:
        """Print the progress, and return whether all processes have ended normally."""
        processes = [
            get_context("fork").Process(target=self._work, args=(number, die_with_parent()))
            for number in range(self._arguments.workers)
        ]
        for process in processes:
            process.start()
        for process in processes:
            while process.is_alive():
                process.join(_PROGRESS_S)
                self._journal.refresh()
                if process.is_alive():
                    print(f"so far: {self._journal}", flush=True)
        self._journal.refresh()
        return not any(process.exitcode for process in processes)

    def _is_over(self) -> bool:
        """A slow machine gets the time for one fault."""
        journal = self._journal
        is_late = time.monotonic() > self._deadline and bool(journal.num_points or journal.failures())
        return is_late or journal.num_points >= self._arguments.total

    def _work(self, number: int, follow_parent) -> None:
        follow_parent()
        cores = sorted(os.sched_getaffinity(0))
        if self._arguments.workers >= len(cores):  # Waking a thread on another core is costly.
            os.sched_setaffinity(0, [cores[number % len(cores)]])
        if not number:
            self._repeat_outdated()
        while not self._is_over():
            with self._num_taken.get_lock():
                index = self._num_taken.value
                self._num_taken.value += 1
            if index >= len(self._shapes):
                return
            with tempfile.TemporaryDirectory() as folder, closing(Pair(Path(folder))) as pair:
                self._try_script(pair, self._shapes[index])

    def _repeat_outdated(self) -> None:
        """Run the jobs that have failed before a repair, whatever the limits of this search."""
        for entry in [*self._journal.outdated.values()]:
            with tempfile.TemporaryDirectory() as folder, closing(Pair(Path(folder))) as pair:
                self._try_job(pair, read_shape(entry.shape), entry.fault, entry.point)

    def _try_script(self, pair: Pair, shape: Shape) -> None:
        """Run a script without a fault, and then with each one."""
        arguments, undisturbed = self._arguments, self._try_job(pair, shape, "", -1)
        if undisturbed.verdict != "equal":
            return
        cases = [
            (fault, point)
            for fault in FAULTS
            for point in range(len(undisturbed.points))
            if fault in arguments.fault and point in (arguments.point or [point])
        ]
        random.Random(f"{arguments.start} {shape}").shuffle(cases)
        for fault, point in cases[: arguments.sample]:
            if not self._is_over():
                self._try_job(pair, shape, fault, point)

    def _try_job(self, pair: Pair, shape: Shape, fault: str, point: int) -> Entry:
        shape = shape.under(fault)
        if known := self._journal.entries.get((repr(shape), fault, point)):
            return known
        run = Run(pair, shape, fault, point)
        try:
            run.run()
            judge(shape, run.results, run.log)
            entry = Entry(repr(shape), fault, point, "equal", () if fault else tuple(run.points))
        except Broken as error:
            entry = Entry(repr(shape), fault, point, str(error))
            is_stuck = entry.verdict.startswith(("hang", "crash"))
            details = [*run.log, *(pair.describe() if is_stuck else ())] if self._arguments.verbose else []
            print("\n".join([str(entry), *details]).replace("\n", "\n    "), flush=True)
            pair.close()
        self._journal.add(entry)
        return entry


def main() -> int:
    """Print each failure and a summary. Return 1 if a job has failed, or if no fault was tried."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=2000, help="how many scripts to draw")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--shape", type=read_shape, nargs="+", help="run these scripts instead")
    parser.add_argument("--front", choices=FRONTS, nargs="+", default=FRONTS, help="skip other front ends")
    parser.add_argument("--fault", choices=FAULTS, nargs="+", default=FAULTS, help="try these faults")
    parser.add_argument("--point", type=int, nargs="+", help="skip other points")
    parser.add_argument("--sample", type=int, default=sys.maxsize, help="try so many points of each script")
    parser.add_argument("--seconds", type=float, default=math.inf, help="start no job after this time")
    parser.add_argument("--total", type=int, default=20000, help="start no job after so many points")
    parser.add_argument("--journal", type=Path, help="skip and count the jobs in this file, and add to it")
    workers = 2 * len(os.sched_getaffinity(0))  # A job also waits for timers.
    parser.add_argument("--workers", type=int, default=workers, help="how many scripts run at once")
    parser.add_argument("--verbose", action="store_true", help="print the log of each failure")
    arguments = parser.parse_args()
    shapes = arguments.shape or map(draw, range(arguments.start, arguments.start + arguments.seeds))
    chosen = [shape for shape in shapes if shape.front in arguments.front]
    preload({shape.front for shape in chosen})
    with tempfile.NamedTemporaryFile() as file:
        journal = Journal(arguments.journal or Path(file.name), fingerprint(Path(__file__).parent.parent))
        for failure in journal.failures():
            print(failure, flush=True)
        began, num_earlier = time.monotonic(), journal.num_points
        is_complete = Search(arguments, chosen, journal).run()
    seconds, cpu_s = time.monotonic() - began, os.times().children_user + os.times().children_system
    print(
        f"this run: {journal.num_points - num_earlier} fault points in {seconds:.0f} s and {cpu_s:.0f} CPU s"
    )
    print(f"total: {journal}")
    return int(bool(journal.failures() or journal.outdated) or not (journal.num_points and is_complete))


if __name__ == "__main__":
    sys.exit(main())
