"""Run `ftkit check-port` on generated ports, and score its verdicts."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from dataclasses import dataclass
from pathlib import Path

from ftkit.launcher.guardian import die_with_parent
from tests.generated.job import IMPORTS
from tests.generated.mistakes import Port
from tests.runtime import warm

_starting = threading.Lock()


@dataclass(frozen=True)
class Result:
    name: str
    code: int
    """The check's exit code."""
    finding: str
    """The first difference that the check has reported."""
    advice: str


def check(port: Port, folder: Path, *flags: str) -> Result:
    """Check a port against its original. The scripts and the check's output stay in `folder`."""
    (folder / "work").mkdir(parents=True)
    (folder / "ported.py").write_text(port.source)
    (folder / "original.py").write_text(port.original)
    command = [sys.executable, "-m", "ftkit.cli.main", "check-port", "--json", "--patience", "120"]
    command += [*flags, "--reference", "../original.py", "--", "../ported.py"]
    env = os.environ | {"TMPDIR": str(folder), "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1"}
    with (folder / "output.jsonl").open("w") as output, (folder / "errors.log").open("w") as errors:
        with _starting, warm.forking(IMPORTS[port.spec.front]):
            process = subprocess.Popen(
                command,
                cwd=folder / "work",
                env=env,
                stdout=output,
                stderr=errors,
                preexec_fn=die_with_parent(),
            )
        try:
            code = process.wait()
        finally:
            process.kill()
    runs = map(json.loads, (folder / "output.jsonl").read_text().splitlines())
    failures = [run["findings"][0] for run in runs if run["verdict"] == "FAILED"]
    first = next((one for one in failures if one["fix"]), failures[-1] if failures else {})
    return Result(port.name, code, first.get("text", ""), first.get("fix", ""))


def grade(port: Port, result: Result) -> str:
    """Return what a result means for a port. Capitals mark what a check must never do."""
    if result.code < 0 or result.code == 2 or (result.code == 1 and not result.advice + result.finding):
        return "NOT CHECKED"
    if result.code > 1:
        return "inconclusive"
    if port.mistake is None:
        return "FALSE ALARM" if result.code else "passed"
    if not result.code:
        return "MISSED"
    if not result.advice:
        return "found, without advice"
    return "found" if re.search(port.mistake.advice, result.advice) else "found, with other advice"


def figures(graded: list[tuple[Port, str]]) -> list[str]:
    """Return the lines of the score."""
    wrong = [grade for port, grade in graded if port.mistake]
    noisy = [grade for port, grade in graded if port.mistake and port.spec.noisy]
    right = [grade for port, grade in graded if not port.mistake]
    found = [grade for grade in wrong if grade.startswith("found")]
    rows = {
        "wrong ports that exit with 0": (wrong.count("MISSED"), wrong),
        "wrong ports with noisy gradients that are found": (sum(g.startswith("found") for g in noisy), noisy),
        "right ports that fail": (right.count("FALSE ALARM"), right),
        "failures whose advice names the real mistake": (found.count("found"), found),
        "failures whose advice names another mistake": (found.count("found, with other advice"), found),
        "right ports that are inconclusive": (right.count("inconclusive"), right),
        "ports that could not be checked": ([*wrong, *right].count("NOT CHECKED"), graded),
    }
    return [
        f"{name:<50}{count:>4} of {len(among):<4}" + (f"{count / len(among):>5.0%}" if among else "")
        for name, (count, among) in rows.items()
    ]
