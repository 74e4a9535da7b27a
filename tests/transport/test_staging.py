"""State reaches a device through host buffers. These tests treat every tensor as a device tensor."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import pytest
import torch

from tests.support.gloo_members import Job
from tests.transport.proxy import Proxy
from transport import HTTPTransport, TransportAborted, decode, encode
from transport.state.staging import PIECE, RING, Ring, read_device

Make = Callable[..., HTTPTransport]
MakeProxy = Callable[..., Proxy]
Same = Callable[[Any, Any], None]
WaitUntil = Callable[..., None]

KB = 1024


class Copies:
    """Records the copies to the pretended device, and can delay them or make them fail."""

    def __init__(self) -> None:
        self.go = threading.Event()
        self.go.set()
        self.fail = False
        self.num_begun = self.num_done = self.num_bytes = 0
        self.rings: list[Ring] = []
        """The ring of each fetch."""


@pytest.fixture
def copies(monkeypatch: pytest.MonkeyPatch) -> Iterator[Copies]:
    made, counting = Copies(), threading.Lock()  # Each connection of a fetch has its own thread.

    class Watched(Ring):
        def __init__(self, nbytes: int, *, in_use: bool = False) -> None:
            super().__init__(nbytes, in_use=in_use)
            made.rings.append(self)

        def leave(self, chunk: int, places: Sequence[tuple[torch.Tensor, int]]) -> None:
            with counting:
                made.num_begun += 1
            assert made.go.wait(20)
            if made.fail:
                raise RuntimeError("the device is lost")
            super().leave(chunk, places)
            with counting:
                made.num_bytes += sum(memory.numel() for memory, _ in places)
                made.num_done += 1

    monkeypatch.setattr("transport.state.destination.on_device", lambda memory: True)
    monkeypatch.setattr("transport.state.destination.Ring", Watched)
    yield made
    made.go.set()


def state(fill: float = 1.0) -> dict[str, Any]:
    large = {f"w{i}": torch.arange(500_000 + i, dtype=torch.float32) * fill for i in range(4)}
    tied = torch.full((100, 200), fill)
    return {
        "large": large,
        "small": [torch.full((9,), fill, dtype=torch.float64)] * 3,
        "tied": [tied, tied.t()],
    }


def nbytes(state: object) -> int:
    return encode(state).size


# the ring


def test_a_few_buffers_are_enough_for_many_chunks() -> None:
    ring = Ring(8)
    to = torch.zeros(800, dtype=torch.uint8)
    for chunk in range(100):
        ring.buffer(chunk).fill_(chunk)
        ring.leave(chunk, [(to[8 * chunk : 8 * chunk + 8], 0)])
    assert torch.equal(to, torch.arange(100, dtype=torch.uint8).repeat_interleave(8))
    assert ring.num_buffers == 1


def test_parts_of_one_chunk_share_a_buffer_and_go_to_several_tensors() -> None:
    ring = Ring(8)
    ring.buffer(5)[:3] = 1
    ring.buffer(5)[3:] = 2
    one, other = torch.zeros(3, dtype=torch.uint8), torch.zeros(5, dtype=torch.uint8)
    ring.leave(5, [(one, 0), (other, 3)])
    assert one.tolist() == [1] * 3
    assert other.tolist() == [2] * 5


def test_incomplete_chunks_do_not_block_the_stream_that_would_complete_them() -> None:
    ring = Ring(8)
    kept = [ring.buffer(chunk) for chunk in range(RING + 1)]
    assert len({buffer.data_ptr() for buffer in kept}) == RING + 1
    assert ring.buffer(0) is kept[0]


# whole fetches


def test_a_state_goes_through_the_ring_in_place_with_little_memory(
    make_transport: Make, assert_same: Same, copies: Copies
) -> None:
    source = make_transport(chunk_bytes=64 * KB)
    source.publish("v", state())
    into = state(0.0)
    got: Any = make_transport(streams=4).fetch([source.address], "v", into, deadline_s=20)
    assert_same(got, state())
    assert got["large"]["w2"] is into["large"]["w2"]
    assert copies.num_done > 4 * RING
    assert copies.rings[0].num_buffers <= RING


def test_new_tensors_are_made_through_the_ring_too(
    make_transport: Make, assert_same: Same, copies: Copies
) -> None:
    source = make_transport(chunk_bytes=64 * KB)
    source.publish("v", state())
    assert_same(make_transport().fetch([source.address], "v", None, deadline_s=20), state())
    assert copies.num_bytes == nbytes(state())


def test_a_file_is_read_through_the_ring_too(assert_same: Same, copies: Copies) -> None:
    into = state(0.0)
    assert_same(decode(encode(state(), chunk_bytes=64 * KB).tobytes(), into), state())
    assert_same(into, {**state(), "small": into["small"]})
    assert copies.rings[0].num_buffers <= RING


def test_device_tensors_are_fetched_over_http_even_if_a_process_group_exists(
    assert_same: Same, copies: Copies
) -> None:
    job = Job(3)
    try:
        job.publish(state())
        assert_same(job.fetch(state(0.0)), state())
        assert job.bytes_sent == 0
        assert copies.num_bytes == nbytes(state())
    finally:
        job.close()


def test_a_corrupt_chunk_is_not_copied_to_the_device(
    make_transport: Make, make_proxy: MakeProxy, assert_same: Same, copies: Copies
) -> None:
    source = make_transport(chunk_bytes=64 * KB)
    source.publish("v", state())
    flips = iter([300_000])

    def mangle(proxy: Proxy, before: int, data: bytes) -> bytes:
        if before > 200_000 and next(flips, None) is not None:
            return data[:-1] + bytes([data[-1] ^ 4])
        return data

    proxy = make_proxy(source.address, mangle)
    assert_same(make_transport(streams=1).fetch([proxy.address], "v", state(0.0), deadline_s=20), state())
    assert next(flips, None) is None
    assert copies.num_bytes == nbytes(state())  # each chunk once


def test_nothing_writes_to_the_destination_after_an_abort(
    make_transport: Make, copies: Copies, wait_until: WaitUntil
) -> None:
    source, joiner = make_transport(chunk_bytes=64 * KB), make_transport()
    source.publish("v", state())
    errors: list[BaseException] = []
    undone: list[int] = []

    def fetch() -> None:
        try:
            joiner.fetch([source.address], "v", state(0.0), deadline_s=30)
        except TransportAborted as error:
            errors.append(error)
            undone.append(copies.num_begun - copies.num_done)

    copies.go.clear()
    thread = threading.Thread(target=fetch)
    thread.start()
    wait_until(lambda: copies.num_begun > 0, "something is being copied")
    joiner.abort()
    thread.join(0.2)
    assert thread.is_alive()  # a copy is in progress, so the fetch must not return yet
    copies.go.set()
    thread.join(10)
    assert len(errors) == 1
    assert undone == [0]


def test_a_device_that_fails_makes_the_fetch_fail(make_transport: Make, copies: Copies) -> None:
    source = make_transport(chunk_bytes=64 * KB)
    source.publish("v", state())
    copies.fail = True
    with pytest.raises(RuntimeError, match="the device is lost"):
        make_transport().fetch([source.address], "v", state(0.0), deadline_s=20)


def test_device_memory_is_sent_in_pieces() -> None:
    memory = torch.randint(0, 256, (2 * PIECE + 5,), dtype=torch.uint8)
    pieces = [bytes(piece) for piece in read_device(memory, 3, len(memory))]
    assert [len(piece) for piece in pieces] == [PIECE, PIECE, 2]
    assert b"".join(pieces) == memory[3:].numpy().tobytes()


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_one_large_tensor_gets_to_a_device_through_a_few_pinned_buffers(
    make_transport: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[Ring] = []

    def ring(nbytes: int, *, in_use: bool) -> Ring:
        made.append(Ring(nbytes, in_use=in_use))
        return made[-1]

    monkeypatch.setattr("transport.state.destination.Ring", ring)
    monkeypatch.setattr("transport.state.staging.PATIENCE_S", 2.0)  # A stalled thread would add buffers.
    source = make_transport(chunk_bytes=256 * KB)
    right = torch.randn(10_000_000)
    source.publish("v", {"w": right.cuda()})
    into = {"w": torch.zeros(10_000_000, device="cuda")}
    make_transport().fetch([source.address], "v", into, deadline_s=30)
    assert torch.equal(into["w"].cpu(), right)
    assert 0 < made[0].num_buffers <= RING
    assert made[0].buffer(0).is_pinned()
