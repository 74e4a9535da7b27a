"""Keep the runtime's wiring where a reader sees it: in constructors, and in a short list of hooks."""

import ast
import re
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


def test_a_new_hook_replaces_an_old_one():
    hooks = [
        name
        for name, value in vars(Feature).items()
        if not name.startswith("_") and (callable(value) or isinstance(value, property))
    ]
    assert len(hooks) <= 28, hooks
