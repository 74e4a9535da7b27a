"""Run the pieces of the nightly or the release tier in order, and print one table of their results.

python scripts/tiers.py nightly
python scripts/tiers.py release nightly-chaos release-deploy

Each piece is a target of the Makefile, and keeps its results and its log in a folder below build/tiers. The
next call continues a piece that was interrupted. It leaves out a piece that has passed, even on an earlier
commit. A piece that has failed continues only after a new commit, with the tests that have not passed. To run
a piece again from its beginning, delete its folder.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from tests import results

ROOT = Path(__file__).resolve().parent.parent
_PROGRESS_S = 60
_TEARDOWN_S = 30

_PYTEST = "ARGS=--results={folder}/tests.jsonl --resume --commit={commit}"
_JOURNALS = "JOURNALS={folder}"

_NIGHTLY: dict[str, list[str]] = {
    "nightly-tests": [_PYTEST],
    "nightly-chaos": [_PYTEST],
    "nightly-soak-shrinking": [],
    "nightly-soak-planned": [],
    "emulated": [_PYTEST],
}
PIECES: dict[str, list[str]] = _NIGHTLY | {
    "release-deploy": [_PYTEST],
    "release-oldest": [_PYTEST, "PYTHON=python3.10"],
    "release-newest": [_PYTEST],
    "release-pairs": [_JOURNALS],
    "release-points": [_JOURNALS],
    "release-ports": [_JOURNALS],
    "release-seeds": [_JOURNALS],
}
"""The targets in their order, each with the variables that make it continue after a repair."""

TIERS = {"nightly": [*_NIGHTLY], "release": [*PIECES]}


@dataclass
class State:
    """What all calls have done of one piece."""

    commits: list[str] = field(default_factory=list)
    seconds: float = 0.0
    exit_code: int | None = None
    """The exit code of the latest call of make, or None if that call was interrupted."""


class Piece:
    """One target of the Makefile, and its folder."""

    def __init__(self, root: Path, name: str) -> None:
        self.name = name
        self._root = root
        self._folder = Path("build/tiers", name)
        self.log = root / self._folder / "log.txt"
        self._state_file = root / self._folder / "state.json"
        is_known = self._state_file.exists()
        self.state = State(**json.loads(self._state_file.read_text())) if is_known else State()

    def tests(self) -> list[dict[str, str]]:
        """Return the latest record of each test."""
        records = results.read(self._root / self._folder / "tests.jsonl")
        latest = [*{record["test"]: record for record in records}.values()]
        if self.state.exit_code != 0:
            return latest
        # The last call has repeated each test that had not passed, unless a repair has removed that test.
        return [one for one in latest if one["outcome"] == "passed" or one["code"] == self.state.commits[-1]]

    def counts(self) -> Counter[str]:
        """Return the number of tests with each outcome."""
        return Counter(record["outcome"] for record in self.tests())

    def verdict(self) -> str:
        """Return "passed", "failed", "interrupted" or "not run"."""
        if self.state.exit_code is None:
            return "interrupted" if self.state.commits else "not run"
        counts = self.counts()
        has_checked_nothing = _PYTEST in PIECES[self.name] and not counts["passed"]
        return "failed" if self.state.exit_code or counts["failed"] or has_checked_nothing else "passed"

    def is_due(self, commit: str) -> bool:
        """Return whether the piece must run. No failure is retried on the same commit."""
        verdict = self.verdict()
        return verdict != "passed" and not (verdict == "failed" and self.state.commits[-1] == commit)

    def run(self, commit: str) -> None:
        """Call make, and print the progress."""
        if self.state.commits[-1:] != [commit]:
            self.state.commits.append(commit)
        self.state.exit_code = None
        self._save()
        variables = [variable.format(folder=self._folder, commit=commit) for variable in PIECES[self.name]]
        command = ["make", self.name, "ARGS=", *variables]  # make would pass the tier's ARGS on.
        print(f"{self.name} begins; its output goes to {self.log}", flush=True)
        with self.log.open("a") as log:
            make = subprocess.Popen(
                command,
                cwd=self._root,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            while not self._wait(make):
                counts = "".join(f", {number:,} {outcome}" for outcome, number in self.counts().items())
                print(f"{self.name}: {self.state.seconds / 60:.0f} minutes{counts}", flush=True)
        finally:
            _stop(make)
        if make.returncode < 0:
            raise KeyboardInterrupt
        self.state.exit_code = make.returncode
        self._save()

    def _wait(self, make: subprocess.Popen[bytes]) -> bool:
        """Wait for a while, store the time, and return whether make has ended."""
        began = time.monotonic()
        try:
            make.wait(_PROGRESS_S)
        except subprocess.TimeoutExpired:
            return False
        finally:
            self.state.seconds += time.monotonic() - began
            self._save()
        return True

    def _save(self) -> None:
        self._state_file.parent.mkdir(parents=True, exist_ok=True)
        temporary = self._state_file.with_suffix(".new")
        temporary.write_text(json.dumps(asdict(self.state)))
        temporary.replace(self._state_file)


def _stop(make: subprocess.Popen[bytes]) -> None:
    """Stop a piece that still runs. A recipe's shell would not pass a signal on, so its group gets it."""
    if make.poll() is not None:
        return
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:  # Only after SIGINT does pytest tear down.
        os.killpg(make.pid, signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            make.wait(_TEARDOWN_S)
    with suppress(ProcessLookupError):
        os.killpg(make.pid, signal.SIGTERM)
    make.wait()


def report(pieces: list[Piece], commit: str) -> str:
    """Return the table, followed by the failed tests and the reason for each skip."""
    rows = [["piece", "result", "commits", "minutes", "passed", "failed", "skipped"], ["---"] * 7]
    notes = []
    for piece in pieces:
        counts = piece.counts()
        numbers = [f"{counts[outcome]:,}" if counts else "" for outcome in ("passed", "failed", "skipped")]
        minutes = f"{piece.state.seconds / 60:.0f}" if piece.state.commits else ""
        rows.append([piece.name, piece.verdict(), ", ".join(piece.state.commits), minutes, *numbers])
        tests = piece.tests()
        if piece.verdict() == "failed":
            notes.append(f"* {piece.name} has failed; see {piece.log}")
        notes += [f"* {piece.name} failed in {one['test']}" for one in tests if one["outcome"] == "failed"]
        reasons = Counter(one["reason"] for one in tests if one["outcome"] == "skipped")
        notes += [f"* {piece.name} skipped {number}: {reason}" for reason, number in reasons.most_common()]
    if earlier := [piece.name for piece in pieces if set(piece.state.commits) - {commit}]:
        notes.append(f"* These pieces have results from other commits than {commit}: {', '.join(earlier)}")
    return "\n".join(["", *(f"| {' | '.join(row)} |" for row in rows), "", *notes])


def run(root: Path, tier: str, chosen: list[str]) -> int:
    """Run the chosen pieces that are due, and print the whole tier's table. Return 0 if the chosen passed."""

    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=root, text=True).strip()

    pieces = [Piece(root, name) for name in TIERS[tier]]
    wanted = [piece for piece in pieces if piece.name in chosen]
    commit = git("rev-parse", "--short=8", "HEAD")
    try:
        for piece in wanted:
            if git("status", "--porcelain"):
                print("Commit your changes first, because each result names its commit.", file=sys.stderr)
                return 2
            commit = git("rev-parse", "--short=8", "HEAD")
            if piece.is_due(commit):
                piece.run(commit)
    except KeyboardInterrupt:
        print("The run was interrupted. The same command continues it.", file=sys.stderr)
    finally:
        print(report(pieces, commit))
    return int(any(piece.verdict() != "passed" for piece in wanted))


def main() -> int:
    """Parse the command line and run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("tier", choices=TIERS)
    parser.add_argument("pieces", nargs="*", metavar="PIECE", help="run only these pieces of the tier")
    arguments = parser.parse_args()
    known = TIERS[arguments.tier]
    chosen = arguments.pieces or known
    if unknown := set(chosen) - set(known):
        parser.error(f"{', '.join(sorted(unknown))} is not among the tier's pieces: {', '.join(known)}")
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    return run(ROOT, arguments.tier, chosen)


if __name__ == "__main__":
    sys.exit(main())
