"""The fault plan. A failed run can be replayed only if the seed fully determines the plan."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.errors import ConfigError
from ftkit.lab import plan
from ftkit.lab.faults.kinds import ALL, DEFAULT, TABLE, TAKES_TWO


@given(seed=st.integers(0, 2**32), groups=st.integers(1, 8), every=st.floats(0.5, 20.0))
def test_the_seed_fully_determines_the_plan(seed: int, groups: int, every: float) -> None:
    one = plan(seed, seconds=100.0, groups=groups, every_s=every)
    assert one == plan(seed, seconds=100.0, groups=groups, every_s=every)
    assert [f.at for f in one] == sorted(f.at for f in one)
    for fault in one:
        assert 0 < fault.at < 100.0
        assert (fault.victim == -1) == (not TABLE[fault.kind].whom)
        assert fault.victim < groups
        assert fault.lasting >= 0
        assert 0 <= fault.chance <= 1
        assert groups > 2 or fault.kind not in TAKES_TWO


def test_a_longer_run_begins_like_a_shorter_one() -> None:
    """This lets a shorter run reproduce a failure that a soak test found."""
    short, long = plan(3, seconds=60.0), plan(3, seconds=600.0)
    assert long[: len(short)] == short


def test_every_kind_occurs_before_any_kind_repeats() -> None:
    faults = plan(5, seconds=1000.0)
    assert sorted(f.kind for f in faults[: len(DEFAULT)]) == sorted(DEFAULT)
    assert {f.kind for f in plan(5, seconds=1000.0, kinds=ALL)} == set(ALL)
    assert plan(5) != plan(6)


def test_a_blink_is_shorter_than_the_lease_and_a_freeze_longer() -> None:
    faults = plan(7, seconds=3000.0, lease_ttl=4.0)
    assert any(fault.kind == "blink" for fault in faults)
    assert any("freeze" in fault.kind for fault in faults)
    for fault in faults:
        if fault.kind == "blink":
            assert 0 < fault.lasting < 4.0
        if "freeze" in fault.kind:
            assert fault.lasting > 4.0


def test_an_unknown_kind_is_refused_by_name() -> None:
    with pytest.raises(ConfigError, match="earthquake"):
        plan(0, kinds=("earthquake",))
    with pytest.raises(ConfigError, match="two replicas"):
        plan(0, kinds=TAKES_TWO, groups=2)
    with pytest.raises(ConfigError, match="turmoil"):
        plan(0, turmoil=2.0)
