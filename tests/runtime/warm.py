"""Start trainers from processes that have loaded torch: a fork takes 0.1 s, torch takes a core for 3 s.

What is forked runs its script as Python would, and ends as Python does. Only what torch reads from the
environment while it is loaded is the same for all.
"""

from __future__ import annotations

import gc
import importlib
import itertools
import json
import os
import runpy
import select
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from functools import cache
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import BinaryIO


class Child:
    """A process that was forked; to be used like `subprocess.Popen`."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._ended = threading.Event()

    def end(self, code: int) -> None:
        """It has ended; called by who hears of that."""
        self.returncode = code
        self._ended.set()

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if not self._ended.wait(timeout):
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            with suppress(ProcessLookupError):  # it has ended in this moment
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class Parent:
    """A process that has loaded torch, and some more modules, seen from the tests."""

    def __init__(self, modules: tuple[str, ...]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, __file__, *modules],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
        )
        self._children: dict[int, Child] = {}
        self._made: SimpleQueue[Child] = SimpleQueue()
        threading.Thread(target=self._listen, daemon=True).start()

    def start(self, words: list[str], env: dict[str, str], out: Path, err: Path) -> Child:
        """Run a script, or a module after `-m`, with these words."""
        order = {"words": words, "env": env, "out": str(out), "err": str(err), "folder": os.getcwd()}
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(order).encode() + b"\n")
        self._process.stdin.flush()
        try:
            return self._made.get(timeout=150)
        except Empty:
            raise AssertionError("the process that has loaded torch does not answer") from None

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            pid, code = json.loads(line)
            if code is None:
                self._children[pid] = Child(pid)
                self._made.put(self._children[pid])
            else:
                self._children.pop(pid).end(code)


@cache
def _parents(modules: tuple[str, ...]) -> itertools.cycle[Parent]:
    # Two, as those who are forked from one have sets in one order, which in a real job they have not.
    return itertools.cycle([Parent(modules), Parent(modules)])


def start(words: list[str], env: dict[str, str], out: Path, err: Path, loaded: tuple[str, ...]) -> Child:
    """Run a script, or a module after `-m`, with some modules `loaded` already; its output goes to files."""
    return next(_parents(loaded)).start(words, env, out, err)


def _serve(orders: BinaryIO) -> list[str]:
    """Fork for each order, and say who has ended; return in a forked process, with what it is to run."""
    woken, wakes = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wakes)
    running: set[int] = set()
    dead: list[int] = []
    while True:
        ready, _, _ = select.select([orders, woken], [], [])
        while dead:  # not at once: a keeper reads there what they have died of
            os.waitpid(dead.pop(), 0)
        if woken in ready:
            os.read(woken, 4096)
            for pid in tuple(running):
                if end := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                    running.remove(pid)
                    dead.append(pid)
                    code = end.si_status if end.si_code == os.CLD_EXITED else -end.si_status
                    print(json.dumps([pid, code]), flush=True)
        if orders in ready:
            line = orders.readline()
            if not line:
                sys.exit()
            if pid := os.fork():
                running.add(pid)
                print(json.dumps([pid, None]), flush=True)
                continue
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            os.close(woken)
            os.close(wakes)
            return _become(json.loads(line))


def _become(order: dict) -> list[str]:
    for number, path, how in ((0, os.devnull, "rb"), (1, order["out"], "ab"), (2, order["err"], "ab")):
        with Path(path).open(how) as file:
            os.dup2(file.fileno(), number)
    os.environ.clear()
    os.environ.update(order["env"])
    os.chdir(order["folder"])
    return order["words"]


def _run(words: list[str]) -> None:
    is_module = words[0] == "-m"
    name, *sys.argv[1:] = words[is_module:]
    sys.path[0] = os.getcwd() if is_module else str(Path(name).parent)
    if is_module:
        runpy.run_module(name, run_name="__main__", alter_sys=True)
    else:
        sys.argv[0] = name
        runpy.run_path(name, run_name="__main__")


if __name__ == "__main__":
    import numpy
    import torch._dynamo  # the optimizers load it

    for module in sys.argv[1:]:
        importlib.import_module(module)
    gc.collect()
    gc.freeze()  # else each child's collector would write to, and so copy, all of this
    with open(0, "rb", buffering=0, closefd=False) as orders:
        ordered = _serve(orders)
    torch.seed()  # else all would build the same model by chance
    numpy.random.seed()
    _run(ordered)
