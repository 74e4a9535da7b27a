"""Keep the old import paths of moved modules working.

One import hook handles all old paths, so no module needs a forwarding file. The old paths also work with
`python -m` and in `pytest_plugins`.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

from ftkit.compat import deprecated

MOVED = {
    "ftkit.algorithms.batches": "ftkit.data.batches",
    "ftkit.algorithms.data": "ftkit.data.samples.loader",
    "ftkit.algorithms.diloco": "ftkit.local.diloco",
    "ftkit.algorithms.local_sgd": "ftkit.local.local_sgd",
    "ftkit.algorithms.optimizer_state": "ftkit.runtime.state.optimizer_state",
    "ftkit.algorithms.prepared": "ftkit.preparation.prepared",
    "ftkit.algorithms.rounds": "ftkit.local.rounds",
    "ftkit.algorithms.stream": "ftkit.data.stream",
    "ftkit.chaos": "ftkit.lab",
    "ftkit.chaos.faults": "ftkit.lab.faults.plan",
    "ftkit.chaos.fixtures": "ftkit.lab.fixtures",
    "ftkit.chaos.inside": "ftkit.lab.faults.inside",
    "ftkit.chaos.netns": "ftkit.lab.faults.netns",
    "ftkit.chaos.orders": "ftkit.lab.faults.orders",
    "ftkit.chaos.proxy": "ftkit.lab.faults.proxy",
    "ftkit.dashboard.account_views": "ftkit.dashboard.report_views",
    "ftkit.dashboard.report": "ftkit.dashboard.status",
    "ftkit.data.columns": "ftkit.data.discovery.columns",
    "ftkit.data.division": "ftkit.data.discovery.division",
    "ftkit.data.fingerprints": "ftkit.data.discovery.fingerprints",
    "ftkit.data.order_check": "ftkit.data.discovery.order_check",
    "ftkit.data.probe": "ftkit.data.discovery.probe",
    "ftkit.data.read_ahead": "ftkit.data.discovery.read_ahead",
    "ftkit.data.replicas": "ftkit.data.discovery.replicas",
    "ftkit.data.stream_check": "ftkit.data.discovery.stream_check",
    "ftkit.data.undo": "ftkit.data.discovery.undo",
    "ftkit.data.verdict": "ftkit.data.discovery.verdict",
    "ftkit.preparation.batches": "ftkit.data.batches",
    "ftkit.preparation.plain": "ftkit.preparation.prepare",
    "ftkit.groups.recut": "ftkit.groups.mixed_sharding",
    "ftkit.keeper.embedded": "ftkit.etcd.embedded",
    "ftkit.keeper.news": "ftkit.keeper.status_pipe",
    "ftkit.launcher.hearing": "ftkit.launcher.status_pipe",
    "ftkit.launcher.standing": "ftkit.launcher.status",
    "ftkit.runtime.step.turns": "ftkit.core.turns",
}
"""The current path of each module that has moved."""

_ADAPTED = {
    "ftkit.chaos.netns": ("Machines",),
    "ftkit.chaos.orders": ("Order", "Orders"),
    "ftkit.chaos.proxy": ("Proxy",),
    "ftkit.keeper.embedded": ("EtcdServer",),
}
"""For each old module path, the classes whose arguments have changed since the module moved.

Under the old path, these names refer to classes in `ftkit.compat.lab`, which accept the old arguments.
"""


def forward(old: str, namespace: dict[str, Any]) -> None:
    """Copy the names of a moved module into `namespace`, which belongs to the module's old path.

    If the old path is run as a script, the moved module is run as a script instead.
    """
    deprecated(f"the module {old}", f"use {MOVED[old]}", stacklevel=4)
    if namespace["__name__"] == "__main__":
        importlib.import_module("runpy").run_module(MOVED[old], run_name="__main__", alter_sys=True)
        return
    current = vars(importlib.import_module(MOVED[old]))
    for name, value in current.items():
        if not (name.startswith("__") or isinstance(value, ModuleType)) or name == "__all__":
            namespace[name] = value
    for name in _ADAPTED.get(old, ()):
        namespace[name] = getattr(importlib.import_module("ftkit.compat.lab"), name)


class _Importer:
    """The finder and loader of the modules in `MOVED`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader, is_package=name == "ftkit.chaos") if name in MOVED else None

    def get_code(self, name: str) -> CodeType:
        source = f"__import__('sys').modules[{__name__!r}].forward({name!r}, globals())"
        return compile(source, name, "exec")

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        forward(module.__name__, vars(module))


def install() -> None:
    """Make the old paths importable."""
    sys.meta_path.append(_Importer())
