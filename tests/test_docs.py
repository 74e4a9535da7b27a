"""Check the documentation against the code: settings, commands, names, links and scripts.

Run this file as a program to regenerate docs/settings.md and docs/cli.md.
"""

import argparse
import ast
import importlib
import inspect
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from ftkit.cli import main as cli
from ftkit.config import FIELDS, Field, Settings
from tests.support.alone import run_alone
from transport import cli as transport_cli

ROOT = Path(__file__).resolve().parent.parent
README = ROOT / "README.md"
SETTINGS = ROOT / "docs/settings.md"
CHECKPOINTS = ROOT / "docs/checkpoints.md"
DOCUMENTS = sorted(
    path
    for path in [*ROOT.glob("*.md"), *ROOT.glob("changelog/*.md"), *(ROOT / "docs").rglob("*.md")]
    if "ftkit-demo" not in path.as_posix()
)
RECIPES = sorted(
    path
    for pattern in ("*.sbatch", "*.service", "job*.yaml", "etcd.yaml")
    for path in (ROOT / "examples/deploy").glob(pattern)
)

INTERNAL_VARIABLES = {"FTKIT_REPLICA_INDEX"}
"""The variables with ftkit's prefix that are not settings."""


def split_generated(page: Path) -> tuple[str, str, str]:
    """Return a page's text before its generated part, that part, and the rest."""
    text = page.read_text(encoding="utf-8")
    parts = re.fullmatch(r"(.*<!-- \w+: generated[^\n]*\n)(.*)(<!-- end of .*)", text, flags=re.S)
    assert parts, f"{page.name} has lost the comments that mark its generated part"
    return parts[1], parts[2].strip() + "\n", parts[3]


COMMON_SETTINGS = (
    *("etcd", "job", "checkpoint_dir", "checkpoint_interval"),
    *("planned_world_size", "min_replicas", "expected_replicas", "timeout", "bind"),
)
"""The settings that most jobs need, which docs/settings.md lists first."""


def settings_table(title: str, fields: list[Field]) -> str:
    """Return one section of docs/settings.md, in markdown."""
    lines = [f"## {title}", "", "| setting | variable | default | meaning |", "| --- | --- | --- | --- |"]
    for field in fields:
        variables = ", ".join(f"`{name}`" for name in field.variables)
        lines.append(f"| `{field.name}` | {variables} | {field.default_text} | {field.help} |")
    return "\n".join(lines) + "\n"


def settings_reference() -> str:
    """Return the generated part of docs/settings.md."""
    others = {field.name: field for field in FIELDS}
    common = settings_table("Common settings", [others.pop(name) for name in COMMON_SETTINGS])
    return common + "\n" + settings_table("Other settings", list(others.values()))


