"""Check the documentation against the code: settings, commands, names, links and scripts."""

import argparse
import ast
import importlib
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from ftkit.cli import main as cli
from ftkit.config import FIELDS

ROOT = Path(__file__).resolve().parent.parent
README = ROOT / "README.md"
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


def blocks(text: str) -> str:
    """Return the code blocks of a document, indented or fenced, as lines."""
    fenced = re.findall(r"^```\w*\n(.*?)^```", text, flags=re.S | re.M)
    indented = re.findall(r"^ {4}(\S.*)$", re.sub(r"^```.*?^```", "", text, flags=re.S | re.M), flags=re.M)
    return "\n".join([*fenced, *indented]).replace("\\\n", " ")


def python_snippets(path: Path) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", path.read_text(encoding="utf-8"), flags=re.S | re.M)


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


def test_pages_and_anchors_that_the_code_names_exist():
    """An error that cites a deleted page leaves its reader without help."""
    folders = ("ftkit", "transport", "examples", "scripts", "tests")
    kinds = (".py", ".yaml", ".yml", ".sbatch", ".service", ".js", ".html")
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in kinds]
    citations = {
        (path.relative_to(ROOT).as_posix(), page, anchor)
        for path in [*paths, ROOT / "Makefile", ROOT / "docker-compose.yml"]
        if ROOT / "tests/compat/released" not in path.parents  # Those files belong to earlier releases.
        for page, anchor in re.findall(
            r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?", path.read_text(encoding="utf-8")
        )
    }
    assert len(citations) > 50
    broken = [
        f"{source}: {page}#{anchor}"
        for source, page, anchor in sorted(citations)
        if not (ROOT / page).exists() or (anchor and anchor not in headings(ROOT / page))
    ]
    assert not broken, "\n".join(broken)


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
    assert "SLURM_ARRAY_TASK_ID" in (tmp_path / "docs/launching.html").read_text(encoding="utf-8")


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


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_yaml_snippets_are_yaml(path):
    for snippet in re.findall(r"^```yaml\n(.*?)^```", path.read_text(encoding="utf-8"), flags=re.S | re.M):
        assert isinstance(yaml.safe_load(snippet), dict)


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
