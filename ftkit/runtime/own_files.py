"""Hash the files that no argument names: own modules, Hydra's choices, and those in the script's text.

A module is the user's own if it lies below the script's folder or the start folder, and is not installed.
"""

from __future__ import annotations

import os
import re
import sys
import sysconfig
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import ModuleType

from ftkit.checkpoint.limits import GLANCE_S, limited, request
from ftkit.config.paths import escape_path
from ftkit.config.secrecy import file_hash
from ftkit.errors import StorageError
from ftkit.process.start_folder import start_folders

READ_BYTES = 1 << 20
"""How much of a file is compared, together with its size. A larger file is data, not a configuration."""
_MOST_FILES = 2000
"""The limit that keeps a replica's entry below the size that etcd accepts."""
_NAMED = re.compile(rb"""['"]([\w./-]{1,200}\.(?:py|ya?ml|toml|gin))['"]""")
"""A path in the script's text. JSON is left out, because scripts often write their results in it."""
_WRITES = re.compile(rb"""['"][wax][bt]?['"]|\b(write_\w+|(safe_)?dump|save|to_yaml)\(""")
"""A line of the script that writes a file. That output may hold a time, and so differ in each start."""
_NOT_OWN = ("ftkit", "transport", "__main__", "__mp_main__")


def hash_own_files(script: bytes) -> dict[str, str]:
    """Return a hash of each file by a name that is the same on all hosts, given the script's text."""
    home = Path(getattr(sys.modules["__main__"], "__file__", None) or "script").absolute().parent
    folders = [start_folders()[0].absolute(), home]
    modules = _own_modules(folders)
    composed = _of_hydra()
    outputs = _NAMED.findall(b"\n".join(filter(_WRITES.search, script.splitlines())))
    found: dict[str, str] = {}

    def read() -> None:
        for name in sorted(map(os.fsdecode, set(_NAMED.findall(script)) - set(outputs))):
            if paths := [folder / name for folder in folders if (folder / name).is_file()]:
                found[str(Path(name))] = _hash(paths[0])
        found.update({name: _hash(path) for name, path in composed.items() if path.is_file()})
        for name in sorted(modules)[:_MOST_FILES]:
            found[name] = _hash_once(modules[name])

    # A joiner must not wait for a mount that hangs, so the other files are then left out.
    with suppress(OSError, StorageError), limited(GLANCE_S):
        request("read the script's modules", read)
    return {escape_path(name): value for name, value in found.copy().items() if value}


def _own_modules(folders: list[Path]) -> dict[str, Path]:
    roots = tuple(os.path.join(folder, "") for folder in folders)
    library = os.path.join(sysconfig.get_path("stdlib"), "")
    found = {}
    for name, module in sys.modules.copy().items():
        if not issubclass(type(module), ModuleType) or name.partition(".")[0] in _NOT_OWN:
            continue
        file = object.__getattribute__(module, "__dict__").get("__file__")  # A lazy module would load itself.
        if not (isinstance(file, str) and file.endswith(".py") and file.startswith(roots)):
            continue
        if not (file.startswith(library) or re.search("/(site|dist)-packages/", file)):
            ending = "/__init__.py" if file.endswith("/__init__.py") else ".py"
            found[name.replace(".", "/") + ending] = Path(file)
    return found


def _of_hydra() -> dict[str, Path]:
    """Return where the files may be from which Hydra has composed the script's configuration."""
    hydra = getattr(sys.modules.get("hydra.core.hydra_config"), "HydraConfig", None)
    if hydra is None or not hydra.initialized():
        return {}
    own = hydra.get()
    chosen = own["runtime"]
    choices = [f"{group.partition('@')[0]}/{option}" for group, option in chosen.choices.items()]
    names = [f"{str(name).removesuffix('.yaml')}.yaml" for name in (own.job.config_name, *choices)]
    sources = [one for one in chosen.config_sources if one.schema == "file"]
    return {f"{Path(one.path).name}/{name}": Path(one.path, name) for one in sources for name in names}


def _hash(path: Path) -> str:
    with suppress(OSError), path.open("rb") as file:
        return file_hash(path.name, path.stat().st_size, file.read(READ_BYTES))
    return ""


_hash_once = cache(_hash)
"""A process keeps running a module as it was, whatever becomes of the file."""
