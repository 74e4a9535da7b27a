"""Replica groups with several ranks, as processes with real managers that run functions for a test.

The processes are forked from a server that has imported torch, and are reused. Each test is a separate job.
"""

from __future__ import annotations

import faulthandler
import multiprocessing as mp
import os
import signal
import time
import traceback
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

import ftkit
from ftkit.etcd.ports import free_ports
from scripts.bench.trainers.base import place as take_device
from tests.runtime import warm

ANSWER_S = 100.0
"""A case that takes longer counts as hung.

Linux divides the cores equally among sessions. All these ranks share pytest's session, whereas each rank of a
launcher has its own. A case can therefore run several times slower beside a test that uses a launcher.
"""


@dataclass(frozen=True)
class Place:
    """The position of a process among the groups and ranks."""

    group: int
    rank: int
    groups: int
    ranks: int
    number: int
    """The index of this process among all ranks of all groups."""


def live(place: Place, store: str, pipe: Connection, device: str, total: int) -> None:
    """Run the functions that the test sends, until it sends no more."""
    warm.fork_keepers()
    torch.set_num_threads(1)
    faulthandler.enable()
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    take_device(device, place.number, total)
    backend = "gloo" if device == "cpu" else "cpu:gloo,cuda:nccl"
    dist.init_process_group(backend, init_method=f"file://{store}", rank=place.rank, world_size=place.ranks)
    while True:
        try:
            case, settings, arguments = pipe.recv()
        except EOFError:
            return
        torch.manual_seed(0)
        try:
            answer = case(place, settings, *arguments)
        except BaseException:
            pipe.send((False, traceback.format_exc(limit=-8, chain=False)))
        else:
            pipe.send((True, answer))


class World:
    """The processes of several replica groups, and the pipes that return their results."""

    start_method = "forkserver"
    are_daemons = True

    def __init__(
        self, folder: Path, etcd: str, *, groups: int = 0, ranks: int | Sequence[int], device: str = "cpu"
    ) -> None:
        """Create the world. `ranks` is the size of every group, or a size for each group."""
        self._folder = folder
        self._etcd = etcd
        self._device = device
        sizes = [ranks] * groups if isinstance(ranks, int) else ranks
        members = [(group, rank, size) for group, size in enumerate(sizes) for rank in range(size)]
        self.places = [Place(g, r, len(sizes), size, number) for number, (g, r, size) in enumerate(members)]
        self.processes: list[Any] = []
        self._pipes: list[Connection] = []

    def _start(self) -> None:
        context = mp.get_context(self.start_method)
        ends = [context.Pipe() for _ in self.places]
        self._pipes = [ours for ours, _ in ends]
        store = self._folder / uuid.uuid4().hex
        for place, (_, theirs) in zip(self.places, ends, strict=True):
            arguments = (place, f"{store}.{place.group}", theirs, self._device, len(self.places))
            self.processes.append(context.Process(target=live, args=arguments, daemon=self.are_daemons))
            self.processes[-1].start()
        for _, theirs in ends:
            theirs.close()

    def run(self, case: Callable[..., Any], *arguments: Any, **settings: Any) -> list[Any]:
        """Call `case(place, settings, *arguments)` on all ranks, and return the results in rank order.

        `settings` are the manager's settings, with a new job name.
        """
        if not self.processes:
            self._start()
        job, ports = f"job-{uuid.uuid4().hex[:12]}", free_ports(len(self.processes))
        for place, pipe in zip(self.places, self._pipes, strict=True):
            own = {
                "etcd": self._etcd,
                "job": job,
                "replica_id": f"trainer-{place.group}",
                "group_rank": place.rank,
                "group_world_size": place.ranks,
                "master_addr": "127.0.0.1",
                "master_port": ports[place.group],
                "min_replicas": place.groups,
                "timeout": 20,
                "rehearse": False,  # The cases time their faults by the number of members in a step.
            }
            pipe.send((case, own | settings, arguments))
        return self.hear()

    def hear(self) -> list[Any]:
        """Wait for the results of all live processes."""
        answers, failures, deadline = [], [], time.monotonic() + ANSWER_S
        for place, pipe, process in zip(self.places, self._pipes, self.processes, strict=True):
            good, answer = True, None
            try:
                if pipe.poll(max(0.0, deadline - time.monotonic())):
                    good, answer = pipe.recv()
                else:
                    good, answer = False, "does not answer"
                    os.kill(process.pid or 0, signal.SIGUSR1)  # makes the process print its stack
            except EOFError:  # it was killed
                process.join()
            if not good:
                failures.append(f"{place}: {answer}")
            answers.append(answer)
        if failures or None in answers:  # the other processes may be stuck in a collective
            self.close()
        assert not failures, "\n".join(failures)
        return answers

    def close(self) -> None:
        """Stop all processes."""
        for process in self.processes:
            process.kill()
            process.join()
        self.processes = []


def manager(settings: dict[str, Any], **more: Any) -> ftkit.Manager:
    """Create the manager for a test case."""
    return ftkit.Manager(handle_sigterm=False, **settings, **more)
