"""One norm over meshes, stages and groups."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.algorithms import clip_cases
from tests.algorithms import hsdp_cases as cases
from tests.algorithms.hsdp_world import World


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory, etcd_url: str) -> Iterator[World]:
    """Two groups of two ranks."""
    made = World(tmp_path_factory.mktemp("world"), etcd_url, groups=2, ranks=2)
    yield made
    made.close()


@pytest.mark.parametrize("norm_type", [2.0, math.inf])
@pytest.mark.parametrize(
    ("shard", "shares"), [(cases.shard_by_tensors_and_fsdp, 2), (cases.shard_on_two_meshes, 2)]
)
@pytest.mark.slow
def test_the_norm_matches_a_single_process(
    world: World, shard: Callable[..., Any], shares: int, norm_type: float
) -> None:
    """torch's function refuses gradients on several meshes."""
    for norm, gradients in world.run(clip_cases.clip, shard, shares, norm_type):
        assert norm < 1e-6
        assert gradients < 1e-6


@pytest.mark.slow
def test_the_stages_of_a_pipeline_have_one_norm(world: World) -> None:
    assert world.run(clip_cases.clip_stages) == pytest.approx([5.0] * 4)


@pytest.mark.parametrize(("bug", "numbers"), [(cases.no_bug, 1), (clip_cases.each_group_has_its_own_norm, 2)])
@pytest.mark.slow
def test_groups_that_sum_in_different_orders_clip_by_the_same_norm(
    world: World, bug: Callable[..., None], numbers: int
) -> None:
    """H6: otherwise their weights diverge in the last bit."""
    assert len(set(world.run(cases.planted, bug, clip_cases.norms_that_part))) == numbers


@pytest.mark.slow
def test_clipping_averages_only_the_clipped_model_first(world: World) -> None:
    assert world.run(clip_cases.clip_in_the_middle) == [[1.5, -0.5]] * 4
