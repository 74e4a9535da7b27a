"""In a vote over plain sockets, every member gets the same result, and all notice a failure immediately."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from ftkit.errors import Aborted, GroupError
from ftkit.groups import ballots
from ftkit.groups.ballots import BallotBox
from ftkit.groups.store import RendezvousStore, split_address
from tests.conftest import wait_until
from tests.timing import limit

Make = Callable[..., list[BallotBox]]


@pytest.fixture
def store() -> Iterator[RendezvousStore]:
    with RendezvousStore() as store:
        yield store


@pytest.fixture
def make() -> Iterator[Callable[..., list[BallotBox]]]:
    """Make boxes that are closed when the test ends."""
    made: list[BallotBox] = []

    def boxes(size: int, timeout_s: float = 10) -> list[BallotBox]:
        new = [BallotBox(timeout_s=timeout_s) for _ in range(size)]
        made.extend(new)
        return new

    yield boxes
    for box in made:
        box.close()


def on_all(size: int, fn: Callable[[int], object]) -> list[object]:
    with ThreadPoolExecutor(size) as pool:
        return [f.result(30) for f in [pool.submit(fn, rank) for rank in range(size)]]


def form(store: RendezvousStore, boxes: list[BallotBox], prefix: str) -> None:
    size = len(boxes)
    on_all(size, lambda r: boxes[r].configure(store.address, prefix, r, size, timeout_s=10))


def test_only_the_neighbors_of_a_closed_rank_see_it_hang_up(store: RendezvousStore, make: Make) -> None:
    """Rank 1 has the parent 0 and the child 33."""
    boxes = make(34)
    form(store, boxes, "hangup")
    assert not any(box.hung_up() for box in boxes)
    boxes[1].close()
    wait_until(lambda: boxes[0].hung_up() and boxes[33].hung_up())
    assert {box.rank: box.hung_up() for box in boxes if box.hung_up()} == {0: [1], 33: [1]}


@pytest.mark.parametrize("size", [1, 2, 3, 40])
def test_all_members_read_the_same_answer(store: RendezvousStore, make: Make, size: int) -> None:
    """This also holds when the tree has more than one level."""
    boxes = make(size, 10)
    form(store, boxes, "all")
    for _ in range(3):
        answers = on_all(size, lambda r: boxes[r].highest([r, -r, 7]))
        assert answers == [[size - 1, 0, 7]] * size
    payloads = [bytes([r]) * (r % 3 * 70_000) for r in range(size)]
    assert on_all(size, lambda r: boxes[r].all_gather(payloads[r])) == [payloads] * size
    totals = on_all(size, lambda r: boxes[r].total(0.1 * r))
    assert len(set(totals)) == 1
    assert totals[0] == pytest.approx(0.1 * size * (size - 1) / 2)
    for box in boxes:
        box.close()
    assert store.num_keys() <= 1


def test_an_all_gather_waits_for_a_late_member_although_it_exceeds_the_sockets_buffers(store, make):
    boxes, payloads = make(3, 0.2), [os.urandom(8 << 20) for _ in range(3)]
    form(store, boxes, "large")

    def gather(rank):
        time.sleep(0.5 * (rank == 0))
        return boxes[rank].all_gather(payloads[rank], timeout_s=30) == payloads

    assert all(on_all(3, gather))


def test_a_ballot_may_hold_numbers_for_each_of_thousands_of_members(
    store: RendezvousStore, make: Make
) -> None:
    """The messages at a rendezvous are that large, so a low limit would prevent large jobs from starting."""
    boxes = make(2, 10)
    form(store, boxes, "many")
    num = 2 + 2 * 10_000
    answers = on_all(2, lambda r: boxes[r].highest([r * n for n in range(num)]))
    assert answers == [list(range(num))] * 2


@pytest.mark.timing
def test_abort_ends_the_vote_on_all_members(store: RendezvousStore, make: Make) -> None:
    """A member that leaves closes its connections, so the others need no separate notification."""
    boxes = make(4, 30)
    form(store, boxes, "a")

    def vote(rank: int) -> object:
        if rank == 3:  # never votes
            while boxes[0].waiting_since() is None:
                time.sleep(0.001)
            begun = time.monotonic()
            boxes[3].abort("enough")
            return begun
        with pytest.raises(GroupError):
            boxes[rank].highest([1])
        return time.monotonic()

    *ends, begun = on_all(4, vote)
    assert max(float(str(e)) for e in ends) - float(str(begun)) < limit(0.5)
    with pytest.raises(Aborted, match="enough"):
        boxes[3].highest([1])


@pytest.mark.slow
def test_a_rank_whose_signal_handler_hangs_in_a_vote_is_not_reported_as_waiting(store, make):
    """Otherwise `progress_timeout` would never end the replica, and its peers would keep waiting."""
    boxes, main = make(2, 30), threading.get_ident()
    form(store, boxes, "stuck")
    stuck, go_on = threading.Event(), threading.Event()

    def watch():
        try:
            wait_until(lambda: boxes[1].waiting_since() is not None)
            since = boxes[1].waiting_since()
            time.sleep(1.5 * ballots._STUCK_S)
            wait_until(lambda: boxes[1].waiting_since() == since)  # A long wait is still a wait.
            signal.pthread_kill(main, signal.SIGUSR1)
            assert stuck.wait(10)
            wait_until(lambda: boxes[1].waiting_since() is None)
        finally:
            go_on.set()
            boxes[0].highest([5])

    before = signal.signal(signal.SIGUSR1, lambda *_: (stuck.set(), go_on.wait(30)))
    try:
        with ThreadPoolExecutor(1) as pool:
            watched = pool.submit(watch)
            assert boxes[1].highest([2]) == [5]
            watched.result()
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_a_rank_can_detect_that_a_peer_is_waiting_for_its_vote(store: RendezvousStore, make: Make) -> None:
    """A rank compares its reductions with the waiting peer's, to detect a wait that will never end."""
    boxes = make(2)
    form(store, boxes, "missed")
    for waits, other in (boxes, reversed(boxes), boxes):
        with ThreadPoolExecutor(1) as pool:
            waits.reduced = 3
            assert not other.is_missed(4)
            vote = pool.submit(waits.highest, [1])
            wait_until(lambda w=waits: w.waiting_since() is not None)
            for _ in range(2):
                waits.say_waiting()
            wait_until(lambda o=other: o.is_missed(4))
            assert not other.is_missed(3)
            assert other.highest([2]) == vote.result(10) == [2]


