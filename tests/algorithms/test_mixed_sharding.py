"""Replica groups with different numbers of ranks train one model."""

from __future__ import annotations

import json
from collections import Counter
from itertools import chain
from pathlib import Path

import pytest

from tests.algorithms import mixed_sharding_cases as cases
from tests.algorithms.hsdp_world import World


@pytest.mark.slow
def test_groups_of_two_two_and_one_ranks_hold_equal_states(tmp_path: Path, etcd_url: str) -> None:
    """Weights and moments are bitwise equal, and the step in which the small group dies is committed.

    All groups take the same number of samples, and each sample is used once.
    """
    world = World(tmp_path, etcd_url, ranks=(2, 2, 1))
    try:
        *survivors, _ = world.run(cases.lose_a_small_group, tmp_path)
    finally:
        world.close()
    for apart, committed, states in survivors:
        assert 0 < apart < 1e-6
        assert all(committed)
        assert states[-3:] == survivors[0][2][-3:]
    taken = [json.loads(path.read_text()) for path in tmp_path.glob("samples.*")]
    assert {len(samples) for samples in taken} == {2, 4}
    assert max(Counter(chain.from_iterable(taken)).values()) == 1
    by_step: dict[str, list[str]] = {}
    for path in tmp_path.glob("state.*"):
        by_step.setdefault(path.suffix, []).append(path.read_text())
    assert all(len(set(found)) == 1 for found in by_step.values())
    assert sum(len(found) == 3 for found in by_step.values()) == 4, "steps that all three have made together"


@pytest.mark.slow
def test_a_group_that_was_killed_comes_back_with_another_number_of_ranks(
    tmp_path: Path, etcd_url: str
) -> None:
    """It recovers from shards with a different layout, and then takes part in training."""
    world = World(tmp_path, etcd_url, ranks=(2, 2, 1))
    try:
        first, second, _, _, smaller = world.run(cases.come_back_smaller, tmp_path)
    finally:
        world.close()
    assert first == second == smaller
