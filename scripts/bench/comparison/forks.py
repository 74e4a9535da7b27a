"""Import a system's modules once, and fork each node of a trace from this process.

On a real fleet, a new node's imports cost the other nodes nothing. On one machine they would take the cores
that train. The arguments are the job's folder and the modules.
"""

from __future__ import annotations

import gc
import importlib
import os
import sys
import time
import traceback
from pathlib import Path

from scripts.bench.calls import answer
from scripts.bench.comparison.resolver import use_hosts_file

NUMBER = -1
"""The number under which this process answers calls. The trainers' numbers begin at 0."""


class Forks:
    """Starts the nodes. It never reaps them, so no other process can get one of their ids."""

    def fork(self, *commands: list[str]) -> list[int]:
        """Run the function `main` of each command's module in a new process, and return the ids."""
        pids = []
        for command in commands:
            if not (pid := os.fork()):
                _run(command)
            pids.append(pid)
        return pids


def _run(command: list[str]) -> None:
    os.setsid()
    sys.argv[:] = command
    try:
        importlib.import_module(command[0]).main()
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def main() -> None:
    """Answer calls until this process is killed."""
    folder, *modules = sys.argv[1:]
    use_hosts_file()
    # gloo's I/O thread spins if it preempts the holder of a lock, which is rare with a machine per node.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    for name in modules:
        importlib.import_module(name)
    gc.freeze()  # Otherwise each node's garbage collector would copy the memory of all imported objects.
    while True:
        answer(Path(folder), NUMBER, Forks())
        time.sleep(0.01)


if __name__ == "__main__":
    main()
