"""Sharded models that are averaged over replica groups match one process that has all samples."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.pipelining import Schedule1F1B, ScheduleGPipe

import ftkit
from tests.algorithms import heal_cases
from tests.algorithms import hsdp_cases as cases
from tests.algorithms.hsdp_world import World


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory, etcd_url: str) -> Iterator[World]:
    """Two groups of two ranks."""
    made = World(tmp_path_factory.mktemp("world"), etcd_url, groups=2, ranks=2)
    yield made
    made.close()


@pytest.mark.parametrize(
    ("shard", "shares"),
    [(cases.shard_by_fsdp, 4), (cases.shard_by_tensors_and_fsdp, 2), (cases.shard_on_two_meshes, 2)],
)
@pytest.mark.slow
def test_averages_match_one_process_with_all_samples(
    world: World, shard: Callable[..., Any], shares: int
) -> None:
    for distances in world.run(cases.gradients, shard, shares, (1, 3, 1)):
        assert max(distances) < 1e-6, distances


@pytest.mark.slow
def test_gradients_can_be_summed_in_another_dtype(world: World) -> None:
    assert set(world.run(cases.summed_in, None)) == {1 + 2**-10}
    assert set(world.run(cases.summed_in, torch.bfloat16)) == {1.0}


@pytest.mark.parametrize(
    ("use", "make", "why"),
    [
        (ftkit.replicate, cases.by_fsdp1, "1 is wrapped in FullyShardedDataParallel"),
        (ftkit.replicate, cases.over_all_groups, "weight is spread over the ranks"),
        (ftkit.Optimizer, cases.moments_over_all_groups, "several replicas"),
    ],
)
@pytest.mark.slow
def test_models_that_cannot_be_averaged_or_healed_are_refused_by_name(
    world: World, use: Callable[..., Any], make: Callable[[], Any], why: str
) -> None:
    """In the last two cases, the process group spans ranks that are separate replica groups."""
    assert all(why in text for text in world.run(cases.refusal, use, make, group_world_size=1, group_rank=0))


@pytest.mark.parametrize("way", [cases.by_no_sync, cases.by_no_all_reduce, cases.by_no_gradient_sync])
@pytest.mark.slow
def test_micro_batches_are_averaged_once(world: World, way: Callable[..., Any]) -> None:
    """FSDP2's own switches have the same effect as in torch's HSDP."""
    for apart, early in world.run(cases.micro_batches, way):
        assert apart < 1e-6
        assert early == 0


@pytest.mark.parametrize(
    ("schedule", "sharded"), [(ScheduleGPipe, True), (Schedule1F1B, True), (Schedule1F1B, False)]
)
@pytest.mark.slow
def test_a_pipelines_stages_are_averaged_after_its_schedule(
    world: World, schedule: type[Any], sharded: bool
) -> None:
    """In a pipeline, FSDP2 produces gradients outside of autograd, and the schedule scales them later."""
    for distances in world.run(cases.pipeline, schedule, sharded):
        assert max(distances) < 1e-6, distances


@pytest.mark.parametrize(
    ("bug", "patience_s", "ready"), [(cases.no_bug, 30.0, True), (cases.last_bucket_leaves_early, 2.0, False)]
)
@pytest.mark.slow
def test_a_rank_does_not_wait_for_other_groups_within_its_backward_pass(
    world: World, tmp_path: Path, bug: Callable[..., None], patience_s: float, ready: bool
) -> None:
    """H1: during the pass, the other ranks of its group wait for it in the script's collectives."""
    found = world.run(cases.planted, bug, cases.wait_for_the_other_group, tmp_path / "told", patience_s)
    assert all(found) == ready


@pytest.mark.parametrize(
    ("bug", "intact"), [(cases.no_bug, True), (cases.averages_are_always_handed_out, False)]
)
@pytest.mark.slow
def test_a_failed_step_leaves_the_groups_own_gradients_in_place(
    tmp_path: Path, etcd_url: str, bug: Callable[..., None], intact: bool
) -> None:
    """H3: the gradients stay finite, so a script that stops on NaN does not stop when a peer dies."""
    world = World(tmp_path, etcd_url, groups=2, ranks=2)
    try:
        *survivors, _, _ = world.run(cases.planted, bug, cases.lose_a_group, tmp_path, True)
    finally:
        world.close()
    for found, committed in survivors:
        assert found == intact
        assert committed.count(False) == 1


@pytest.mark.slow
def test_the_step_in_which_a_group_dies_is_committed_by_the_others(tmp_path: Path, etcd_url: str) -> None:
    world = World(tmp_path, etcd_url, groups=2, ranks=2)
    try:
        *survivors, _, _ = world.run(cases.lose_a_group, tmp_path, False)
    finally:
        world.close()
    assert all(all(committed) for _, committed in survivors)


