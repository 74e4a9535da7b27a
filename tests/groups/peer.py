"""A script that runs a process group member in its own process, controlled by lines of JSON.

Commands run in order on the main thread, except `abort`, which runs on another thread as it does in real use.
Each response has the number of its command and the seconds that the command took.
"""

from __future__ import annotations

import ctypes
import gc
import itertools
import json
import os
import queue
import random
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch.distributed import ReduceOp, Work

from ftkit.errors import GroupError
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.store import RendezvousStore


class Member:
    """The groups, works and tensors that the commands operate on, by name."""

    def __init__(self) -> None:
        self.groups: dict[str, ProcessGroupGloo] = {}
        self.stores: list[RendezvousStore] = []
        self.works: dict[str, Work] = {}
        self.tensors: dict[str, torch.Tensor] = {}

    def group(self, name: str) -> ProcessGroupGloo:
        if name not in self.groups:
            self.groups[name] = ProcessGroupGloo(timeout_s=30)
        return self.groups[name]

    def host(self) -> str:
        self.stores.append(RendezvousStore())
        return self.stores[-1].address

    def num_keys(self) -> int:
        return self.stores[-1].num_keys()

    def configure(self, name: str, timeout_s: float = 20, **where: Any) -> None:
        self.group(name).configure(**where, timeout_s=timeout_s)

    def await_configure(self, name: str) -> None:
        """Return when the main thread is inside `configure`."""
        while name not in self.groups or self.groups[name]._attempt is None:
            time.sleep(0.005)

    def abort(self, name: str, why: str = "told to") -> None:
        self.group(name).abort(why)

    def sum(self, name: str, value: float = 1, numel: int = 4) -> float:
        tensor = torch.full((numel,), float(value))
        self.group(name).allreduce(tensor).wait()
        return float(tensor[-1])

    def start(self, name: str, numel: int = 4) -> None:
        self.tensors[name] = torch.ones(numel)
        self.works[name] = self.group(name).allreduce(self.tensors[name])

    def wait(self, name: str) -> float:
        self.works[name].wait()
        return float(self.tensors[name][-1])

    def start_recv(self, name: str, src: int, numel: int = 4) -> None:
        self.tensors[name] = torch.zeros(numel)
        self.works[name] = self.group(name).recv(self.tensors[name], src)

    def send(self, name: str, dst: int, value: float, numel: int = 4) -> None:
        self.group(name).send(torch.full((numel,), float(value)), dst).wait()

    def part(self, name: str, rank: int) -> None:
        """Wait until both members have finished; otherwise the first to abort would fail the other."""
        group, tensor = self.group(name), torch.zeros(1)
        (group.recv(tensor, 1) if rank == 0 else group.send(tensor, 0)).wait()

    def changes(self, name: str, num: int, **where: Any) -> None:
        """Reconfigure repeatedly without an abort, as members do after agreeing on a change."""
        for quorum_id in range(num):
            self.configure(name, prefix=f"changes/{quorum_id}", **where)
            assert self.sum(name) == where["size"]

    def scribbled_on_after_abort(self, name: str) -> bool:
        """Abort, and return whether the tensor changed after the abort."""
        self.group(name).abort()
        before = self.tensors[name].clone()
        until = time.monotonic() + 0.3
        while time.monotonic() < until:
            if not torch.equal(before, self.tensors[name]):
                return True
        return False

    def error(self, name: str) -> str:
        error = self.group(name).errored()
        return "" if error is None else type(error).__name__

    def quorums(self, store: str, rank: int, size: int, first: int, num: int) -> None:
        for quorum_id in range(first, first + num):
            self.configure("many", store=store, prefix=f"many/{quorum_id}", rank=rank, size=size)
            assert self.sum("many", 2) == 2 * size
            self.part("many", rank)
            self.abort("many")

    def latencies_us(self, name: str, num: int) -> list[float]:
        took = []
        tensor = torch.zeros(6, dtype=torch.int64)
        for _ in range(num):
            start = time.perf_counter()
            self.group(name).allreduce(tensor, ReduceOp.MAX).wait()
            took.append((time.perf_counter() - start) * 1e6)
        return sorted(took)

    def churn(self, name: str, **where: Any) -> int:
        """Form and abort groups while another thread uses its own sockets; count that thread's failures."""
        over = threading.Event()
        lost = []

        def serve_ourselves() -> None:
            while not over.is_set():
                with socket.create_server(("127.0.0.1", 0)) as server, select.epoll() as poller:
                    poller.register(server)
                    with socket.create_connection(server.getsockname()) as caller:
                        called, _ = server.accept()
                        with called:
                            poller.register(called)
                            for _ in range(20):
                                caller.sendall(b"x")
                                if called.recv(1) != b"x":
                                    lost.append(1)

        thread = threading.Thread(target=serve_ourselves)
        thread.start()
        try:
            for quorum_id in range(20):
                self.configure(name, prefix=f"churn/{quorum_id}", **where)
                self.sum(name)
                self.part(name, where["rank"])
                self.abort(name)
        finally:
            over.set()
            thread.join()
        return len(lost)

    def break_off(self, name: str, folder: str, num: int, rank: int, **where: Any) -> float:
        """Form groups that one member leaves midway, and return the longest abort in seconds.

        The first member to fail creates a file, and all members abort when they see it, as they would on a
        keeper's order.
        """
        longest = 0.0

        def abort_when_told(sign: Path) -> None:
            nonlocal longest
            while not sign.exists():
                time.sleep(0.001)
            start = time.monotonic()
            self.group(name).abort("a member is gone")
            longest = max(longest, time.monotonic() - start)

        for quorum_id in range(num):
            dice = random.Random(quorum_id)
            leaver, after, numel = (
                dice.randrange(where["size"]),
                dice.randrange(1, 8),
                dice.choice([36, 5000, 200000]),
            )
            self.configure(name, prefix=f"{folder}/{quorum_id}", rank=rank, **where)
            group, sign = self.group(name), Path(folder, str(quorum_id))
            reader = threading.Thread(target=abort_when_told, args=(sign,))
            reader.start()
            for step in itertools.count():
                works = [group.allreduce(torch.ones(numel)) for _ in range(1 + quorum_id % 3)]
                if rank == leaver and step == after:
                    break
                try:
                    for work in works:
                        work.wait()
                except GroupError:
                    break
            sign.touch()
            start = time.monotonic()
            group.abort("broke off")
            longest = max(longest, time.monotonic() - start)
            reader.join()
        return longest

    def usage(self) -> dict[str, int]:
        return {"fds": len(os.listdir("/proc/self/fd")), "threads": len(os.listdir("/proc/self/task"))}

    def memory(self) -> int:
        """Return the resident bytes, without uncollected cycles and free pages, which vary by megabytes."""
        gc.collect()
        ctypes.CDLL(None).malloc_trim(0)
        with open("/proc/self/statm") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def fork(self) -> int:
        """Fork a child that outlives this process, like a DataLoader worker whose trainer is killed."""
        pid = os.fork()
        if pid == 0:
            signal.pause()
            os._exit(0)
        return pid

    def fork_and_say(self, name: str) -> list[str]:
        """Use the group and free it in a forked child; return what the child saw."""
        rfd, wfd = os.pipe()
        pid = os.fork()
        if pid == 0:
            try:
                self.groups[name].allreduce(torch.ones(1)).wait()
                seen = "it worked"
            except Exception as error:
                seen = type(error).__name__
            os.write(wfd, f"{seen} {self.groups[name].configured}".encode())
            self.groups.clear()
            sys.exit(0)
        os.close(wfd)
        with os.fdopen(rfd) as pipe:
            said = pipe.read().split()
        return [*said, str(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))]

    def run_program(self) -> int:
        """Start a program that outlives this process, without closing descriptors."""
        return subprocess.Popen(["sleep", "60"], close_fds=False, stdout=subprocess.DEVNULL).pid


def main() -> None:
    member = Member()
    inbox: queue.Queue[dict[str, Any]] = queue.Queue()
    # Children must not keep the pipe to the test open, because the test reads until end of file.
    out = os.fdopen(os.dup(1), "w", buffering=1)

    def carry_out(command: dict[str, Any]) -> None:
        call: Callable[..., Any] = getattr(member, command.pop("do"))
        number = command.pop("number")
        start = time.monotonic()
        answer: dict[str, Any] = {"number": number}
        try:
            answer["value"] = call(**command)
        except SystemExit:
            raise
        except BaseException as error:
            answer["error"] = type(error).__name__
            answer["message"] = str(error)
        answer["took_s"] = time.monotonic() - start
        out.write(json.dumps(answer) + "\n")

    def read() -> None:
        for line in sys.stdin:
            command = json.loads(line)
            if command["do"] in ("abort", "await_configure"):
                threading.Thread(target=carry_out, args=(command,)).start()
            else:
                inbox.put(command)
        os._exit(0)

    threading.Thread(target=read, daemon=True).start()
    while True:
        carry_out(inbox.get())


if __name__ == "__main__":
    main()
