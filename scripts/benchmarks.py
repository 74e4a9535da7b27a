"""Run the benchmarks, and write their results into the tables of the two pages of results.

python scripts/benchmarks.py
python scripts/benchmarks.py --only models,group/ftkit-fast --kills 10
python scripts/benchmarks.py --list

The machine must be idle. The pages are docs/benchmarks.md and scripts/bench/README.md. A table's caption
names ftkit's version, and the machine unless docs/benchmarks.md describes it. A table therefore keeps its old
figures until all its rows have new ones. The measured rows also go to build/results/benchmarks.jsonl.
A later run with the same machine, versions and source continues with the other rows, unless it has `--clear`.
A table without figures appears only as its commands.
"""

from __future__ import annotations

import argparse
import functools
import hashlib
import importlib.metadata
import json
import os
import platform
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from benchmark_tables import TABLES, Row, Table

ROOT = Path(__file__).resolve().parent.parent
PAGES = (ROOT / "docs/benchmarks.md", ROOT / "scripts/bench/README.md")
"""Each table stands in one of these pages. The first one describes the machine."""
JOURNAL = ROOT / "build/results/benchmarks.jsonl"


def machine() -> str:
    """Describe this machine and the installed versions."""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    names = ("torch", "torchft-nightly", "lightning")
    versions = {
        name: found.version for name in names for found in importlib.metadata.distributions(name=name)
    }
    cores = f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else platform.machine()})"
    software = map(" ".join, {"Python": platform.python_version(), **versions}.items())
    return f"{cores} with {gib:.0f} GiB of memory, and with {', '.join(software)}"


def caption_of(table: Table, here: str) -> str:
    """Return the line below a table that was measured on the machine `here`."""
    # The metadata of an editable installation keeps the version that the clone had when it was installed.
    own = re.findall(r'^version = "(.*)"', (ROOT / "pyproject.toml").read_text(), re.MULTILINE)[0]
    is_described = f" {here}." in " ".join(PAGES[0].read_text().split())
    return f"ftkit {own} ran {table.mode}." + ("" if is_described else f" It ran on {here}.")


def block(page: str, name: str) -> str:
    """Return the text between the markers of a table."""
    return page.partition(f"<!-- {name} -->\n")[2].partition(f"<!-- /{name} -->")[0]


def replace(page: str, name: str, text: str) -> str:
    """Return the page with `text` between the markers of a table."""
    return page.replace(f"<!-- {name} -->\n{block(page, name)}", f"<!-- {name} -->\n\n{text}\n\n")


def label_of(row: Row) -> str:
    """Return the first cell of a row."""
    return f"{row.label} (`{row.flags}`)" if row.flags else row.label


def render(table: Table, cells: dict[str, list[str]], caption: str) -> str:
    """Return a table with the cells of each row. Without cells, return only its commands."""
    if not cells:
        return "\n".join(dict.fromkeys(f"    {table.command_of(row)}" for row in table.rows.values()))
    lines = [table.heads, ["---"] * len(table.heads)]
    lines += [[label_of(row), *cells[key]] for key, row in table.rows.items()]
    text = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    return f"    {table.command}\n\n{text}\n\n{caption}"


def source() -> str:
    """Return a hash of the code whose speed the benchmarks measure."""
    files = sorted(
        path for folder in ("ftkit", "transport", "scripts") for path in (ROOT / folder).rglob("*.py")
    )
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()


def measured(setup: list[object]) -> dict[str, list[str]]:
    """Return the cells that earlier runs have measured with the same setup, by row name."""
    entries = map(json.loads, JOURNAL.read_text().splitlines()) if JOURNAL.exists() else ()
    return {entry["row"]: entry["cells"] for entry in entries if entry["setup"] == setup}


def record(setup: list[object], name: str, cells: list[str]) -> None:
    """Add a measured row to the journal."""
    JOURNAL.parent.mkdir(parents=True, exist_ok=True)
    with JOURNAL.open("a") as journal:
        journal.write(json.dumps({"setup": setup, "row": name, "cells": cells}) + "\n")


def publish(name: str, done: dict[str, list[str]], caption: str) -> None:
    """Write a table into its page, if all its rows are measured."""
    table = TABLES[name]
    if missing := [key for key in table.rows if f"{name}/{key}" not in done]:
        print(
            f"{name} keeps its old figures until these rows are measured: {', '.join(missing)}",
            file=sys.stderr,
        )
        return
    cells = {key: done[f"{name}/{key}"] for key in table.rows}
    (page,) = (page for page in PAGES if block(page.read_text(), name))
    page.write_text(replace(page.read_text(), name, render(table, cells, caption)))


@functools.cache
def run(command: str) -> Any:
    """Run a benchmark, unless an earlier row has already done so, and return its results."""
    argv = [sys.executable, *command.split()[1:], "--json"]
    results = json.loads(subprocess.run(argv, cwd=ROOT, stdout=subprocess.PIPE, check=False).stdout)
    print(json.dumps(results), flush=True)
    return results


def main() -> int:
    """Measure the chosen rows. Return 1 if any of them has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "--only", default=",".join(TABLES), metavar="NAME,...", help="tables or rows, in order"
    )
    parser.add_argument("--kills", type=int, metavar="N", help="kills per system, for a shorter run")
    parser.add_argument(
        "--clear", action="store_true", help="measure rows again that an earlier run has measured"
    )
    parser.add_argument("--list", action="store_true", help="only print the rows and their commands")
    args = parser.parse_args()
    rows = {
        f"{name}/{key}": (table, row) for name, table in TABLES.items() for key, row in table.rows.items()
    }
    chosen = [[name for name in rows if f"{name}/".startswith(f"{word}/")] for word in args.only.split(",")]
    if not all(chosen):
        parser.error(f"--only {args.only}: each name must be a table or a row that --list prints")
    failed, here = False, machine()
    setup = [here, source(), args.kills]
    if args.clear and not args.list:
        JOURNAL.unlink(missing_ok=True)
    done = measured(setup)
    for name in (name for names in chosen for name in names):
        (table, row), began = rows[name], time.monotonic()
        kills = f" --kills {args.kills}" if args.kills and "--kills" in table.command else ""
        command = table.command_of(row) + kills
        print(f"{name}: {command}{' (already measured)' if name in done else ''}", file=sys.stderr)
        if args.list:
            continue
        if name not in done:
            try:
                done[name] = table.cells(row.pick(run(command)))
            except (ValueError, TypeError, LookupError, StopIteration) as error:
                print(f"{name} has failed, so its table keeps its old figures: {error!r}", file=sys.stderr)
                failed = True
                continue
            record(setup, name, done[name])
            print(f"{name} took {time.monotonic() - began:.0f} s: {' | '.join(done[name])}", file=sys.stderr)
        caption = caption_of(table, here) + (f" The commands also had `{kills.strip()}`." if kills else "")
        publish(name.partition("/")[0], done, caption)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
