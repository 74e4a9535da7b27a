"""Other sources take over from a slow source, sooner near the end of a fetch, without duplicate transfers."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch

from tests.transport.proxy import hold
from tests.transport.source_process import __file__ as source_script
from tests.transport.source_process import make_state
from transport import HTTPTransport, Progress

Make = Callable[..., HTTPTransport]
MB = 1 << 20


@pytest.mark.parametrize("wrong", [False, True], ids=["right", "wrong"])
def test_the_rest_of_the_last_chunk_comes_from_a_source_that_is_idle(
    make_transport: Make, make_proxy: Callable[..., Any], wrong: bool
) -> None:
    """One source is very slow within its only chunk, with wrong or correct data, while another is idle."""
    state = {"w": torch.randint(0, 256, (2 * MB,), dtype=torch.uint8)}
    into = {"w": torch.zeros_like(state["w"])}
    sources = [make_transport(chunk_bytes=MB) for _ in range(2)]
    for source in sources:
        source.publish("v", state)

    def crawl(proxy: Any, before: int, data: bytes) -> bytes | None:
        if before < 300_000:
            return data
        for byte in data:
            if proxy.stop.wait(0.02):
                return None
            proxy._sockets[1].send(bytes([byte ^ wrong]))
        return b""

    proxy = make_proxy(sources[0].address, crawl)
    begun = time.monotonic()
    make_transport(stall_s=20, streams=2).fetch([proxy.address, sources[1].address], "v", into, deadline_s=60)
    assert time.monotonic() - begun < 10
    assert torch.equal(into["w"], state["w"])


@pytest.mark.slow
def test_a_quick_but_wrong_source_does_no_harm(make_transport: Make, make_proxy: Callable[..., Any]) -> None:
    """One source is slow but correct, and the other is fast but wrong."""
    state = {"w": torch.randint(0, 256, (4 * MB,), dtype=torch.uint8)}
    into = {"w": torch.zeros_like(state["w"])}
    sources = [make_transport(chunk_bytes=MB) for _ in range(2)]
    for source in sources:
        source.publish("v", state)
    slow = make_proxy(sources[0].address, lambda proxy, before, data: proxy.stop.wait(0.03) or data)
    wrong = make_proxy(
        sources[1].address, lambda proxy, before, data: data[:-1] + bytes([data[-1] ^ (len(data) > 60_000)])
    )
    make_transport(streams=2).fetch([slow.address, wrong.address], "v", into, deadline_s=60)
    assert torch.equal(into["w"], state["w"])


@pytest.mark.slow
def test_an_extent_that_takes_too_long_is_given_to_others_long_before_the_end(
    make_transport: Make, make_proxy: Callable[..., Any]
) -> None:
    """The slow source is never silent and the others are busy, so no stall or idle stream causes this."""
    state = {"w": torch.randint(0, 256, (28 * MB,), dtype=torch.uint8)}
    into = {"w": torch.zeros_like(state["w"])}
    sources = [make_transport(chunk_bytes=MB // 4) for _ in range(3)]
    for source in sources:
        source.publish("v", state)

    def crawl(proxy: Any, before: int, data: bytes) -> bytes | None:
        if before < 10_000:
            return data
        for byte in data:
            if proxy.stop.wait(0.02):
                return None
            proxy._sockets[1].send(bytes([byte]))
        return b""

    slow = make_proxy(sources[0].address, crawl)
    paced = [
        make_proxy(source.address, lambda proxy, before, data: proxy.stop.wait(0.01) or data)
        for source in sources[1:]
    ]
    seen: list[tuple[int, str]] = []

    def progress(report: Progress) -> None:
        seen.append((report.bytes_done, report.sources[0].state))

    make_transport(stall_s=0.4, streams=3).fetch(
        [slow.address, *(proxy.address for proxy in paced)], "v", into, deadline_s=60, progress=progress
    )
    assert torch.equal(into["w"], state["w"])
    assert any("was too slow" in what and done < 25 * MB for done, what in seen)


@pytest.fixture
def mortal() -> Iterator[tuple[subprocess.Popen[str], str]]:
    command = [sys.executable, source_script, "5", "64"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process, process.stdout.readline().strip()
        process.kill()


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_few_bytes_are_sent_twice_when_a_source_is_killed_half_way(
    make_transport: Make,
    make_proxy: Callable[..., Any],
    mortal: tuple[subprocess.Popen[str], str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """There are three sources, and everything that they send is counted."""
    monkeypatch.setattr("transport.joiner.fetch.PROGRESS_S", 0.0)
    process, address = mortal
    state = make_state(5, 64)
    into = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    others = [make_transport(chunk_bytes=MB) for _ in range(2)]
    for source in others:
        source.publish("v", state)
    killed: list[int] = []
    proxies = [
        make_proxy(each, hold(lambda: killed, after=19 * MB))
        for each in (address, *(source.address for source in others))
    ]

    def progress(report: Progress) -> None:
        if not killed and report.bytes_done >= 32 * MB:
            process.send_signal(signal.SIGKILL)
            killed.append(report.bytes_done)

    make_transport().fetch([p.address for p in proxies], "v", into, deadline_s=60, progress=progress)
    assert killed
    assert killed[0] < 60 * MB
    assert all(torch.equal(into[name], state[name]) for name in state)
    assert all(proxy.bytes_sent > MB for proxy in proxies)
    assert sum(proxy.bytes_sent for proxy in proxies) <= 1.1 * 64 * MB
