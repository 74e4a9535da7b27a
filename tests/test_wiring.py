"""Keep the runtime's wiring where a reader sees it: in constructors, and in a short list of hooks."""

import ast
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftkit.runtime.feature import Feature

ROOT = Path(__file__).resolve().parent.parent


def sources(*folders: str) -> list[Path]:
    found = sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    assert found
    return found


def open_callbacks(source: str) -> Iterator[str]:
    """Yield the public attributes that hold a default callback, which another object would replace."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.AnnAssign) and re.match(r"Callable\b", ast.unparse(node.annotation)):
            targets = [node.target]
        elif isinstance(node, ast.Assign) and isinstance(node.value, ast.Lambda):
            targets = node.targets
        else:
            continue
        yield from (
            ast.unparse(one) for one in targets if isinstance(one, ast.Attribute) and one.attr[0] != "_"
        )


def test_no_part_of_the_runtime_has_a_callback_that_another_object_assigns():
    """Pass the callback to the constructor, or make its owner a `Feature`."""
    found = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in [*sources("ftkit/runtime", "ftkit/loop", "ftkit/local"), ROOT / "ftkit/manager.py"]
        for name in open_callbacks(path.read_text(encoding="utf-8"))
    ]
    assert not found


@pytest.mark.parametrize(
    "line", ["self.on_left: Callable[[], None] = int", "self.a: Callable | None = None", "b.c = lambda: 1"]
)
def test_the_check_sees_an_open_callback(line):
    assert [*open_callbacks(line)]


INSPECTS = re.compile(
    r"\b(_getframe|_current_frames|currentframe|walk_stack|extract_stack|getclosurevars|getrefcount|setprofile"
    r"|settrace|get_objects|get_referrers|get_referents|__closure__|__code__|f_back|f_code|f_locals|tb_frame)\b"
    r"|\binspect\.stack\b|\b(import|from) dis\b"
)


def inspects(source: str) -> bool:
    """Return whether code, and not just a comment, reads frames, bytecode, closures or the heap."""
    return INSPECTS.search(ast.unparse(ast.parse(source))) is not None


def test_only_the_files_in_the_manual_inspect_the_interpreter():
    """Do not extend the list. Let the script declare what a feature needs."""
    page = (ROOT / "docs/internals/process.md").read_text(encoding="utf-8").partition("## Inspection")[2]
    listed = {
        name
        for line in page.splitlines()
        for name in re.findall(r"`(\S+\.py)`", line.partition(" | ")[0])
        if line[0] == "|"
    }
    found = {
        str(path.relative_to(ROOT)).removeprefix("ftkit/")
        for path in sources("ftkit", "transport")
        if inspects(path.read_text(encoding="utf-8"))
    }
    assert found == listed
    assert len(found) <= 15


def test_the_check_sees_an_inspection_under_any_import():
    assert all(map(inspects, ["from gc import get_objects as f", "import dis as d", "stack()[0].f_locals"]))
    assert not inspects("import distutils  # sys._getframe()")


def test_each_class_has_its_own_name():
    """Adapters mirror other classes, and the protocol's `Quorum` has a public twin."""
    mirrors = re.compile(r"/torchft[/.]|/lightning/(fabric|__init__)")
    names = Counter(
        node.name
        for path in sources("ftkit", "transport")
        for node in ast.parse(path.read_text(encoding="utf-8")).body
        if isinstance(node, ast.ClassDef)
        and node.name[0] != "_"
        and not mirrors.search(f"/{path.relative_to(ROOT)}")
    )
    assert [name for name, count in names.items() if count > 1] == ["Quorum"]


def test_a_new_hook_replaces_an_old_one():
    hooks = [
        name
        for name, value in vars(Feature).items()
        if not name.startswith("_") and (callable(value) or isinstance(value, property))
    ]
    assert len(hooks) <= 28, hooks
