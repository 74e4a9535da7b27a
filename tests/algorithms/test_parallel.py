"""Any parallelism within a group needs only one ftkit call, on CPUs over gloo and on GPUs over NCCL."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.algorithms import parallel_cases as cases
from tests.algorithms.hsdp_world import World

pytestmark = pytest.mark.slow

Live = Callable[..., list[dict[str, Any]]]
DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)]
IN_EVERY_CHECK = ("fsdp", "tensors", "experts", "context", "1F1B+fsdp")
"""Each kind of parallelism once. The other ways differ only in the schedule of the pipeline."""
WAYS = [
    pytest.param(way, marks=() if way in IN_EVERY_CHECK else pytest.mark.extended)
    for way in cases.WAYS
    if way not in ("whole", "offloaded", *cases.SCHEDULES[1:])  # These schedules run together with FSDP.
]


@pytest.fixture
def live(tmp_path: Path, etcd_url: str) -> Live:
    """Return a function that runs `cases.life` with given group sizes and returns the survivors' results."""

    def run(way: str, device: str, *ranks: int) -> list[dict[str, Any]]:
        world = World(tmp_path, etcd_url, ranks=ranks, device=device)
        try:
            survivors = world.run(cases.life, way, device, tmp_path)[ranks[0] :]
        finally:
            world.close()
        for told in survivors:
            assert all(told["committed"])
            assert told["apart"] < 1e-5, "gradients, and their norm, are those of one process with all rows"
        return survivors

    return run


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("way", WAYS)
def test_a_group_heals_and_another_dies_without_a_lost_step(live: Live, way: str, device: str) -> None:
    states = [told["state"] for told in live(way, device, 2, 2, 2)]
    assert states[:2] == states[2:]


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize(
    ("way", "ranks"),
    [
        pytest.param("whole", (1, 1, 1), marks=pytest.mark.extended),
        ("fsdp", (2, 2, 1)),
        pytest.param("Interleaved1F1B+fsdp", (4, 4), marks=pytest.mark.extended),
    ],
)
def test_recovery_works_with_other_numbers_of_ranks(
    live: Live, way: str, ranks: tuple[int, ...], device: str
) -> None:
    live(way, device, *ranks)


@pytest.mark.gpu
def test_recovery_works_with_gradients_that_fsdp_keeps_on_the_host(live: Live) -> None:
    live("offloaded", "cuda", 2, 2, 2)
