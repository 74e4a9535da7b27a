"""A joiner takes the stages that cost the whole job the least."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.core.join_plan import PATHS, Conditions, Stages, choose_stages, loss_s

SMALL_JOB = Conditions(num_members=2, step_s=1.0, work_s=0.8, warm_up_s=0.1, transfer_s=0.4, trained_s=0.4)
SLOW_LINK = {"transfer_s": 20.0, "trained_s": 20.0}
COPY, REHEARSAL = Stages(True), Stages(True, True)

CASES = {
    "few replicas": ({}, Stages()),
    "few replicas on a slow link": (SLOW_LINK, Stages()),
    "more replicas on a slow link": ({**SLOW_LINK, "num_members": 7}, Stages()),
    "many replicas": ({"num_members": 100, "warm_up_s": 2.0, "transfer_s": 2.0, "trained_s": 2.0}, REHEARSAL),
    "many replicas and a short heal": ({"num_members": 100, "warm_up_s": 2.0, "trained_s": 0.1}, REHEARSAL),
    "many replicas that would hardly notice a heal": ({"num_members": 100}, Stages()),
    "a member that has compiled with a warm cache": (
        {
            "num_members": 1,
            "step_s": 2.0,
            "warm_up_s": 5.0,
            "transfer_s": 8.0,
            "trained_s": 8.0,
            "compiles": True,
        },
        REHEARSAL,
    ),
    "a compiled model": ({"warm_up_s": 10.0}, REHEARSAL),
    "a frozen base model": ({"transfer_s": 20.0}, COPY),
    "a rehearsal that costs and gains almost nothing": (
        {"step_s": 0.01, "work_s": 0.01, "warm_up_s": 0.0, "transfer_s": 0.001, "trained_s": 0.001},
        Stages(),
    ),
    "a spare": ({"is_spare": True, "warm_up_s": 1.5}, REHEARSAL),
    "a first step near the timeout": (
        {**SLOW_LINK, "num_members": 1, "warm_up_s": 6.0, "timeout_s": 10.0},
        REHEARSAL,
    ),
    "the same with more time": ({**SLOW_LINK, "num_members": 1, "warm_up_s": 6.0}, Stages()),
}


@pytest.mark.parametrize("name", CASES)
def test_the_choice_fits_the_job(name: str) -> None:
    changes, expected = CASES[name]
    assert choose_stages(SMALL_JOB._replace(**changes)) == expected


@pytest.mark.parametrize("name", CASES)
def test_settings_overrule_the_estimate(name: str) -> None:
    for forced in itertools.product((None, False, True), repeat=2):
        if forced[0] is False and any(forced):  # The settings refuse this.
            continue
        stages = choose_stages(SMALL_JOB._replace(**CASES[name][0]), *forced)
        assert all(
            is_on == wanted for is_on, wanted in zip(stages, forced, strict=True) if wanted is not None
        )
        assert stages.copy_ahead or not any(stages)


def test_a_compilation_costs_all_replicas_unless_it_is_rehearsed() -> None:
    compiled = SMALL_JOB._replace(warm_up_s=SMALL_JOB.warm_up_s + 9)
    assert loss_s(Stages(), compiled) - loss_s(Stages(), SMALL_JOB) == pytest.approx(9)
    assert loss_s(REHEARSAL, compiled) - loss_s(REHEARSAL, SMALL_JOB) == pytest.approx(3)


def test_a_job_that_has_measured_no_step_yet_can_be_joined() -> None:
    assert choose_stages(Conditions(1, 0.0, 0.0, 0.0, 0.0, 0.0)) == Stages()


@given(st.integers(1, 1000), st.lists(st.floats(0, 25), min_size=5, max_size=5), st.booleans())
def test_each_chosen_stage_saves_time_that_a_user_would_notice(
    num: int, times: list[float], is_spare: bool
) -> None:
    found = Conditions(num, *times, is_spare=is_spare)
    chosen = choose_stages(found)
    for fewer in (path for path in PATHS if sum(path) < sum(chosen)):
        assert loss_s(fewer, found) - loss_s(chosen, found) >= 0.499
