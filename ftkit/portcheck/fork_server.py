"""Import the script's libraries once, and fork a process of the check for each request of `stand_in.py`.

Only the imports at the top of the script are made ahead, because any other statement may set a variable or a
path on which a later import depends. The script's own modules run in each process, under the recorder.

A fork would lose a thread or a CUDA context. If an import creates one or fails, the server therefore forks no
process, and each rank starts on its own.
"""

from __future__ import annotations

import ast
import gc
import importlib.util
import json
import os
import select
import signal
import socket
import sys
import threading
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

import numpy as np
import torch

import ftkit
from ftkit.launcher.imported import script_folder
from ftkit.launcher.outcome import shell_code
from ftkit.portcheck import probe, torch_inside
from ftkit.portcheck.variables import LIBRARY


def _sources(module: str) -> list[Path]:
    """Return the files beside the script that an import of this module runs."""
    folders = [*accumulate(module.split("."), Path.joinpath, initial=Path(sys.path[0]))][1:]
    return [path for one in folders for path in (one / "__init__.py", Path(f"{one}.py")) if path.is_file()]


def _import_libraries(paths: list[Path], seen: set[Path]) -> bool:
    """Make the first imports of these files and of their own modules. Return whether nothing else runs."""
    trees = [ast.parse(path.read_bytes()) for path in dict.fromkeys(paths) if path not in seen]
    seen.update(paths)
    for node in (node for tree in trees for node in tree.body if not _is_definition(node)):
        if not isinstance(node, ast.Import | ast.ImportFrom) or getattr(node, "level", False):
            return False
        names = [f"{node.module}.{one.name}" if hasattr(node, "module") else one.name for one in node.names]
        own = [source for name in names for source in _sources(name)]
        if not own and all(map(_is_library, names)):
            exec(compile(ast.Module([node], []), "<import>", "exec", dont_inherit=True), {})
        elif not (own and _import_libraries(own, seen)):
            return False
    return True


def _is_definition(node: ast.stmt) -> bool:
    """Return whether a statement only defines something, or is a docstring."""
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) or (
        isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    )


def _is_library(module: str) -> bool:
    spec = importlib.util.find_spec(module.partition(".")[0])
    return bool(spec and spec.origin and (LIBRARY.search(spec.origin) or not spec.has_location))


def _supervise(connection: socket.socket, pid: int) -> None:
    """Tell the stand-in how the process has ended. Kill its process group when the stand-in is gone."""

    def report() -> None:
        connection.send(str(shell_code(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))).encode())

    threading.Thread(target=report, daemon=True).start()
    select.select([connection], [], [])
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
    os._exit(0)


def _become_rank(connection: socket.socket) -> None:
    """Fork again, and return in the child with the state that a new process would have."""
    if torch_inside.has_lost_cuda():
        os._exit(0)
    request, streams, _, _ = socket.recv_fds(connection, 2**20, 3)
    connection.send(b"forked")
    if pid := os.fork():
        _supervise(connection, pid)
    connection.close()
    os.setsid()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    # The old objects remember that they could seek.
    sys.stdout = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    folder, variables = json.loads(request)
    os.environ.update(variables)
    sys.argv[:0] = probe.__file__, folder
    importlib.reload(ftkit)  # Its import acts on the launcher's variables.
    torch.default_generator.seed()
    np.random.seed()


def serve() -> None:
    """Serve the socket on the standard input while the check runs. Return only in a rank's process."""
    _, _, check, *sys.argv = sys.argv
    sys.path[0] = script_folder()
    with socket.socket(fileno=0) as listener:
        torch_inside.import_compiler()
        known = {*sys.modules}
        _import_libraries(_sources(sys.argv[1]) if sys.argv[0] == "-m" else [Path(sys.argv[0])], set())
        torch_inside.follow_aliases(sys.modules.keys() - known)
        gc.freeze()  # Otherwise each process would copy all these objects in its first collection.
        listener.settimeout(1)
        while threading.active_count() == 1 and Path("/proc", check).exists():
            with suppress(TimeoutError), listener.accept()[0] as connection:
                if not os.fork():
                    listener.detach()
                    return _become_rank(connection)
    os._exit(0)


if __name__ == "__main__":
    serve()
    probe.main()
