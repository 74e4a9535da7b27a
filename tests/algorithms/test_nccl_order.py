"""ftkit creates an NCCL communicator only while the script's own communicators are idle (H8)."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.algorithms import order_cases as cases
from tests.algorithms.hsdp_world import World

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_a_sharded_group_creates_its_communicator_after_the_backward_pass(
    device: str, tmp_path: Path, etcd_url: str
) -> None:
    """NCCL may deadlock if a communicator is created, or used by another thread, alongside FSDP2's."""
    world = World(tmp_path, etcd_url, groups=3, ranks=2, device=device)
    try:
        survivors = world.run(cases.death_in_backward, device, tmp_path)[:4]
    finally:
        world.close()
    for told in survivors:
        assert all(told["committed"]), "the step is still salvaged"
        for step, calls in enumerate(told["calls"]):
            assert "reduce on the salvager" not in calls
            if step in (0, cases.FAULT_STEP):
                assert calls[:3] == ["last layer", "create", "reduce"]
            else:
                assert calls[0] == "reduce", "later steps overlap the all-reduce with the backward pass"
    assert [told["weights"] for told in survivors[:2]] == [told["weights"] for told in survivors[2:]]
