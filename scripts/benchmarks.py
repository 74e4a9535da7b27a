"""Run the benchmarks, and write their results into the tables of docs/benchmarks.md.

python scripts/benchmarks.py
python scripts/benchmarks.py --only models,group/ftkit-fast --kills 10
python scripts/benchmarks.py --list

The machine must be idle. Each row is written as soon as it is measured, and the other rows keep their
figures. The page names one machine, so a run with another processor or other versions needs `--clear`.
A table without any figure appears only as its commands.
"""

from __future__ import annotations

import argparse
import functools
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

from benchmark_tables import TABLES

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/benchmarks.md"
MISSING, NOTHING = "not measured yet", "No figure has been measured yet."


def machine() -> str:
    """Describe this machine and the installed versions."""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    names = ("torch", "torchft-nightly", "lightning")
    versions = {
        name: found.version for name in names for found in importlib.metadata.distributions(name=name)
    }
    cores = f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else platform.machine()})"
    # The metadata of an editable installation keeps the version that the clone had when it was installed.
    own = re.findall(r'^version = "(.*)"', (ROOT / "pyproject.toml").read_text(), re.MULTILINE)[0]
    software = map(" ".join, {"ftkit": own, "Python": platform.python_version(), **versions}.items())
    return f"{cores} with {gib:.0f} GiB of memory, and with {', '.join(software)}"


def block(page: str, name: str) -> str:
    """Return the text between the markers of a table."""
    return page.partition(f"<!-- {name} -->\n")[2].partition(f"<!-- /{name} -->")[0]


def replace(page: str, name: str, text: str) -> str:
    """Return the page with `text` between the markers of a table."""
    return page.replace(f"<!-- {name} -->\n{block(page, name)}", f"<!-- {name} -->\n\n{text}\n\n")


def render(page: str, measured: dict[str, list[str]], *, keep: bool = True) -> str:
    """Return the page with the cells in `measured`, by row name. With `keep`, the other rows keep theirs."""
    for name, table in TABLES.items():
        lines = [table.heads, ["---"] * len(table.heads)]
        rows = [line[2:-2].split(" | ") for line in block(page, name).splitlines() if line.startswith("| ")]
        before = {label: cells for label, *cells in rows if keep and len(cells) == len(table.heads) - 1}
        for key, row in table.rows.items():
            label = f"{row.label} (`{row.flags}`)" if row.flags else row.label
            empty = [MISSING, *[""] * (len(table.heads) - 2)]
            lines.append([label, *(measured.get(f"{name}/{key}") or before.get(label, empty))])
        text = "\n".join(f"| {' | '.join(line)} |" for line in lines)
        text = f"    {table.command}\n\n{text}"
        if all(line[1] == MISSING for line in lines[2:]):
            text = "\n".join(dict.fromkeys(f"    {table.command_of(row)}" for row in table.rows.values()))
        page = replace(page, name, text)
    return page


@functools.cache
def run(command: str) -> Any:
    """Run a benchmark, unless an earlier row has already done so, and return its results."""
    program, *words = command.split()
    argv = [sys.executable, *(("-m", "ftkit.cli.main") if program == "ftkit" else ()), *words, "--json"]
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
    parser.add_argument("--clear", action="store_true", help="remove all figures from the page first")
    parser.add_argument("--list", action="store_true", help="only print the rows and their commands")
    args = parser.parse_args()
    rows = {
        f"{name}/{key}": (table, row) for name, table in TABLES.items() for key, row in table.rows.items()
    }
    chosen = [[name for name in rows if f"{name}/".startswith(f"{word}/")] for word in args.only.split(",")]
    if not all(chosen):
        parser.error(f"--only {args.only}: each name must be a table or a row that --list prints")
    failed, here = False, machine()
    if args.clear:
        PAGE.write_text(replace(render(PAGE.read_text(), {}, keep=False), "machine", NOTHING))
    there = block(PAGE.read_text(), "machine").strip()
    if not (args.list or there == NOTHING or there.endswith(f" on {here}.")):
        parser.error(f"{there} This run would be on {here}. Pass --clear to remove the old figures")
    for name in (name for names in chosen for name in names):
        (table, row), began = rows[name], time.monotonic()
        command = table.command_of(row)
        command += f" --kills {args.kills}" if args.kills and "--kills" in table.command else ""
        print(f"{name}: {command}", file=sys.stderr)
        if args.list:
            continue
        try:
            cells = table.cells(row.pick(run(command)))
        except (ValueError, TypeError, LookupError, StopIteration) as error:
            print(f"{name} has failed, and keeps its old figures: {error!r}", file=sys.stderr)
            failed = True
            continue
        page = render(PAGE.read_text(), {name: cells})
        when = f"The newest figure is from {time.strftime('%Y-%m-%d')}. All figures were measured on {here}."
        PAGE.write_text(replace(page, "machine", when))
        print(f"{name} took {time.monotonic() - began:.0f} s: {' | '.join(cells)}", file=sys.stderr)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