@pytest.mark.slow
def test_an_interrupted_backward_pass_costs_one_step(tmp_path: Path, etcd_url: str) -> None:
    """The peers wait for its remaining buckets, and would add any other tensor to their gradients."""
    world = World(tmp_path, etcd_url, groups=2, ranks=1)
    try:
        for go_on, report in ((True, False), (True, True), (False, False), (False, True)):
            (num_sent, *first), (_, *second) = world.run(cases.catch_in_backward, go_on, report)
            assert num_sent > 0
            assert first == second
            assert first[0] == [True, False, True, True]
    finally:
        world.close()


@pytest.mark.slow
def test_fully_shard_shards_each_block_and_averages(world: World) -> None:
    found = world.run(cases.shard_in_one_call)
    assert [sorted(sizes) for sizes, _ in found] == [[4, 4, 5]] * 4
    assert [writes for _, writes in found] in ([True, True, False, False], [False, False, True, True])


def test_a_parameter_that_a_pipeline_does_not_use_is_not_updated(world: World) -> None:
    """Its gradient never arrives, and the other gradients must not wait for it."""
    assert world.run(cases.forgotten_parameter) == [False] * 4


@pytest.mark.slow
def test_ranks_of_the_data_mesh_split_the_samples_and_other_ranks_read_the_same_ones(world: World) -> None:
    split = world.run(cases.read, True)
    assert len({i for samples in split for i in samples}) == 16
    first, second, third, fourth = world.run(cases.read, False)
    assert first == second
    assert third == fourth
    assert not set(first) & set(third)


@pytest.mark.parametrize(
    ("callbacks", "kind"),
    [
        (heal_cases.live_state, torch.optim.AdamW),
        (heal_cases.live_state, torch.optim.SGD),
        (heal_cases.state_by_torch, torch.optim.AdamW),
        (heal_cases.state_by_torch, torch.optim.SGD),
        (heal_cases.whole_state, torch.optim.AdamW),  # torch cannot load a full state that has no tensors
    ],
)
@pytest.mark.slow
def test_a_joining_group_gets_a_bit_identical_state(
    world: World, tmp_path: Path, callbacks: Callable[..., Any], kind: type[torch.optim.Optimizer]
) -> None:
    """This covers weights and moments, every way of saving them, and a joiner without initial weights."""
    first, second, *joined = world.run(heal_cases.join, tmp_path, callbacks, kind)
    assert joined == [first, second]


@pytest.mark.slow
def test_ranks_of_a_group_load_the_state_together_or_not_at_all(world: World, tmp_path: Path) -> None:
    """H5: a callback may use the group's collectives, and would hang if one rank did not call it."""
    join = (heal_cases.join, tmp_path, heal_cases.load_together, torch.optim.SGD)
    first, second, *joined = world.run(cases.planted, heal_cases.one_rank_receives_nothing, *join)
    assert joined == [first, second]


@pytest.mark.slow
def test_a_group_survives_a_comparison_that_fails_on_only_one_rank(world: World, tmp_path: Path) -> None:
    """A peer that dies in a vote may have answered one rank. The group must not die of that difference."""
    join = (heal_cases.join, tmp_path, heal_cases.live_state, torch.optim.SGD)
    first, second, *joined = world.run(cases.planted, heal_cases.one_rank_loses_a_vote, *join)
    assert joined == [first, second]


@pytest.mark.slow
@pytest.mark.extended
def test_tensor_parallelism_under_fsdp_is_averaged_and_healed(tmp_path: Path, etcd_url: str) -> None:
    """Two groups have 2 x 2 ranks each, and FSDP and tensor parallelism shard the same dimension."""
    world = World(tmp_path, etcd_url, groups=2, ranks=4)
    try:
        for distances in world.run(cases.gradients, cases.shard_by_tensors_and_fsdp, 4, (1, 1)):
            assert max(distances) < 1e-6, distances
        found = world.run(
            heal_cases.join,
            tmp_path,
            heal_cases.live_state,
            torch.optim.AdamW,
            cases.shard_by_tensors_and_fsdp,
        )
        assert found[:4] == found[4:]
    finally:
        world.close()


@pytest.mark.slow
def test_a_distributed_checkpoint_keeps_the_local_training_state_of_each_rank(
    tmp_path: Path, etcd_url: str
) -> None:
    """torch saves a key that all ranks share only once. Global parameters and data must still resume."""
    world = World(tmp_path, etcd_url, groups=1, ranks=2)
    try:
        before, after = (world.run(cases.train_locally, tmp_path / "checkpoint") for _ in range(2))
    finally:
        world.close()
    assert [part for part, _ in after] == [part for part, _ in before]
    assert sorted(i for _, seen in before + after for i in seen) == list(range(64))


@pytest.mark.slow
def test_a_sampler_with_all_data_is_divided_under_fsdp_and_refused_under_tensor_parallelism(
    world: World,
) -> None:
    found = world.run(cases.read_with_whole_sampler, True)
    assert sorted(number for own in found for number in own) == [*range(8)]
    assert all("as tensor_parallel" in text for text in world.run(cases.read_with_whole_sampler, False))


@pytest.mark.slow
def test_with_a_plan_the_filler_of_a_shorter_share_adds_no_gradient(world: World) -> None:
    assert world.run(cases.run_uneven_shares) == [[(1 + 4) / 2, 2 / 2]] * 4
