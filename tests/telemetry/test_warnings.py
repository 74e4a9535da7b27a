"""Each warning that ftkit can log has a class, so that nobody adds one in place of a fix.

A script that would get a wrong result must be made right or refused (`runtime/step/refusals.py`).
`warnings.tsv` has one line for each function that warns, with the class of each of its warnings in order.
"""

import ast
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
CLASSES = {
    "outside": "something outside the script has failed, such as a peer, the network, etcd or the storage",
    "speed": "only time is lost",
    "notice": "the result is right, or an error follows, or the function passes on another's warning",
    "ddp": "the same script has the same problem under DDP",
    "asked": "the user has asked for this behavior",
    "doubt": "a common right script gives the same evidence, and the certain case is refused",
}
MOST = {"doubt": 14}
"""Lower this number with each fix, and never raise it."""
LEVELS = ("warning", "error", "exception", "critical", "log")
FORWARDERS = ("warn", "_warn", "warn_once", "_warn_once")


def warnings_in(node: ast.AST, function: str = "<module>") -> Iterator[str]:
    """Yield the name of the enclosing function for each place that may log a warning or an error."""
    if (
        isinstance(node, ast.Attribute)
        and node.attr in LEVELS
        and "logger" in ast.unparse(node.value).lower()
    ):
        yield function
    if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in FORWARDERS:
        yield function
    for child in ast.iter_child_nodes(node):
        yield from warnings_in(child, child.name if isinstance(child, ast.FunctionDef) else function)


def listed() -> dict[tuple[str, str], list[str]]:
    lines = Path(__file__).with_name("warnings.tsv").read_text(encoding="utf-8").splitlines()
    return {(file, name): classes.split() for file, name, classes in (line.split("\t") for line in lines)}


def test_each_warning_is_listed():
    """The findings of `ftkit doctor` are its output, and concern no running job."""
    found = Counter(
        (str(path.relative_to(ROOT)), function)
        for package in ("ftkit", "transport")
        for path in (ROOT / package).rglob("*.py")
        if not path.match("cli/*checks.py")
        for function in warnings_in(ast.parse(path.read_text(encoding="utf-8")))
    )
    assert dict(found) == {place: len(classes) for place, classes in listed().items()}


def test_no_new_warning_leaves_a_wrong_result():
    counts = Counter(name for classes in listed().values() for name in classes)
    assert counts.keys() <= CLASSES.keys()
    assert {name: counts[name] for name in MOST} == MOST


@pytest.mark.parametrize(
    "line",
    [
        "logger.warning('a')",
        "logging.getLogger(__name__).error('a')",
        "logger.log(level, 'a')",
        "once = cache(logger.warning)",
        "warnings.warn('a')",
        "self._warn('a')",
    ],
)
def test_the_search_sees_each_way_to_warn(line):
    assert [*warnings_in(ast.parse(f"def check():\n    {line}"))] == ["check"]
