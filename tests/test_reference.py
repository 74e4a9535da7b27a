"""Check the reference, and the pages on running a job, against the code.

Run this file as a program to regenerate the tables of settings and commands in docs/reference.md.
"""

import argparse
import ast
import importlib
import inspect
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftkit.cli import main as cli
from ftkit.config import FIELDS, Field, Settings
from tests.support import programs
from tests.support.alone import run_alone
from tests.support.pages import snippets
from transport import cli as transport_cli

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/reference.md"
RECIPES = sorted(
    path
    for pattern in ("*.sbatch", "*.service", "job*.yaml", "etcd.yaml")
    for path in (ROOT / "examples/deploy").glob(pattern)
)
COMMON_SETTINGS = (
    *("etcd", "job", "checkpoint_dir", "checkpoint_interval"),
    *("planned_world_size", "min_replicas", "expected_replicas", "timeout", "bind"),
)
"""The settings that most jobs need, which the page lists first."""


def split_generated(part: str) -> tuple[str, str, str]:
    """Return the page's text before one generated part, that part, and the rest."""
    text = PAGE.read_text(encoding="utf-8")
    found = re.fullmatch(rf"(.*<!-- {part}: generated[^\n]*\n)(.*)(<!-- end of {part} .*)", text, flags=re.S)
    assert found, f"{PAGE.name} has lost the comments that mark its {part}"
    return found[1], found[2].strip() + "\n", found[3]


def settings_table(title: str, fields: list[Field]) -> str:
    lines = [f"### {title}", "", "| setting | default | meaning |", "| --- | --- | --- |"]
    for field in fields:
        also = "".join(f"; also read from `{name}`" for name in field.also)
        lines.append(f"| `{field.name}` | {field.default_text} | {field.help}{also} |")
    return "\n".join(lines) + "\n"


def settings_reference() -> str:
    others = {field.name: field for field in FIELDS}
    common = settings_table("Common settings", [others.pop(name) for name in COMMON_SETTINGS])
    return common + "\n" + settings_table("Other settings", list(others.values()))


def subcommand(*words: str) -> argparse.ArgumentParser:
    """Return the parser of the command that the first words name, such as `checkpoint list`."""
    parser = cli.build_parser(words[0])[0]
    for word in words:
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction) and word in action.choices:
                parser = action.choices[word]
    return parser


