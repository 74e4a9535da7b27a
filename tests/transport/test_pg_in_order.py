"""Test the transfer for NCCL without a GPU, on a fake that has NCCL's order and NCCL's failure modes.

`test_pg_nccl.py` tests the same code with torch's NCCL classes, but needs a GPU or the emulator.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from queue import Empty, SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from tests.conftest import wait_until
from tests.support.gloo_members import make_groups, size_of, state
from transport import DistributedTransport, Progress, pg

Same = Callable[[Any, Any], None]
TIMEOUT_S = 30.0


class Rank:
    """A rank that ignores tags, runs its operations in order, and never learns that a peer has failed."""

    def __init__(self, rank: int, wires: defaultdict[tuple[int, int], SimpleQueue[torch.Tensor]]) -> None:
        self.rank, self.wires = rank, wires
        self.bytes_received = 0
        self.threads: set[int] = set()
        self.before_launch: Callable[[], object] = lambda: None
        self.aborted = threading.Event()
        self.stream = ThreadPoolExecutor(1)
        self.group = pg.Group(
            self, "g", rank=rank, size=3, abort=self.abort, timeout_s=TIMEOUT_S, device="cpu"
        )
        self.transport = DistributedTransport(token="secret", chunk_bytes=1 << 20)
        self.transport.configure(self.group)

    def abort(self) -> None:
        self.aborted.set()
        self.stream.submit(lambda: None).result()

    def send(self, tensors: list[torch.Tensor], to: int, tag: int) -> Any:
        return self._launch(lambda: self.wires[self.rank, to].put(tensors[0].clone()))

    def recv(self, tensors: list[torch.Tensor], source: int, tag: int) -> Any:
        def kernel() -> None:
            while not self.aborted.is_set():
                try:
                    self.bytes_received += (
                        tensors[0].copy_(self.wires[source, self.rank].get(timeout=0.01)).numel()
                    )
                except Empty:
                    continue
                return
            tensors[0].fill_(77)  # An aborted receive leaves garbage, and reports success.

        return self._launch(kernel)

    def _launch(self, kernel: Callable[[], None]) -> Any:
        self.threads.add(threading.get_ident())
        self.before_launch()
        future: Future[None] = self.stream.submit(kernel)
        return SimpleNamespace(is_completed=future.done, wait=lambda timeout: future.result())

    def fetch(self, source: Rank, into: object, **options: Any) -> Any:
        return self.transport.fetch([source.transport.address], "v", into, deadline_s=60, **options)


@pytest.fixture
def ranks() -> Iterator[list[Rank]]:
    wires: defaultdict[tuple[int, int], SimpleQueue[torch.Tensor]] = defaultdict(SimpleQueue)
    made = [Rank(rank, wires) for rank in range(3)]
    made[0].transport.publish("v", state())
    yield made
    for rank in made:
        rank.aborted.set()
        rank.transport.close()
        rank.stream.shutdown()


def test_two_joiners_get_their_messages_from_one_thread_of_the_source(
    ranks: list[Rank], assert_same: Same
) -> None:
    """NCCL allows only one thread at a time on a communicator."""
    source, *joiners = ranks
    source.before_launch = lambda: wait_until(lambda: all(joiner.threads for joiner in joiners))
    addresses = [joiner.transport.address for joiner in joiners]
    with ThreadPoolExecutor() as pool:
        for got in pool.map(lambda joiner: joiner.fetch(source, state(0.0), joiners=addresses), joiners):
            assert_same(got, state())
    assert all(joiner.bytes_received >= size_of(state()) for joiner in joiners)
    assert len(source.threads) == 1


def test_only_the_tensors_that_differ_are_sent_and_the_progress_counts_the_others(
    ranks: list[Rank], assert_same: Same
) -> None:
    into, seen = state(), list[Progress]()
    for name in ("w1", "w4"):
        into["large"][name] += 1
    assert_same(ranks[1].fetch(ranks[0], into, reuse=True, progress=seen.append), state())
    differing = into["large"]["w1"].nbytes + into["large"]["w4"].nbytes
    assert differing <= ranks[1].bytes_received < differing + 1000
    assert seen[-1].bytes_done == seen[-1].bytes_total == seen[-1].bytes_kept + differing
    assert seen[-1].bytes_over_group == differing


@pytest.mark.parametrize("failing", [0, 1], ids=["source", "joiner"])
def test_a_peer_that_is_stuck_in_a_launch_learns_of_a_failure_over_http(
    ranks: list[Rank], assert_same: Same, failing: int
) -> None:
    """The first launch waits for the peer, and torch may keep it blocked even after an abort."""
    released, stuck = threading.Event(), ranks[1 - failing]
    ranks[failing].before_launch = lambda: 1 / 0
    stuck.before_launch = lambda: released.wait(TIMEOUT_S)
    try:
        begun = time.monotonic()
        assert_same(ranks[1].fetch(ranks[0], state(0.0)), state())
        assert stuck.aborted.wait(TIMEOUT_S)
        assert time.monotonic() - begun < TIMEOUT_S / 3
    finally:
        released.set()


def test_garbage_from_an_abort_by_the_owner_of_the_group_is_not_accepted(
    ranks: list[Rank], assert_same: Same
) -> None:
    ranks[1].before_launch = ranks[1].aborted.set
    assert_same(ranks[1].fetch(ranks[0], state(0.0)), state())


def test_a_rank_that_sends_fetches_over_http(ranks: list[Rank], assert_same: Same) -> None:
    """A receive between its sends could close a cycle of ranks that wait for each other."""
    sends, goes_on = threading.Event(), threading.Event()
    ranks[0].before_launch = lambda: (sends.set(), goes_on.wait(TIMEOUT_S))
    ranks[2].transport.publish("v", state(2.0))
    with ThreadPoolExecutor() as pool:
        first = pool.submit(ranks[1].fetch, ranks[0], None)
        assert sends.wait(TIMEOUT_S)
        assert_same(ranks[0].fetch(ranks[2], None), state(2.0))
        goes_on.set()
        assert_same(first.result(), state())
    assert ranks[0].bytes_received == 0 < ranks[1].bytes_received


def test_a_device_is_refused_for_a_gloo_group_and_without_an_abort(ranks: list[Rank]) -> None:
    with pytest.raises(ValueError, match="does not use NCCL for cuda"):
        pg.Group.of(make_groups(1)[0], "g", device="cuda")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="needs an `abort` function"):
        pg.Group(ranks[0], "g", rank=0, size=3, device="cpu")
