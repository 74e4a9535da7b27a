"""Build event logs for tests. As a program, measure `ftkit report` with a log of many events.

python -m tests.dashboard.logs 100000
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

from ftkit.checkpoint.storage import Storage
from ftkit.core.goodput import Totals
from ftkit.core.model import Version
from ftkit.telemetry.event_log import DIRECTORY_BYTES, Event, LogWriter

START = 1_800_000_000.0


def quorum(at: float, number: int, members: str, step: int | None = 1, **more) -> Event:
    """Return a quorum whose members are given as in "a1 b2": a replica's name, and its incarnation."""
    names = {member[0]: member[1:] for member in members.split()}
    hosts = {name: f"host-{name}" for name in names}
    return Event(
        time=START + at, kind="quorum", job="j", quorum=number, members=names, hosts=hosts, step=step, **more
    )


def own(at: float, kind: str, member: str, text: str = "", **more) -> Event:
    who = {"replica": member[0], "incarnation": member[1:], "host": f"host-{member[0]}"}
    return Event(time=START + at, kind=kind, text=text, **who, **more)


def progress(at: float, number: int, step: int, productive_s: float, **lost_s: float) -> Event:
    totals = Totals(
        productive_s=productive_s,
        lost_s=lost_s,
        highest=step,
        quorum_id=number,
        time=START + at,
        version=Version(number, step),
    )
    return Event(time=START + at, kind="progress", totals=totals)


def many(num: int) -> list[Event]:
    """Return the log of a job in which one of three replicas fails every minute."""
    events = [quorum(0, 1, "a0 b0 c0", None)]
    for n in range(num // 5):
        at, step = 60 * n, 58 * n
        events += [
            own(
                at + 1, "exit", f"c{n}", "raised OSError", step=step, error="OSError: bad sector (train.py:7)"
            ),
            quorum(at + 2, 2 * n + 2, "a0 b0", step, text="without: c"),
            progress(at + 3, 2 * n + 2, step + 1, step + 1, failures=n + 1, joins=n),
            quorum(at + 20, 2 * n + 3, f"a0 b0 c{n + 1}", step + 18, text="joined: c", planned=True),
            progress(at + 22, 2 * n + 3, step + 19, step + 19, failures=n + 1, joins=n + 1),
        ]
    return events


def store(directory: Path, events: list[Event]) -> None:
    """Write events to a directory, as keepers do."""
    for at in range(0, len(events), 10_000):
        writer = LogWriter(lambda: Storage(directory), DIRECTORY_BYTES)
        writer.add(*events[at : at + 10_000])
        writer.start()
        writer.close(120.0)


def main(num: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        store(Path(folder), many(num))
        sizes = [path.stat().st_size for path in Path(folder, "events").iterdir()]
        print(f"{num} events: {sum(sizes) / 1e6:.1f} MB in {len(sizes)} files")
        for flags in ([], ["--json"], ["--html", os.devnull]):
            before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
            command = [sys.executable, "-m", "ftkit", "report", folder, *flags]
            output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            seconds = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
            print(f"report {' '.join(flags)}: {seconds:.2f} s of CPU time; {output.splitlines()[0][:100]}")


if __name__ == "__main__":
    main(int(sys.argv[1]))
