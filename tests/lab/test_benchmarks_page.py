"""`scripts/benchmarks.py` rewrites the tables of docs/benchmarks.md, and never mixes two machines."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from ftkit.cli.main import build_parser

STEADY = {"step_p50_ms": 12.34, "ratio_p50": 0.95, "ratio_spread": [0.95, 0.9, 1.1]}


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).resolve().parents[2] / "scripts"))
    return importlib.import_module("benchmarks")


def test_the_page_has_every_table_with_its_current_commands(script):
    page = script.PAGE.read_text()
    assert script.render(page, {}) == page
    assert all(table.command in script.block(page, name) for name, table in script.TABLES.items())


def test_a_table_without_figures_shows_each_of_its_commands_once(script):
    page = script.render(script.PAGE.read_text(), {}, keep=False)
    assert script.block(page, "models").strip("\n").splitlines() == [
        f"    ftkit bench models --model {model}" for model in ("distilgpt2", "lora", "moe")
    ]


def test_every_command_of_ftkit_is_valid(script):
    parser = build_parser("bench")[0]
    for table in script.TABLES.values():
        for row in table.rows.values() if table.command.startswith("ftkit") else ():
            parser.parse_args(f"{table.command} {row.flags}".split()[1:])


def test_a_run_keeps_the_other_rows_and_never_mixes_two_machines(script, monkeypatch, tmp_path):
    """The page names one machine for all figures."""
    page = tmp_path / "page.md"
    page.write_text(script.PAGE.read_text())
    monkeypatch.setattr(script, "PAGE", page)

    def measure(row: str, machine: str, results: object = STEADY) -> tuple[int, int]:
        monkeypatch.setattr(script, "run", lambda _: results)
        monkeypatch.setattr(script, "machine", lambda: machine)
        monkeypatch.setattr(sys, "argv", ["benchmarks.py", "--only", *row.split()])
        return script.main(), page.read_text().count("| 12.3 | 0.95 (0.90 to 1.10) |")

    assert measure("steady/tiny --clear", "one machine") == (0, 1)
    assert measure("steady/medium", "one machine") == (0, 2)
    assert measure("steady", "one machine", results={}) == (1, 2)
    with pytest.raises(SystemExit):
        measure("steady/sharded", "another machine")
    assert measure("steady/sharded --clear", "another machine") == (0, 1)
    assert "on another machine." in page.read_text()
