"""Make `import torchft` find the stand-in, even if a folder `torchft` lies beside the script.

Python puts the script's folder before `PYTHONPATH`, so the path alone does not suffice. Python imports this
module when it starts. The module imports nothing of ftkit, because every child process runs it too.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec

_HERE = os.path.dirname(__file__)


class _Finder:
    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, [_HERE]) if name == "torchft" else None


def _run_hidden_module() -> None:
    """Run the next `sitecustomize` on the path, which Python would have imported without the switch."""
    places = [os.path.abspath(place) for place in sys.path]
    spec = PathFinder.find_spec(__name__, [one for one in places[places.index(_HERE) :] if one != _HERE])
    if spec is not None and spec.loader is not None:
        module = sys.modules[__name__] = module_from_spec(spec)
        spec.loader.exec_module(module)


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder)
    _run_hidden_module()
