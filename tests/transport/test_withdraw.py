"""After `withdraw` the tensors may change, and fetches in progress still receive the published state."""

from __future__ import annotations

import random
import socket
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import pytest
import torch

from tests.timing import limit
from tests.transport.proxy import Proxy
from transport import HTTPTransport, Progress, SourceError, TransportError, encode
from transport.source.memory import Withdrawn, copy_of
from transport.source.visits import Visits, dump

Make = Callable[..., HTTPTransport]
MB = 1 << 20


def make_state(megabytes: int) -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(megabytes)
    return {
        f"p{i}": torch.randint(0, 256, (megabytes << 18,), dtype=torch.uint8, generator=generator)
        for i in range(4)
    }


def copies(state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in state.items()}


@pytest.fixture
def slow(make_proxy: Callable[..., Proxy]) -> Callable[[HTTPTransport], str]:
    """Put a proxy with low bandwidth in front of a source."""

    def put(source: HTTPTransport) -> str:
        return make_proxy(source.address, lambda proxy, before, data: proxy.stop.wait(0.001) or data).address

    return put


@pytest.fixture
def far(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send through the socket, as between hosts."""
    monkeypatch.setattr("transport.wire.is_local", lambda sock: False)


@pytest.mark.usefixtures("far")
@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.slow
@pytest.mark.timing
def test_a_slow_joiner_gets_the_rest_although_training_continues(
    make_transport: Make, slow: Callable[[HTTPTransport], str], assert_same: Any, snapshot: bool
) -> None:
    """The source does not wait for the joiner: `withdraw` takes only as long as a copy."""
    state = make_state(48)
    right, into = copies(state), {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    source, joiner = make_transport(chunk_bytes=MB), make_transport(streams=2)
    source.publish("v", state, snapshot=snapshot)
    at: list[int] = []
    took = 0.0

    def progress(report: Progress) -> None:
        nonlocal took
        if report.bytes_done > 0 and not at:
            at.append(report.bytes_done)
            begun = time.monotonic()
            source.withdraw()
            took = time.monotonic() - begun
            for tensor in state.values():
                tensor.zero_()
            source.publish("w", {"other": torch.ones(5)})

    begun = time.monotonic()
    joiner.fetch([slow(source)], "v", into, deadline_s=60, progress=progress)
    assert_same(into, right)
    assert at[0] < 40 * MB
    whole_s = time.monotonic() - begun
    assert took < limit(whole_s / 2, relaxed=0.8 * whole_s)
    other: Any = make_transport().fetch([source.address], "w", {}, deadline_s=10)
    assert torch.equal(other["other"], torch.ones(5))


def test_chunks_that_no_fetch_needs_are_not_copied(
    make_transport: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A finished fetch needs no chunks, whatever it last reported."""
    made: list[int] = []
    monkeypatch.setattr("transport.source.publication.copy_of", lambda size, *_: made.append(size))
    source, state = make_transport(), make_state(16)
    source.publish("v", state)
    source.withdraw()
    source.publish("v", state)
    make_transport().fetch([source.address], "v", {}, deadline_s=10)
    source.withdraw()
    assert not made


@pytest.mark.slow
def test_the_copy_is_freed_when_the_joiner_is_gone(
    make_transport: Make, slow: Callable[[HTTPTransport], str], wait_until: Callable[..., None]
) -> None:
    state = make_state(32)
    source, joiner = make_transport(chunk_bytes=MB), make_transport(streams=1)
    source.publish("v", state)
    copy: list[weakref.ref[Any]] = []

    def progress(report: Progress) -> None:
        if report.bytes_done > 0 and not copy:
            source.withdraw()
            copy.append(weakref.ref(source._board._here[0].memory.copy))
            assert copy[0]() is not None
            joiner.abort()

    with pytest.raises(Exception, match="aborted"):
        joiner.fetch([slow(source)], "v", {}, deadline_s=60, progress=progress)
    wait_until(lambda: copy[0]() is None, "the copy was freed")


def test_a_joiners_partial_publication_does_not_hide_a_later_whole_state(
    make_transport: Make, slow: Callable[[HTTPTransport], str], assert_same: Any
) -> None:
    """A fetch may start serving its chunks after `publish` has withdrawn the rest, so both can exist."""
    state, between, late = make_state(12), make_transport(chunk_bytes=MB), make_transport(streams=1)
    source = make_transport(chunk_bytes=MB)
    source.publish("v", {"p": torch.ones(MB)})
    between.fetch([source.address], "v", {}, deadline_s=10, joiners=[between.address, late.address])
    between._put(encode(state, version="w", chunk_bytes=MB))
    right, withdrawn = copies(state), threading.Event()

    def progress(report: Progress) -> None:
        if report.bytes_done > 0 and not withdrawn.is_set():
            withdrawn.set()
            between.withdraw()
            for tensor in state.values():
                tensor.zero_()

    got = late.fetch([slow(between)], "w", {}, deadline_s=30, progress=progress)
    assert withdrawn.is_set()
    assert_same(got, right)


@pytest.mark.slow
def test_a_new_fetch_does_not_get_a_withdrawn_state(
    make_transport: Make, slow: Callable[[HTTPTransport], str]
) -> None:
    """The copy holds only some of the state's bytes."""
    source, joiner = make_transport(chunk_bytes=MB), make_transport(streams=1)
    source.publish("v", make_state(32))
    errors: list[Exception] = []

    def progress(report: Progress) -> None:
        if report.bytes_done > 0 and not errors:
            source.withdraw()
            source.publish("w", {})
            with pytest.raises(SourceError) as caught:
                make_transport().fetch([source.address], "v", {}, deadline_s=5)
            errors.append(caught.value)

    joiner.fetch([slow(source)], "v", {}, deadline_s=60, progress=progress)
    assert len(errors) == 1


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [False, True])
def test_a_response_to_any_client_is_completed_from_the_copy(make_transport: Make, snapshot: bool) -> None:
    """curl sends no fetch ID, but still gets the rest of its response, whatever is published meanwhile."""
    source, state = make_transport(), make_state(48)
    right = encode(state, version="v").tobytes()
    source.publish("v", state, snapshot=snapshot)
    url = urlsplit(source.address)
    with socket.create_connection((url.hostname, url.port), 10) as sock:
        sock.sendall(b"GET /v1/v/state.safetensors HTTP/1.1\r\nAuthorization: Bearer secret\r\n\r\n")
        received = bytearray(sock.recv(1000))
        source.withdraw()
        for tensor in state.values():
            tensor.zero_()
        source.publish("w", state, snapshot=snapshot)
        while received.find(b"\r\n\r\n") < 0 or len(received) - received.find(b"\r\n\r\n") - 4 < len(right):
            received += (piece := sock.recv(1 << 20))
            assert piece
    assert received.partition(b"\r\n\r\n")[2] == right


