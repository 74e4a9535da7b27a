"""The checksums of a large state are computed once each, during the transfer and before data is accepted."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from tests.transport.proxy import Proxy
from transport import ChecksumError, HTTPTransport
from transport.state.manifest import checksum

Make = Callable[..., HTTPTransport]
MB = 1 << 20


def make_state(megabytes: int) -> dict[str, torch.Tensor]:
    """Return a state that is too large for its checksums to be sent with the manifest."""
    generator = torch.Generator().manual_seed(megabytes)
    return {
        f"p{i}": torch.randint(0, 256, (megabytes * MB // 5,), dtype=torch.uint8, generator=generator)
        for i in range(5)
    }


@pytest.fixture
def computed(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Record the checksums that a source computes."""
    found: list[bytes] = []

    def note(views: Any) -> bytes:
        found.append(checksum(views))
        return found[-1]

    monkeypatch.setattr("transport.source.publication.checksum", note)
    return found


def test_each_checksum_is_computed_once(
    make_transport: Make, assert_same: Any, computed: list[bytes]
) -> None:
    state, source = make_state(40), make_transport(chunk_bytes=MB)
    into = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    source.publish("v", state)
    for _ in range(2):
        make_transport().fetch([source.address], "v", into, deadline_s=30)
    assert_same(into, state)
    assert len(computed) == 40
    publication = source._board.wait("v")
    assert publication is not None
    assert None not in publication._hashes


@pytest.mark.slow
def test_checksums_are_computed_only_on_request(make_transport: Make) -> None:
    """Only one of several sources supplies the checksums."""
    state, sources = make_state(40), [make_transport(chunk_bytes=MB) for _ in range(2)]
    for source in sources:
        source.publish("v", state)
    make_transport().fetch([source.address for source in sources], "v", {}, deadline_s=30)
    published = [source._board.wait("v") for source in sources]
    known = [sum(h is not None for h in each._hashes) for each in published if each is not None]
    assert sorted(known) == [0, 40]


@pytest.mark.parametrize("lies", [1, 1000])
def test_wrong_bytes_are_detected_even_if_their_checksum_arrives_late(
    make_transport: Make, make_proxy: Callable[..., Proxy], assert_same: Any, lies: int
) -> None:
    """A chunk with a flipped bit is fetched again, and a source that keeps sending wrong bytes is dropped."""
    state, source = make_state(40), make_transport(chunk_bytes=MB)
    into = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    source.publish("v", state)
    left = lies

    def mangle(proxy: Proxy, before: int, data: bytes) -> bytes:
        nonlocal left
        # Corrupt the data of an extent, not the HTTP headers.
        if left and before > MB // 2 and len(data) > 4096:
            left -= 1
            return data[:2048] + bytes([data[2048] ^ 1]) + data[2049:]
        return data

    joiner, address = make_transport(), make_proxy(source.address, mangle).address
    if lies == 1:
        joiner.fetch([address], "v", into, deadline_s=30)
        assert left == 0
        assert_same(into, state)
        return
    with pytest.raises(ChecksumError, match="wrong checksum"):
        joiner.fetch([address], "v", into, deadline_s=30)