def command_rows(parser: argparse.ArgumentParser, summary: str = "") -> Iterator[str]:
    """Yield a table row of docs/cli.md for the command, or for each of its subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                yield from command_rows(action.choices[choice.dest], choice.help)
            return
    yield f"| `{parser.prog}` | {summary[0].upper()}{summary[1:]}. |"


def command_reference() -> str:
    """Return the generated part of docs/cli.md."""
    sections = {
        purpose: [
            row for name, summary in commands.items() for row in command_rows(subcommand(name), summary)
        ]
        for purpose, commands in cli.PURPOSES.items()
    }
    sections["Transfer files"] = list(command_rows(transport_cli.build_parser()))
    head = ["| command | purpose |", "| --- | --- |"]
    return "\n".join("\n".join([f"## {title}", "", *head, *rows, ""]) for title, rows in sections.items())


GENERATED = {SETTINGS: settings_reference, ROOT / "docs/cli.md": command_reference}


def write_generated() -> None:
    for page, generate in GENERATED.items():
        before, _, after = split_generated(page)
        page.write_text(f"{before}\n{generate()}\n{after}", encoding="utf-8")


def blocks(text: str) -> str:
    """Return the code blocks of a document, indented or fenced, as lines."""
    fenced = re.findall(r"^```\w*\n(.*?)^```", text, flags=re.S | re.M)
    indented = re.findall(r"^ {4}(\S.*)$", re.sub(r"^```.*?^```", "", text, flags=re.S | re.M), flags=re.M)
    return "\n".join([*fenced, *indented]).replace("\\\n", " ")


def python_snippets(path: Path) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", path.read_text(encoding="utf-8"), flags=re.S | re.M)


@pytest.mark.parametrize("page", GENERATED, ids=lambda p: p.name)
def test_the_generated_pages_are_current(page):
    assert split_generated(page)[1] == GENERATED[page](), "regenerate the page: python -m tests.test_docs"


def first_column(section: str) -> set[str]:
    """Return the names in the first column of the tables in one section of docs/errors.md."""
    text = (ROOT / "docs/errors.md").read_text(encoding="utf-8").partition(f"\n## {section}\n")[2]
    return set(re.findall(r"^\| `(\w+)` \|", text.partition("\n## ")[0], flags=re.M))


def test_the_reference_lists_every_exception():
    modules = [importlib.import_module(name) for name in ("ftkit.errors", "transport.errors")]
    classes = [item for module in modules for _, item in inspect.getmembers(module, inspect.isclass)]
    assert first_column("Exceptions") == {c.__name__ for c in classes if issubclass(c, BaseException)}


def test_the_reference_lists_every_event_kind():
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "ftkit").rglob("*.py"))
    assert first_column("Events") == set(
        re.findall(r'(?:self|quorums)\.(?:record|_announce)\(\s*"(\w+)"', source)
    )


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_an_index_links_to_each_page(path):
    indexes = {"internals": ROOT / "ARCHITECTURE.md", "changelog": ROOT / "CHANGELOG.md"}
    index = indexes.get(path.parent.name, README)
    assert path == README or f"({path.relative_to(ROOT).as_posix()})" in index.read_text(encoding="utf-8")


@pytest.mark.parametrize(
    "path", [ROOT / "ARCHITECTURE.md", *sorted(ROOT.glob("docs/internals/*.md"))], ids=lambda p: p.name
)
def test_source_files_that_are_named_exist(path):
    """A map that names a moved file misleads the newcomer who needs it."""
    for name in re.findall(r"`(\w[\w/]*(?:\.py|/\w+/))`", path.read_text(encoding="utf-8")):
        assert (ROOT / "ftkit" / name).exists() or (ROOT / name).exists(), f"{path.name} names {name}"


def test_the_table_has_a_line_for_every_setting():
    """The page is compared with the attributes of `Settings`, not with the list that generates it."""
    lines = [line for line in split_generated(SETTINGS)[1].splitlines() if line.startswith("| `")]
    documented = [line.split("|")[1].strip(" `") for line in lines]
    attributes = {name for base in Settings.__mro__ for name in inspect.get_annotations(base)}
    attributes.remove("address_rule")  # It records how `bind` and `advertise` were chosen.
    attributes.remove("has_gather_window")
    assert sorted(documented) == sorted(name for name in attributes if not name.startswith("_"))
    assert all(line.count("|") == 5 for line in lines)
    assert all(field.help for field in FIELDS)


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_link_targets_exist(path):
    text = path.read_text(encoding="utf-8")
    for target in re.findall(r"\]\(([^)\s]+)\)|src(?:set)?=\"([^\"]+)\"", text):
        target = "".join(target)
        if "://" in target:
            continue
        name, _, anchor = target.partition("#")
        file = (path.parent / name).resolve() if name else path
        assert file.exists(), f"{path.name} links to {target}"
        if anchor and file.suffix == ".md":
            assert anchor in headings(file), f"{path.name} links to {target}"


def headings(path: Path) -> set[str]:
    lines = re.findall(r"^#+ (.+)$", path.read_text(encoding="utf-8"), flags=re.M)
    return {re.sub(r"[^\w\- ]", "", line.lower()).replace(" ", "-") for line in lines}


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_each_page_is_in_the_menu_of_the_site(path):
    """Readers cannot find a page that is missing from the menu."""
    page = path.relative_to(ROOT).with_suffix("").as_posix()
    menu = (ROOT / "docs/conf.py").read_text(encoding="utf-8").splitlines()
    assert page == "README" or page in menu, f"put {page} into MENU in docs/conf.py"


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("fork_server")
def test_the_site_builds_without_a_warning(tmp_path):
    """Sphinx warns about broken links, unreachable pages and malformed docstrings."""
    pytest.importorskip("sphinx", reason="needs the extra `docs`, which is for Python 3.11 and newer")
    words = [sys.executable, "-m", "sphinx", "--fail-on-warning", "--quiet", "-c", "docs", ".", tmp_path]
    built = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False, timeout=290)
    assert built.returncode == 0, built.stderr
    assert "ftkit.Manager.start_step" in (tmp_path / "docs/api.html").read_text(encoding="utf-8")
    assert (tmp_path / "index.html").exists()
    assert "SLURM_ARRAY_TASK_ID" in (tmp_path / "docs/schedulers.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("path", DOCUMENTS + RECIPES, ids=lambda p: p.name)
def test_variables_that_are_named_exist(path):
    known = {variable for field in FIELDS for variable in field.variables} | INTERNAL_VARIABLES
    named = set(re.findall(r"\b(?:FTKIT|ETCDCTL)_[A-Z_]*[A-Z]\b", path.read_text(encoding="utf-8")))
    assert named - known <= {"ETCDCTL_PASSWORD"}


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_commands_and_flags_that_are_named_exist(path):
    """A reader who copies a command must not get a usage error."""
    for line in blocks(path.read_text(encoding="utf-8")).splitlines():
        words = shlex.split(line, comments=True)
        if words[:1] != ["ftkit"]:
            continue
        assert words[1] in cli.COMMANDS, line
        own = words[: words.index("--")] if "--" in words else words
        help_text = subcommand(*words[1:3]).format_help()
        for flag in (word.partition("=")[0] for word in own if word.startswith("--")):
            assert re.search(rf"(?<![\w-]){re.escape(flag)}(?![\w-])", help_text), line


def subcommand(*words: str) -> argparse.ArgumentParser:
    """Return the parser of the command that the first words name, such as `checkpoint list`."""
    parser = cli.build_parser(words[0])[0]
    for word in words:
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction) and word in action.choices:
                parser = action.choices[word]
    return parser


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_make_targets_and_scripts_that_are_named_exist(path):
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"^([a-z-]+):", makefile, flags=re.M))
    text = path.read_text(encoding="utf-8")
    for line in blocks(text).splitlines():
        words = shlex.split(line, comments=True)
        if words[:1] == ["make"]:
            assert words[1] in targets, line
    for name in re.findall(r"\b(?:scripts|tests|docs|\.ci)/[\w./-]*\w", text):
        assert (ROOT / name).exists(), f"{path.name} names {name}"


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_python_snippets_are_python(path):
    for snippet in python_snippets(path):
        ast.parse(snippet)


@pytest.mark.usefixtures("fork_server")
@pytest.mark.slow
def test_the_script_for_custom_loops_trains(tmp_path):
    (snippet,) = (s for s in python_snippets(ROOT / "docs/own-algorithm.md") if "Manager(" in s)
    ran = run_alone(snippet, tmp_path)
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.startswith("16 batches\ncommitted 1\n")
    assert ran.stdout.endswith("committed 16\n")


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_the_script_with_checkpoints_resumes_after_it_is_killed(tmp_path):
    (script,) = python_snippets(CHECKPOINTS)
    step = "            optimizer.step()\n"
    assert step in script
    kill = step + "            if manager.current_step() == 300: manager.save_checkpoint(), os._exit(3)\n"
    script = "import os\n" + script.replace(step, kill)
    assert run_alone(script, tmp_path).returncode == 3
    ran = run_alone(script, tmp_path)
    assert ran.stdout == "finished at step 768\n", ran.stderr
    assert "resumed at step 300" in ran.stderr


def launch_sharded(snippet: str, steps: int, folder: Path) -> str:
    """Train a script for `steps` steps on two groups of two ranks, and return the output."""
    assert "steps(1000)" in snippet
    ending = "\nprint('done', manager.current_step())\n"
    script = snippet.replace("steps(1000)", f"steps({steps})") + ending
    (folder / "train.py").write_text(script, encoding="utf-8")
    launch = [sys.executable, "-m", "ftkit.cli.main", "launch", "--groups", "2", "--nproc-per-group", "2"]
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    words = [*launch, "--max-restarts", "0", "--", "train.py"]
    ran = subprocess.run(
        words, cwd=folder, env=kept, capture_output=True, text=True, check=False, timeout=100
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert ran.stdout.count(f"done {steps}") == 4, ran.stdout
    return ran.stdout


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_the_script_for_sharded_models_trains(tmp_path):
    snippet, _ = python_snippets(ROOT / "docs/sharding.md")
    launch_sharded(snippet, 5, tmp_path)


@pytest.mark.parametrize("path", RECIPES, ids=lambda p: p.name)
def test_each_recipe_is_shown_in_the_docs(path):
    name = "one-group" if "one-group" in path.name else "schedulers"
    page = (ROOT / f"docs/{name}.md").read_text(encoding="utf-8")
    assert f"\n[{path.name}](../examples/deploy/{path.name})\n" in page


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_yaml_snippets_are_yaml(path):
    for snippet in re.findall(r"^```yaml\n(.*?)^```", path.read_text(encoding="utf-8"), flags=re.S | re.M):
        assert isinstance(yaml.safe_load(snippet), dict)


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
    page = (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    quoted = re.findall(r"^\| `([^`]+)` \|", section, flags=re.M)
    assert len(quoted) >= 5
    names = r"\b(?:trainer-\d+|\d+)\b"
    for text in quoted:
        for part in re.split(names, text):
            assert part.strip(" ,") in given, text


def test_names_imported_by_snippets_are_public():
    import ftkit

    for path in DOCUMENTS:
        for snippet in python_snippets(path):
            for node in ast.walk(ast.parse(snippet)):
                if isinstance(node, ast.ImportFrom) and node.module == "ftkit":
                    for alias in node.names:
                        assert getattr(ftkit, alias.name, None) is not None, f"{path.name}: {alias.name}"


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_public_names_that_are_named_exist(path):
    """A name such as `ftkit.Manager` in a page must be importable."""
    text = path.read_text(encoding="utf-8")
    for package, name in re.findall(r"`(ftkit|transport)\.([A-Z]\w+)`", text):
        assert getattr(importlib.import_module(package), name, None) is not None, f"{package}.{name}"


def test_the_changelog_begins_with_the_current_version():
    """`make release` publishes the version in pyproject.toml."""
    version = re.search(r'^version = "(.+)"', (ROOT / "pyproject.toml").read_text(encoding="utf-8"), re.M)
    sections = re.findall(r"^## \[(.+)\]", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.M)
    assert version is not None
    assert sections[0] == version[1]


if __name__ == "__main__":
    write_generated()