@pytest.mark.parametrize("local", [False, True])
def test_a_snapshot_equals_the_published_state(
    make_transport: Make, assert_same: Any, monkeypatch: pytest.MonkeyPatch, local: bool
) -> None:
    monkeypatch.setattr("transport.wire.is_local", lambda sock: local)
    source, state, places = make_transport(chunk_bytes=MB), make_state(9), set[int]()
    for version in ("1", "2", "3"):
        state["p0"].fill_(int(version))
        right = copies(state)
        source.publish(version, state, snapshot=True)
        state["p0"].fill_(77)
        assert_same(make_transport().fetch([source.address], version, {}, deadline_s=10), right)
        publication = source._board.wait(version)
        assert publication is not None
        assert publication.memory.copy is not None
        places.add(publication.memory.copy.data_ptr())
    assert len(places) <= 2, "memory is used again"


def test_memory_that_a_client_may_still_read_is_not_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transport.source.memory.ABORT_WAIT_S", 0.01)
    memory, cuts = copy_of(5, [(1, iter([memoryview(bytearray(b"abc"))]))]), list[int]()
    assert memory.copy is not None
    assert memory.copy.tolist() == [0, 97, 98, 99, 0]
    with memory.reading(lambda: cuts.append(1)):
        memory.close(0.0)
    assert cuts
    assert memory.copy is None
    with pytest.raises(Withdrawn), memory.reading(lambda: None):
        pass


class Visitor:
    def __init__(self) -> None:
        self.span = (0, 0)
        self.is_gone = self.was_aborted = False

    def gone(self) -> bool:
        return self.is_gone

    def abort(self) -> None:
        self.was_aborted = True


def test_a_chunk_is_owed_while_a_connected_fetch_has_not_reported_it() -> None:
    visits = Visits(10, 100)
    a, b, curl = Visitor(), Visitor(), Visitor()
    assert not visits.owed().any()
    visits.see(a, "f", "")
    assert visits.owed().all()  # The fetch has not reported its chunks yet.
    have = ~visits.owed()
    have[:7] = True
    visits.see(b, "f", dump(have))
    visits.see(a, "f", "")
    assert visits.owed().tolist() == [False] * 7 + [True] * 3
    visits.see(curl, "", "")
    curl.span = (150, 301)
    assert visits.owed().tolist() == [False, True, True, True] + [False] * 3 + [True] * 3
    a.is_gone = True
    visits.leave(b)
    assert visits.owed().tolist() == [False, True, True, True] + [False] * 6
    assert visits.knows("f")
    assert not visits.knows("")


@pytest.mark.parametrize("have", ["x", "AAAA" * 9, "\u00ff", "===="])
def test_a_fetch_with_an_invalid_bitmap_is_owed_every_chunk(have: str) -> None:
    visits = Visits(10, 100)
    visits.see(Visitor(), "f", have)
    assert visits.owed().all()


@pytest.mark.parametrize("same_host", [False, True])
@pytest.mark.slow
def test_no_moment_of_withdrawal_mixes_two_states(make_transport: Make, same_host: bool) -> None:
    """A joiner only ever receives a published state, and a fetch that has started completes."""
    # The tensors are so small that torch needs no second thread, which would be late on a busy machine.
    state = {f"p{i}": torch.zeros(1 << 15, dtype=torch.int32) for i in range(32)}
    source = make_transport(chunk_bytes=MB // 4, same_host=same_host)
    joiner = make_transport(same_host=same_host, streams=3)
    into, rng, pause = copies(state), random.Random(1), threading.Event()
    for number in range(1, 13):
        for tensor in state.values():
            tensor.fill_(number)
        source.publish(f"{number}", state, snapshot=(snapshot := rng.random() < 0.3))
        if snapshot:
            for tensor in state.values():
                tensor.fill_(-1)
        seen, errors = threading.Event(), list[TransportError]()

        def join(number: int = number, seen: threading.Event = seen, errors: Any = errors) -> None:
            limit_s = 20.0 if number % 2 else 0.3  # A fetch that starts too late waits until its deadline.
            try:
                joiner.fetch(
                    [source.address], f"{number}", into, deadline_s=limit_s, progress=lambda _: seen.set()
                )
            except TransportError as error:
                errors.append(error)

        thread = threading.Thread(target=join)
        thread.start()
        if number % 2:
            assert seen.wait(20)
        pause.wait(rng.random() * 0.01)
        source.withdraw()
        for tensor in state.values():
            tensor.fill_(-1)
        thread.join()
        assert not (errors and number % 2)
        assert errors or all(bool((tensor == number).all()) for tensor in into.values())
