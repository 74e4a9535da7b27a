"""ftkit creates an NCCL communicator only while the script's own communicators are idle (H8)."""

from __future__ import annotations

from contextlib import closing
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
    with closing(World(tmp_path, etcd_url, groups=3, ranks=2, device=device)) as world:
        survivors = world.run(cases.death_in_backward, device, tmp_path)[:4]
    for told in survivors:
        assert all(told["committed"]), "the step is still salvaged"
        for step, calls in enumerate(told["calls"]):
            assert "reduce on the salvager" not in calls
            if step == cases.FAULT_STEP:
                assert calls[:3] == ["last layer", "create", "reduce"]
            elif step == 0:  # The initial heal has created it.
                assert calls[:2] == ["create", "reduce"]
            else:
                assert calls[0] == "reduce", "later steps overlap the all-reduce with the backward pass"
    assert [told["weights"] for told in survivors[:2]] == [told["weights"] for told in survivors[2:]]


@pytest.mark.extended
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_a_heal_creates_the_communicator_between_the_callbacks_of_the_state(
    device: str, tmp_path: Path, etcd_url: str
) -> None:
    """The transfer hides the initialization, but a callback may run the script's own collectives."""
    with closing(World(tmp_path, etcd_url, groups=2, ranks=2, device=device)) as world:
        for number, calls in enumerate(world.run(cases.first_heal, device)):
            following = ["load", "forward"] if number >= 2 else ["forward", "reduce"]
            assert calls[calls.index("create") - 1 :][:5] == ["save", "create", "created", *following]


@pytest.mark.parametrize(
    "device", [pytest.param("cpu", marks=pytest.mark.extended), pytest.param("cuda", marks=pytest.mark.gpu)]
)
def test_a_death_while_the_communicator_is_created_costs_no_step(
    device: str, tmp_path: Path, etcd_url: str
) -> None:
    """The training thread is waiting for the communicator, and must create the next quorum's instead."""
    with closing(World(tmp_path, etcd_url, groups=3, ranks=2, device=device)) as world:
        survivors = world.run(cases.death_at_the_gate, device)[:4]
    assert [(told["committed"], told["members"]) for told in survivors] == [(True, 2)] * 4
    assert survivors[:2] == survivors[2:]


@pytest.mark.gpu
def test_an_allreduce_of_the_script_does_not_wait_for_the_backward_pass(
    tmp_path: Path, etcd_url: str
) -> None:
    """The script may need the result to compute its loss, so the communicator must be created earlier."""
    with closing(World(tmp_path, etcd_url, groups=2, ranks=2, device="cuda")) as world:
        assert world.run(cases.early_allreduce) == [0.5] * 4
