"""Outside the adapters, torch's private interfaces are used only in dedicated files (H7).

`tests/frameworks/test_private_interfaces.py` covers the adapters, and `tests/transport/test_torch_inside.py`
covers the transport. The tests of each feature fail if a torch release changes what the feature uses.
"""

import ast
import re
from pathlib import Path

from tests.support.dedicated_files import DEDICATED

FTKIT = Path(__file__).resolve().parent.parent / "ftkit"
ADAPTERS = ("accelerate", "data", "preparation", "lightning", "transformers")

ALLOWED = {
    *("_asdict", "_fields", "_make", "_replace"),  # named tuples
    *(
        "_ArgumentGroup",
        "_actions",
        "_exit",
        "_getframe",
        "_group_actions",
        "_option_string_actions",
        "_register_atexit",
        "_run_module_as_main",
    ),  # Python
    *("_driver", "_engine", "_loops"),  # ftkit's own
    "_strip_protocol",  # fsspec
    "_distributed",  # Hugging Face datasets, which `library_check` reads for a warning
    "_metadata",  # part of the format of a state dict
}


def private_uses(source: str) -> set[str]:
    """Return the private names that a module imports, or reads from objects that it does not define."""
    found, own = set(), set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.FunctionDef):
            own.add(node.name)
        elif isinstance(node, ast.Attribute):
            (own if getattr(node.value, "id", "") in ("self", "cls") else found).add(node.attr)
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("getattr", "hasattr", "setattr"):
            found.add(str(getattr(node.args[1], "value", "")))
        elif isinstance(node, ast.alias | ast.ImportFrom):
            found.update((getattr(node, "module", None) or node.name).split("."))
    return {name for name in found - own - ALLOWED if re.fullmatch(r"_[a-zA-Z]\w*", name)}


def test_only_the_dedicated_files_use_private_interfaces():
    paths = (path.relative_to(FTKIT) for path in FTKIT.rglob("*.py"))
    uses = {
        str(path): found
        for path in paths
        if path.parts[0] not in ADAPTERS
        and (found := private_uses((FTKIT / path).read_text(encoding="utf-8")))
    }
    assert {name: found for name, found in uses.items() if name not in DEDICATED} == {}
    assert uses.keys() == DEDICATED


def test_the_check_sees_imports_attributes_and_getattr():
    source = "from torch._a import _b; import torch._c; x._d; getattr(x, '_e'); self._f; y._f; x.__class__"
    assert private_uses(source) == {"_a", "_b", "_c", "_d", "_e"}
