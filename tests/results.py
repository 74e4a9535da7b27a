"""A pytest plugin that stores each test's outcome, wall time and CPU time, and continues a stopped run.

`--results FILE` appends one line of JSON for each test. With `--resume`, the tests that have passed on the
same code are left out, and the summary gives the total of all pieces. A run in which nothing is left to do
succeeds. An edit of any file that git does not ignore, or another version of a package, starts a new total.

`scripts/tiers.py` adds `--commit HASH`, with which the total continues after a repair. The run then leaves
out the tests that have passed on any commit, and those that have failed on this one.

`--piece K/N` runs only the K-th of N parts of the tests, so that N machines can divide them.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import subprocess
import sys
import sysconfig
import time
import zlib
from collections import Counter
from pathlib import Path

import pytest

_OUTCOMES = ("passed", "skipped", "failed")
"""Of a test's setup, call and teardown, the outcome that comes last in this list counts."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, help="append each test's outcome and times to this file")
    parser.addoption(
        "--resume", action="store_true", help="leave out the tests that have passed in --results"
    )
    parser.addoption("--commit", help="store results under this name, and let --resume count other commits")
    parser.addoption("--piece", type=_piece, default=(1, 1), help="run only the piece K/N of the tests")


def _piece(text: str) -> tuple[int, int]:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    number, count = config.option.piece
    items[:] = [item for item in items if zlib.crc32(item.nodeid.encode()) % count == number - 1]


def pytest_configure(config: pytest.Config) -> None:
    if config.option.results:
        config.pluginmanager.register(Results(config))
    elif config.option.resume:
        raise pytest.UsageError("--resume needs --results=FILE")


def read(path: Path) -> list[dict]:
    """Return the records of a file, without a line that a killed run has left incomplete."""
    records = []
    if path.exists():
        for line in path.read_text().splitlines():
            with contextlib.suppress(json.JSONDecodeError):
                records.append(json.loads(line))
    return records


def fingerprint(root: Path, *paths: str) -> str:
    """Hash the project's files, or those below some paths, with the versions of Python and its packages."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *paths]
    try:
        listed = subprocess.check_output(command, cwd=root, stderr=subprocess.DEVNULL, text=True)
    except (OSError, subprocess.CalledProcessError):
        listed = ""
    if not listed:
        return os.urandom(8).hex()  # Outside a clone, no two runs count as runs of the same code.
    packages = sorted(path.name for path in Path(sysconfig.get_path("purelib")).glob("*.dist-info"))
    digest = hashlib.sha256(repr((sys.version, packages)).encode())
    for name in sorted(listed.split("\0")):
        if (root / name).is_file():
            digest.update(name.encode() + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()[:16]


def cpu_s(pid: int | str = "self") -> float:
    """Return the CPU time of a process and of its living and reaped descendants. Orphans are not counted."""
    total = 0.0
    with contextlib.suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        total = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        # Only the main thread's children are listed. Those of other threads count once they are reaped.
        main = os.getpid() if pid == "self" else pid
        total += sum(map(cpu_s, Path(f"/proc/{pid}/task/{main}/children").read_text().split()))
    return total


def _reason_for_skip(report: pytest.TestReport) -> str:
    if hasattr(report, "wasxfail"):
        return f"expected to fail: {report.wasxfail}"
    return " ".join(report.longrepr[2].removeprefix("Skipped: ").split())


class Results:
    """Measures in each worker, and writes the file in the process that controls the run."""

    def __init__(self, config: pytest.Config) -> None:
        self._path = config.option.results.resolve()
        self._is_worker = hasattr(config, "workerinput")
        self._running: dict[str, str] = {}
        self._outcomes: Counter[str] = Counter()
        self._reasons: dict[str, str] = {}
        self._failures: dict[str, str] = {}
        self._settled: dict[str, str] = {}
        self._left_out: list[str] = []
        if self._is_worker:
            self._settled = config.workerinput["settled"]
            return
        self._code = config.option.commit or fingerprint(config.rootpath)
        if config.option.resume:
            self._settled = self._read_settled(spans_commits=bool(config.option.commit))
        self._path.parent.mkdir(parents=True, exist_ok=True)

    def _read_settled(self, spans_commits: bool) -> dict[str, str]:
        """Return the outcomes of the tests that do not run again."""
        records = [record for record in read(self._path) if spans_commits or record["code"] == self._code]
        settled = {}
        for test, record in {record["test"]: record for record in records}.items():
            has_failed_here = record["outcome"] == "failed" and record["code"] == self._code
            if record["outcome"] == "passed" or (spans_commits and has_failed_here):
                settled[test] = record["outcome"]
        return settled

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput["settled"] = self._settled

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]):
        yield  # The total covers only the tests that all other plugins have selected.
        self._left_out = [self._settled[item.nodeid] for item in items if item.nodeid in self._settled]
        items[:] = [item for item in items if item.nodeid not in self._settled]
        if self._is_worker:
            config.workeroutput["left_out"] = self._left_out

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node) -> None:
        self._left_out = getattr(node, "workeroutput", {}).get("left_out", self._left_out)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self):
        self._began = time.monotonic(), cpu_s()
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo):
        report = yield
        if call.when == "teardown":
            wall, cpu = self._began
            report.times = {
                "wall_s": round(time.monotonic() - wall, 2),
                "cpu_s": round(max(0.0, cpu_s() - cpu), 2),
            }
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if self._is_worker:
            return
        outcome = max(self._running.pop(report.nodeid, "passed"), report.outcome, key=_OUTCOMES.index)
        if report.skipped:
            self._reasons[report.nodeid] = _reason_for_skip(report)
        elif report.failed:  # pytest prints failures only at the end, which a run may not reach.
            self._failures[report.nodeid] = self._failures.get(report.nodeid, "") + report.longreprtext
        if report.when in ("setup", "call"):
            self._running[report.nodeid] = outcome
            return
        self._outcomes[outcome] += 1
        times = getattr(report, "times", {})  # A worker that has crashed reports none.
        record = {"test": report.nodeid, "outcome": outcome, **times, "code": self._code}
        if outcome == "skipped":
            record["reason"] = self._reasons.pop(report.nodeid)
        elif outcome == "failed":
            record["failure"] = self._failures.pop(report.nodeid)
        with self._path.open("a") as file:
            file.write(json.dumps(record) + "\n")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        self._not_run = session.testscollected - self._outcomes.total()
        if self._left_out and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
        if "failed" in self._left_out and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter) -> None:
        if self._left_out:
            total = self._outcomes + Counter(self._left_out)
            counts = ", ".join(f"{total[outcome]} {outcome}" for outcome in _OUTCOMES)
            terminalreporter.write_line(f"All pieces on this code: {counts}, {self._not_run} not run yet.")
            terminalreporter.write_line(f"To run them all again, delete {self._path}.")


if __name__ == "__main__":  # The Makefile names the searches' journals after the code.
    print(fingerprint(Path.cwd()))