def test_a_late_vote_is_an_error_after_the_time_given(store: RendezvousStore, make: Make) -> None:
    boxes = make(3, 30)
    form(store, boxes, "t")
    begun = time.monotonic()
    with pytest.raises(GroupError, match="did not vote"):
        boxes[0].highest([1], timeout_s=0.2)
    assert 0.1 < time.monotonic() - begun < 5


@pytest.mark.parametrize("lengths", [(1, 9), (9, 1)])
def test_members_that_vote_on_different_things_get_an_error_at_once(
    store: RendezvousStore, make: Make, lengths: tuple[int, int]
) -> None:
    """If one member has finished training while the other votes, its message must not count as a vote."""
    boxes = make(2, 30)
    form(store, boxes, "d")

    def vote(rank: int) -> object:
        with pytest.raises(GroupError):
            boxes[rank].highest([1] * lengths[rank])
        return None

    begun = time.monotonic()
    on_all(2, vote)
    assert time.monotonic() - begun < 10


@pytest.mark.timing
def test_abort_interrupts_a_configure_that_a_peer_never_joins(store: RendezvousStore, make: Make) -> None:
    box, aborted, late = make(3, 30)
    threading.Timer(0.2, box.abort, ("no more",)).start()
    aborted.abort("not even begun")
    begun = time.monotonic()
    with pytest.raises(Aborted, match="no more"):
        box.configure(store.address, "never", 0, 2, timeout_s=30)
    with pytest.raises(Aborted, match="not even begun"):
        aborted.configure(store.address, "never", 0, 2, timeout_s=30)
    assert time.monotonic() - begun < limit(2)
    with pytest.raises(GroupError, match="did not connect"):
        late.configure(store.address, "never again", 0, 2, timeout_s=0.3)


