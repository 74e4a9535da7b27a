"""The adapters use private interfaces only in dedicated files, and a release that changes one fails (H7).

The frameworks' sources are parsed instead of imported, so these tests are quick.
"""

from __future__ import annotations

import ast
import importlib.util
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.private_uses import FTKIT, INHERITED, USED, private_uses

ADAPTERS = ("accelerate", "data", "preparation", "lightning", "transformers")


def definitions(source: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each name that a module defines, assigns or imports, with its parameters if it has any."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef):
            yield node.name, [argument.arg for argument in node.args.args if argument.arg != "self"]
        elif isinstance(node, ast.ClassDef | ast.alias):
            yield node.name, []
        elif isinstance(node, ast.Attribute | ast.Name) and isinstance(node.ctx, ast.Store):
            yield ast.unparse(node).rpartition(".")[2], []


def missing(source: str, names: str) -> list[str]:
    defined = [*definitions(source)]

    def exists(name: str, *parameters: str) -> bool:
        return any(name == found and (*its[: len(parameters)],) == parameters for found, its in defined)

    return [entry for entry in names.split() if not exists(*re.findall(r"\w+", entry))]


NOT_OF_A_FRAMEWORK = {
    "data/samples/allocator.py": {"_replace"},
    "data/batches.py": {"_replace"},
    "data/costs.py": {"_replace"},
    "data/copying.py": {"_make"},
    "data/discovery/division.py": {"_replace"},
    "data/sources/prefetch.py": {"_exit"},
    "lightning/__init__.py": {"_reset_seed", "_stop"},
    "transformers/state.py": {"_dataset"},
    "transformers/trainer_inside.py": {"_getframe"},
}
"""What looks like a private name, but is ftkit's own, a suffix, or a documented function of Python."""


def test_each_private_name_is_used_only_in_its_dedicated_file_and_is_listed():
    """Otherwise the next test would not notice that a release has changed it."""
    paths = [path for package in ADAPTERS for path in (FTKIT / package).rglob("*.py")]
    uses = {str(path.relative_to(FTKIT)): private_uses(path.read_text(encoding="utf-8")) for path in paths}
    assert all(uses[name] for name in USED)
    for name, found in uses.items():
        listed = re.findall(r"\w+", " ".join(USED.get(name, {}).values()))
        assert not found - {*listed} - NOT_OF_A_FRAMEWORK.get(name, set()), name


@pytest.mark.parametrize("user", [*USED, "the strategies"])
def test_the_installed_releases_have_the_private_names(user):
    """Many of them are only assigned or read with a default, so a change would raise no error."""
    for file, names in USED.get(user, INHERITED).items():
        package, _, rest = file.partition("/")
        spec = importlib.util.find_spec(package)
        if spec is None:
            pytest.skip(f"needs {package}")
        path = Path(spec.origin).parent / rest
        assert not missing(f"import {path.stem}\n" + path.read_text(encoding="utf-8"), names), file


def test_the_checks_see_each_kind_of_use_and_of_change():
    source = "from a._b import _c\nself._own, x._d, self.x._e, getattr(x, '_f'), f(_g=1), x.__dict__"
    assert private_uses(source) == {"_b", "_c", "_d", "_e", "_f", "_g"}
    release = "class A:\n def _f(self, a, b): self._x = self._read"
    assert missing(release, "_f(a) _f(b) _g() _x _read") == ["_f(b)", "_g()", "_read"]
