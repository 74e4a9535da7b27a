"""Only referenced bytes are sent, each once, and bytes that the destination already has are not sent."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch

from tests.support.gloo_members import make_groups, member_of
from transport import HTTPTransport, Progress, SourceError

Make = Callable[..., HTTPTransport]
Same = Callable[[Any, Any], None]
KB, MB = 1 << 10, 1 << 20


def forward(proxy: Any, before: int, data: bytes) -> bytes:
    return data


VIEWS: dict[str, Callable[[torch.Tensor], list[torch.Tensor]]] = {
    "rows": lambda flat: list(flat.view(1000, 1000)),
    "overlapping": lambda flat: [flat[i : i + 900_000] for i in range(0, 100_000, 100)],
    "columns": lambda flat: list(flat.view(1000, 1000).t()),
}


@pytest.mark.parametrize("cut", VIEWS.values(), ids=VIEWS)
@pytest.mark.slow
def test_a_thousand_views_of_4_mb_cost_4_mb_over_http(
    make_transport: Make, make_proxy: Callable[..., Any], cut: Callable[[torch.Tensor], list[torch.Tensor]]
) -> None:
    """Everything that the source sends is counted, including the manifest."""
    views = cut(torch.randn(1_000_000))
    assert len(views) == 1000
    source = make_transport()
    source.publish("v", views)
    proxy = make_proxy(source.address, forward)
    got: Any = make_transport().fetch([proxy.address], "v", None, deadline_s=30)
    assert proxy.bytes_sent <= 4_200_000
    assert all(torch.equal(got[i], views[i]) for i in range(0, 1000, 111))


def test_a_thousand_views_of_4_mb_cost_4_mb_over_a_group(make_proxy: Callable[..., Any]) -> None:
    views = VIEWS["overlapping"](torch.randn(1_000_000))
    groups = make_groups(2)
    with member_of(groups[0]) as source, member_of(groups[1]) as joiner:
        source.publish("v", views)
        proxy = make_proxy(source.address, forward)
        got: Any = joiner.fetch([proxy.address], "v", None, deadline_s=30)
    assert groups[0].bytes_sent >= 3_500_000
    assert groups[0].bytes_sent + proxy.bytes_sent <= 4_200_000
    assert all(torch.equal(got[i], views[i]) for i in range(0, 1000, 111))


def new_state(count: int = 8) -> dict[str, torch.Tensor]:
    return {f"p{i}": torch.randint(0, 256, (MB,), dtype=torch.uint8) for i in range(count)}


def with_changes(state: dict[str, torch.Tensor], *changed: int) -> dict[str, torch.Tensor]:
    """Return a copy that differs in every byte of some tensors."""
    return {name: tensor + (int(name[1:]) in changed) for name, tensor in state.items()}


@pytest.mark.slow
@pytest.mark.parametrize("count", [8, 40])
def test_only_chunks_that_differ_are_fetched(
    make_transport: Make, make_proxy: Callable[..., Any], count: int
) -> None:
    state = new_state(count)
    into = with_changes(state, 1, 6)
    source = make_transport(chunk_bytes=256 * KB)
    source.publish("v", state)
    proxy = make_proxy(source.address, forward)
    seen: list[Progress] = []
    make_transport().fetch([proxy.address], "v", into, deadline_s=30, reuse=True, progress=seen.append)
    assert all(torch.equal(into[name], state[name]) for name in state)
    assert 2 * MB <= proxy.bytes_sent < 2 * MB + 100 * KB
    assert seen[-1].bytes_done == count * MB


@pytest.mark.slow
def test_a_state_that_differs_everywhere_is_fetched_whole(make_transport: Make) -> None:
    state = new_state(40)
    into = with_changes(state, *range(40))
    source = make_transport(chunk_bytes=256 * KB)
    source.publish("v", state)
    make_transport().fetch([source.address], "v", into, deadline_s=30, reuse=True)
    assert all(torch.equal(into[name], state[name]) for name in state)


def test_equal_bytes_with_different_strides_or_aliases_are_not_wrongly_reused(
    make_transport: Make, assert_same: Same
) -> None:
    """Memory that equals the source's bytes is reused only if that alone makes every tensor correct."""
    square = torch.randn(300, 300)
    state = {"a": square, "b": square.view(-1), "c": torch.randn(300, 300)}
    into = {
        "a": square.clone(),
        "b": torch.zeros(90_000),
        "c": state["c"].clone().t().contiguous().t(),
    }
    into["c"].zero_()
    source = make_transport(chunk_bytes=64 * KB)
    source.publish("v", state)
    make_transport().fetch([source.address], "v", into, deadline_s=30, reuse=True)
    for name, tensor in state.items():
        assert torch.equal(into[name], tensor), name


@pytest.mark.slow
def test_a_fetch_that_failed_half_way_is_resumed(
    make_transport: Make, make_proxy: Callable[..., Any]
) -> None:
    state = new_state(40)
    into = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    source = make_transport(chunk_bytes=256 * KB)
    source.publish("v", state)

    def until_half(proxy: Any, before: int, data: bytes) -> bytes | None:
        return data if proxy.bytes_sent < 20 * MB else None

    broken, whole = make_proxy(source.address, until_half), make_proxy(source.address, forward)
    with pytest.raises(SourceError):
        make_transport().fetch([broken.address], "v", into, deadline_s=30)
    make_transport().fetch([whole.address], "v", into, deadline_s=30, reuse=True)
    assert all(torch.equal(into[name], state[name]) for name in state)
    assert broken.bytes_sent + whole.bytes_sent < 44 * MB


@pytest.mark.slow
def test_a_source_that_vanishes_while_chunks_are_compared_is_an_error_at_once(
    make_transport: Make, make_proxy: Callable[..., Any]
) -> None:
    state = new_state(40)
    source = make_transport(chunk_bytes=4 * KB)
    source.publish("v", state)

    def until_some(proxy: Any, before: int, data: bytes) -> bytes | None:
        return data if proxy.bytes_sent < 60_000 else None  # The checksums total 160 kB.

    proxy = make_proxy(source.address, until_some)
    into = {name: tensor.clone() for name, tensor in state.items()}
    with pytest.raises(SourceError):
        make_transport(stall_s=0.3).fetch([proxy.address], "v", into, deadline_s=30, reuse=True)


def test_a_process_group_carries_only_the_tensors_that_differ() -> None:
    state = new_state()
    into = with_changes(state, 1, 6)
    groups = make_groups(3)
    first, second, joiner = (member_of(group, chunk_bytes=256 * KB) for group in groups)
    with first, second, joiner:
        for source in (first, second):
            source.publish("v", state)
        joiner.fetch([first.address, second.address], "v", into, deadline_s=30, reuse=True)
    assert all(torch.equal(into[name], state[name]) for name in state)
    assert 2 * MB <= sum(group.bytes_sent for group in groups) < 2 * MB + KB