def where_it_listens(store: RendezvousStore, prefix: str) -> tuple[str, int]:
    """Return the address at which rank 0 waits for the others."""
    wait_until(lambda: store.num_keys() == 1)
    return split_address(store._rooms[prefix].values["ballots/0"][ballots._TOKEN_BYTES :].decode())


def test_an_unauthenticated_client_cannot_take_a_members_place(store: RendezvousStore, make: Make) -> None:
    """Garbage on the listening port is rejected, and the member that connects later is accepted."""
    boxes = make(2, 10)

    def root() -> None:
        boxes[0].configure(store.address, "s", 0, 2, timeout_s=20)

    thread = threading.Thread(target=root)
    thread.start()
    address = where_it_listens(store, "s")
    for garbage in (b"", b"GET / HTTP/1.1\r\n\r\n" * 3, os.urandom(20)):
        with socket.create_connection(address) as stranger:
            stranger.sendall(garbage)
    boxes[1].configure(store.address, "s", 1, 2, timeout_s=20)
    thread.join()
    assert on_all(2, lambda r: boxes[r].highest([r])) == [[1], [1]]


@pytest.mark.slow
def test_silent_unauthenticated_clients_do_not_delay_the_members(store: RendezvousStore, make: Make) -> None:
    """If connections were read in turn, each silent one would delay the members by its full timeout."""
    boxes = make(2, 10)
    thread = threading.Thread(target=lambda: boxes[0].configure(store.address, "s", 0, 2, timeout_s=20))
    thread.start()
    address = where_it_listens(store, "s")
    strangers = [socket.create_connection(address) for _ in range(200)]
    for stranger in strangers[::2]:
        stranger.sendall(b"half a greet")
    boxes[1].configure(store.address, "s", 1, 2, timeout_s=20)
    thread.join()
    assert on_all(2, lambda r: boxes[r].highest([r])) == [[1], [1]]
    for stranger in strangers:
        stranger.settimeout(10)
        with contextlib.suppress(ConnectionResetError):  # The server closed the connection with unread data.
            while stranger.recv(100):
                pass
        stranger.close()


@pytest.mark.slow
def test_sockets_do_not_leak_over_many_quorums(store: RendezvousStore, make: Make) -> None:
    boxes = make(3, 10)
    form(store, boxes, "first")
    before = len(os.listdir("/proc/self/fd")), threading.active_count()
    for quorum_id in range(300):
        last, boxes = boxes, make(3, 10)
        form(store, boxes, f"e{quorum_id}")
        for box in last:
            box.close()
    # The store closes its ends of the last connections only after it has read end of file.
    wait_until(lambda: len(os.listdir("/proc/self/fd")) <= before[0] + 2, what="sockets were closed")
    assert threading.active_count() <= before[1] + 1


PEER = """
import sys, os, time
from ftkit.groups.ballots import BallotBox
box = BallotBox(timeout_s=60)
box.configure(sys.argv[1], "p", 1, 2, timeout_s=20)
box.highest([1])
if os.fork() == 0:
    time.sleep(60)  # a DataLoader worker that outlives its parent
    os._exit(0)
print("ready", flush=True)
time.sleep(60)
"""


@pytest.mark.timing
def test_the_death_of_a_peer_is_known_at_once_although_its_child_lives(
    store: RendezvousStore, make: Make
) -> None:
    """A forked child does not keep the connections open."""
    with subprocess.Popen(
        [sys.executable, "-c", PEER, store.address], stdout=subprocess.PIPE, start_new_session=True
    ) as peer:
        try:
            (box,) = make(1, 60)
            box.configure(store.address, "p", 0, 2, timeout_s=20)
            box.highest([0])
            assert peer.stdout is not None
            assert peer.stdout.readline() == b"ready\n"
            peer.kill()
            begun = time.monotonic()
            with pytest.raises(GroupError):
                box.highest([0])
            assert time.monotonic() - begun < limit(2)
        finally:
            os.killpg(peer.pid, signal.SIGKILL)
