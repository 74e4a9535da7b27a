"""Run one table of faults against both transports: who is hit, by what, and when.

Each of the three processes has its own network namespace. The transports have their default timeouts, and the
send/recv transport runs on torch's own gloo group.
"""

from __future__ import annotations

import itertools
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from socket import inet_aton
from typing import Any

import pytest

from ftkit.lab.faults.netns import Machines, missing
from tests.timing import limit

pytestmark = [pytest.mark.slow, pytest.mark.timing, pytest.mark.usefixtures("fork_server")]

ROOT = Path(__file__).resolve().parents[2]
HOSTS = ("victim", "source", "receiver")
DEADLINE_S = 25.0
"""The deadline of a fetch that must succeed. It is shorter than the group's timeout for one message."""
HOPELESS_S = 4.0
"""The deadline of a fetch that cannot succeed."""


def table(*always: tuple[str, str, str]) -> pytest.MarkDecorator:
    cells = itertools.product(("http", "gloo"), ("kill", "freeze", "cut"), ("before", "during", "after"))
    marked = [pytest.param(*cell, marks=() if cell in always else pytest.mark.extended) for cell in cells]
    return pytest.mark.parametrize(("kind", "fault", "when"), marked)


class Network(Machines):
    """Three hosts, whose network can call a function in the middle of the victim's first message."""

    trap: Callable[[], None] | None = None
    _counted = 0

    def _deliver(self, packet: bytes, fds: dict[bytes, int]) -> None:
        if self.trap is not None and inet_aton(self.address("victim")) in (packet[12:16], packet[16:20]):
            self._counted += len(packet)
            if self._counted > 1 << 19:
                self.trap()
                self.trap = None
        super()._deliver(packet, fds)


class Peer(subprocess.Popen[str]):
    address = ""

    def begin(self, *words: object) -> None:
        print(json.dumps(words), file=self.stdin, flush=True)

    def answer(self) -> Any:
        assert self.stdout is not None
        return json.loads(self.stdout.readline())

    def call(self, *words: object) -> Any:
        self.begin(*words)
        return self.answer()


class Cell:
    """The processes of one cell of the table, and its fault."""

    def __init__(self, stack: ExitStack, kind: str, fault: str, folder: Path) -> None:
        self.kind, self.fault = kind, fault
        self.network = stack.enter_context(Network(HOSTS))
        self.peers = []
        for rank, host in enumerate(HOSTS):
            place = (self.network.command(host)[-1], self.network.address(host), str(folder / "store"))
            words = [sys.executable, "-m", "tests.transport.table_process", kind, str(rank), *place]
            peer = Peer(words, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self.peers.append(stack.enter_context(peer))
            stack.callback(peer.kill)
        for peer in self.peers:
            peer.address = peer.answer()
        self.victim, self.source, self.receiver = self.peers

    def strike(self) -> None:
        if self.fault == "cut":
            self.network.part(HOSTS[:1], HOSTS[1:])
        else:
            self.victim.send_signal(signal.SIGKILL if self.fault == "kill" else signal.SIGSTOP)

    def arrange(self, when: str, receiver: Peer, sources: list[str]) -> None:
        """Inject the fault before, during or after the next transfer. The last also runs that transfer."""
        if when == "after":
            first = receiver.call("fetch", sources[:1], DEADLINE_S)
            assert (first["outcome"], first["over_group"]) == ("right", self.kind == "gloo"), first
        if when == "during":
            self.network.trap = self.strike
        else:
            self.strike()

    def repair(self) -> None:
        assert self.network.trap is None, "the fault was never injected"
        self.network.join()
        self.victim.send_signal(signal.SIGCONT)

    def check_the_end(self) -> None:
        """Check that no late message reaches the receiver's tensors, and that all survivors exit cleanly."""
        time.sleep(0.5)  # No event marks the absence of a write.
        assert self.receiver.call("equals", 0)
        survivors = self.peers[self.fault == "kill" :]
        for peer in survivors:
            assert peer.stdin is not None
            peer.stdin.close()
        assert [peer.wait(20) for peer in survivors] == [0] * len(survivors)


@pytest.fixture
def cell(kind: str, fault: str, tmp_path: Path) -> Iterator[Cell]:
    if why_not := missing():
        pytest.skip(why_not)
    with ExitStack() as stack:
        yield Cell(stack, kind, fault, tmp_path)


@table(("gloo", "freeze", "during"))
def test_a_fetch_succeeds_if_one_source_is_healthy(cell: Cell, when: str) -> None:
    """The lost source is the first in the list, and costs about `stall_s`."""
    sources = [cell.victim.address, cell.source.address]
    cell.victim.call("publish")
    if when != "during":
        cell.source.call("publish")
    cell.arrange(when, cell.receiver, sources)
    cell.receiver.begin("fetch", sources, DEADLINE_S)
    if when == "during":  # The victim must be the one that sends, however busy the machine is.
        while cell.network.trap is not None:
            time.sleep(0.01)
        cell.source.call("publish")
    got = cell.receiver.answer()
    assert got["outcome"] == "right", got
    assert got["took"] < limit(8.0)
    assert got["aborted"] == (cell.kind == "gloo" and when == "during")
    cell.repair()
    cell.check_the_end()


@table()
def test_a_fetch_ends_by_its_deadline_if_its_only_source_is_lost(cell: Cell, when: str) -> None:
    cell.victim.call("publish")
    cell.arrange(when, cell.receiver, [cell.victim.address])
    got = cell.receiver.call("fetch", [cell.victim.address], HOPELESS_S)
    assert got["outcome"] == "error", got
    assert cell.victim.address in got["error"]
    assert got["took"] < limit(HOPELESS_S + 0.5)
    cell.repair()
    cell.check_the_end()


@table(("gloo", "cut", "during"))
def test_a_lost_receiver_holds_up_neither_its_source_nor_another_receiver(cell: Cell, when: str) -> None:
    """A receiver that comes back after the source has changed its tensors must not accept them."""
    sources = [cell.source.address]
    cell.source.call("publish")
    cell.arrange(when, cell.victim, sources)
    victim_fetches = when == "during" or cell.fault != "kill"
    if victim_fetches:
        cell.victim.begin("fetch", sources, HOPELESS_S)
    while cell.network.trap is not None:
        time.sleep(0.01)
    got = cell.receiver.call("fetch", sources, DEADLINE_S)
    assert got["outcome"] == "right", got
    assert got["took"] < limit(3.0)
    assert cell.source.call("withdraw") < limit(1.5)
    if cell.fault == "cut":
        lost = cell.victim.answer()
        assert lost["outcome"] == "error", lost
        assert lost["took"] < limit(HOPELESS_S + 0.5)
    cell.repair()
    if cell.fault == "freeze":
        assert cell.victim.answer()["outcome"] in ("right", "error")
    cell.source.call("publish")
    assert cell.receiver.call("fetch", sources, DEADLINE_S)["outcome"] == "right"
    cell.check_the_end()
