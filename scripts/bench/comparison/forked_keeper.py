"""Fork a node's keeper, and replace its imports with a delay of the same length.

On a real fleet, these imports delay only the new node. The delay favours ftkit's peers a little, because a
launcher would start the keeper during the script's imports.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from functools import cache
from multiprocessing.context import ForkProcess

from ftkit.keeper import __main__ as keeper
from ftkit.keeper import client, spawn


@cache
def start_s() -> float:
    """Measure how long a real keeper needs to start. The first one may have to fill caches."""
    took_s = []
    for _ in range(2):
        began_at = time.monotonic()
        spawn.spawn().communicate()
        took_s.append(time.monotonic() - began_at)
    return round(min(took_s), 2)


class ForkedKeeper:
    """A keeper with the part of `Popen` that the manager uses. Create it before any thread or socket."""

    def __init__(self, delay_s: float) -> None:
        request = os.pipe()
        reply = os.pipe()
        self.stdin = os.fdopen(request[1], "wb")
        self.stdout = os.fdopen(reply[0], "rb")
        self._process = ForkProcess(target=self._run, args=(request[0], reply[1], delay_s))
        self._process.start()
        os.close(request[0])
        os.close(reply[1])
        self.pid = self._process.pid
        self.kill = self._process.kill
        self.returncode: int | None = None

    def _run(self, request: int, reply: int, delay_s: float) -> None:
        self.stdin.close()
        self.stdout.close()
        sys.stdin = os.fdopen(request)
        sys.stdout = os.fdopen(reply, "w")
        time.sleep(delay_s)
        os._exit(keeper.main())

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the keeper has exited."""
        self._process.join(timeout_s)
        self.returncode = self._process.exitcode
        if self.returncode is None:
            raise subprocess.TimeoutExpired("keeper", timeout_s or 0.0)


def fork(delay_s: float) -> None:
    """Fork the first keeper of this process's manager. A replacement would start in the usual way."""
    waiting = [ForkedKeeper(delay_s)]
    vars(client)["spawn"] = lambda: waiting.pop() if waiting else spawn.spawn()