def command_rows(parser: argparse.ArgumentParser, summary: str = "") -> Iterator[str]:
    """Yield a table row for the command, or for each of its subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                yield from command_rows(action.choices[choice.dest], choice.help)
            return
    yield f"| `{parser.prog}` | {summary[0].upper()}{summary[1:]}. |"


def command_reference() -> str:
    summaries = {name: summary for commands in cli.PURPOSES.values() for name, summary in commands.items()}
    rows = [row for name, summary in summaries.items() for row in command_rows(subcommand(name), summary)]
    rows += command_rows(transport_cli.build_parser())
    return "\n".join(["| command | purpose |", "| --- | --- |", *rows, ""])


GENERATED = {"settings": settings_reference, "commands": command_reference}


def write_generated() -> None:
    for part, generate in GENERATED.items():
        before, _, after = split_generated(part)
        PAGE.write_text(f"{before}\n{generate()}\n{after}", encoding="utf-8")


@pytest.mark.parametrize("part", GENERATED)
def test_the_generated_tables_are_current(part):
    assert split_generated(part)[1] == GENERATED[part](), "regenerate them: python -m tests.test_reference"


def first_column(section: str) -> set[str]:
    """Return the names in the first column of the tables in one section of the page."""
    text = PAGE.read_text(encoding="utf-8").partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    return set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| (`.*?) \|", text, flags=re.M))))


def test_the_reference_lists_every_exception():
    modules = [importlib.import_module(name) for name in ("ftkit.errors", "transport.errors")]
    classes = [item for module in modules for _, item in inspect.getmembers(module, inspect.isclass)]
    assert first_column("Exceptions") == {c.__name__ for c in classes if issubclass(c, BaseException)}


def test_the_reference_lists_every_event_kind():
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "ftkit").rglob("*.py"))
    assert first_column("Events") == set(
        re.findall(r'(?:self|quorums)\.(?:record|_announce)\(\s*"(\w+)"', source)
    )


def test_the_table_has_a_line_for_every_setting():
    """The page is compared with the attributes of `Settings`, not with the list that generates it."""
    lines = [line for line in split_generated("settings")[1].splitlines() if line.startswith("| `")]
    documented = [line.split("|")[1].strip(" `") for line in lines]
    attributes = {name for base in Settings.__mro__ for name in inspect.get_annotations(base)}
    attributes.remove("address_rule")  # It records how `bind` and `advertise` were chosen.
    attributes.remove("has_gather_window")
    assert sorted(documented) == sorted(name for name in attributes if not name.startswith("_"))
    assert all(line.count("|") == 4 for line in lines)
    assert all(field.help for field in FIELDS)


@pytest.mark.parametrize("path", RECIPES, ids=lambda p: p.name)
def test_each_recipe_is_shown_in_the_docs(path):
    page = (ROOT / "docs/launching.md").read_text(encoding="utf-8")
    assert f"\n[{path.name}](../examples/deploy/{path.name})\n" in page


def texts_in(sources: list[Path]) -> str:
    """Return the string literals of some modules, without their docstrings."""
    nodes = [node for path in sources for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return "\n".join(str(n.value) for n in nodes if isinstance(n, ast.Constant) and n not in docstrings)


@pytest.mark.parametrize(
    ("heading", "sources"),
    [
        ("When nobody trains", ["core/quorum.py", "dashboard/status.py"]),
        ("A replica exits or restarts", ["keeper/*.py", "etcd/lease.py", "runtime/quorum/*.py"]),
    ],
)
def test_the_messages_in_the_troubleshooting_page_match_the_code(heading, sources):
    """Users search the page for the message that they saw."""
    given = texts_in([path for source in sources for path in (ROOT / "ftkit").glob(source)])
    page = (ROOT / "docs/monitoring.md").read_text(encoding="utf-8")
    section = page.partition(f"\n### {heading}\n")[2].partition("\n#")[0]
    quoted = re.findall(r"^\| `([^`]+)` \|", section, flags=re.M)
    assert len(quoted) >= 5
    names = r"\b(?:trainer-\d+|\d+)\b"
    for text in quoted:
        for part in re.split(names, text):
            assert part.strip(" ,") in given, text


@pytest.mark.usefixtures("fork_server")
@pytest.mark.slow
def test_a_script_with_explicit_wrappers_trains(tmp_path):
    ran = run_alone(programs.EXPLICIT_WRAPPERS, tmp_path)
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.startswith("16 batches\ncommitted 1\n")
    assert ran.stdout.endswith("committed 16\n")


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_script_with_checkpoints_resumes_after_it_is_killed(tmp_path):
    script = programs.CHECKPOINTS
    step = "            optimizer.step()\n"
    assert step in script
    kill = step + "            if manager.current_step() == 300: manager.save_checkpoint(), os._exit(3)\n"
    script = "import os\n" + script.replace(step, kill)
    assert run_alone(script, tmp_path).returncode == 3
    ran = run_alone(script, tmp_path)
    assert ran.stdout == "finished at step 768\n", ran.stderr
    assert "resumed at step 300" in ran.stderr


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize(("of_page", "steps"), [(True, 16), (False, 5)], ids=["the page's", "no loader"])
def test_a_sharded_model_trains_on_two_replicas(tmp_path, of_page, steps):
    page = (ROOT / "docs/gpus.md").read_text(encoding="utf-8")
    (command,) = re.findall(r"(?m)^    (ftkit launch .*--nproc-per-group.*)", page)
    (script,) = (snippet for snippet in snippets("gpus.md") if "fully_shard" in snippet)
    if not of_page:
        script = programs.SHARDED_WITHOUT_A_LOADER.replace("steps(1000)", f"steps({steps})")
    (tmp_path / "train.py").write_text(f"{script}print('done', manager.current_step())\n", encoding="utf-8")
    words = [sys.executable, "-m", *command.replace(" -- ", " --max-restarts 0 -- ").split()]
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    ran = subprocess.run(
        words, cwd=tmp_path, env=kept, capture_output=True, text=True, check=False, timeout=100
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.count(f"done {steps}") == 4, ran.stdout


if __name__ == "__main__":
    write_generated()
