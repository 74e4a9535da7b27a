"""`scripts/benchmarks.py` rewrites the tables of its two pages, and never loses a figure."""

from __future__ import annotations

import importlib
import re
import shutil
import sys
from pathlib import Path

import pytest

from scripts.bench.cli import PROGRAM, build_parser

RANGES = ("step_over_ddp", "cpu_over_ddp", "kill_over_usual", "join_over_usual", "join_lost_batches")
ROW = dict.fromkeys((*RANGES, "contributes_after_s"), (0.95, 0.9, 1.1))
ROW |= {"ddp_step_ms": 12, "ddp_peak_mib": 34, "peak_over_ddp": 1.0, "peak_in_joins_over_ddp": 1.0}
MODELS = {"rows": [{"system": system, **ROW} for system in ("ftkit", "torchft")]}


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(str(Path(__file__).resolve().parents[2] / "scripts"))
    return importlib.import_module("benchmarks")


def read(script):
    return "".join(page.read_text() for page in script.PAGES)


def test_every_table_stands_once_with_its_current_commands_and_names_what_it_has_measured(script):
    pages = read(script)
    assert sorted(re.findall(r"<!-- (\w+) -->", pages)) == sorted(script.TABLES)
    for name, table in script.TABLES.items():
        text = script.block(pages, name).strip("\n")
        rows = [line[2:-2].split(" | ")[1:] for line in text.splitlines() if line.startswith("| ")][2:]
        caption = text.splitlines()[-1]
        assert {len(row) for row in rows} == {len(table.columns)}
        assert text == script.render(table, dict(zip(table.rows, rows, strict=True)), caption)
        assert re.match(rf"ftkit \d\S+ ran {re.escape(table.mode)}\.", caption)


def test_every_section_of_the_page_has_figures(script):
    """Other pages cite these sections as evidence."""
    sections = re.split(r"\n##+ ", script.PAGES[0].read_text())[1:]
    without = [one.partition("\n")[0] for one in sections if not re.search(r"^\|.*\| \d", one, re.M)]
    assert without == ["Where ftkit loses"]


def test_a_table_without_figures_shows_each_of_its_commands_once(script):
    assert script.render(script.TABLES["models"], {}, "").splitlines() == [
        f"    {PROGRAM} models --pairs 10 --model {model}" for model in ("distilgpt2", "lora", "moe")
    ]


def test_every_command_of_the_benchmarks_is_valid(script):
    commands = [table.command_of(row) for table in script.TABLES.values() for row in table.rows.values()]
    own = [command.removeprefix(PROGRAM).split() for command in commands if command.startswith(PROGRAM)]
    assert len({build_parser().parse_args(words).benchmark for words in own}) == 7


@pytest.fixture
def measure(script, monkeypatch, tmp_path):
    """Return a function that runs the script on copied pages, and returns its code and its commands."""
    monkeypatch.setattr(script, "PAGES", [Path(shutil.copy(page, tmp_path)) for page in script.PAGES])
    monkeypatch.setattr(script, "JOURNAL", tmp_path / "results/journal.jsonl")

    def measure(only, machine="one machine", results=MODELS, source="one source"):
        commands = []
        monkeypatch.setattr(script, "run", lambda command: commands.append(command) or results)
        monkeypatch.setattr(script, "machine", lambda: machine)
        monkeypatch.setattr(script, "source", lambda: source)
        monkeypatch.setattr(sys, "argv", ["benchmarks.py", "--only", *only.split()])
        return script.main(), len(commands)

    return measure


def test_a_table_keeps_its_figures_until_one_machine_has_measured_all_its_rows(script, measure):
    before = read(script)
    assert measure("models/distilgpt2,models/lora --clear") == (0, 4)
    assert measure("models/moe", "another machine") == (0, 2)
    assert measure("models", results={}) == (1, 2)
    assert read(script) == before
    assert measure("models") == (0, 2)
    after = read(script)
    table = script.block(after, "models")
    assert table.count("| 0.95 (0.90 to 1.10) | 1.00 |") == 6
    assert "It ran on one machine." in table
    assert after.replace(table, script.block(before, "models")) == before


def test_a_caption_leaves_out_the_machine_that_the_page_of_results_describes(script, measure):
    results, methods = script.PAGES
    results.write_text("It has one\nmachine.")
    assert measure("joins") == (0, 6)
    table = script.block(methods.read_text(), "joins")
    assert table.count("| 12 ms, 34 MiB |") == 6
    assert table.strip().endswith(" ran with a plan of one batch per replica.")


def test_a_run_repeats_a_row_only_for_other_source_or_on_request(measure):
    assert measure("models") == (0, 6)
    assert measure("models") == (0, 0)
    assert measure("models", source="edited") == (0, 6)
    assert measure("models --clear") == (0, 6)
