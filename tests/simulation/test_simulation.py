"""Simulate thousands of jobs under faults, and check that the invariants hold and each job recovers."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ftkit.core import quorum
from tests.simulation import trainer
from tests.simulation.faults import KINDS, Fault
from tests.simulation.replica import Job
from tests.simulation.run import (
    POLICY,
    Schedule,
    draw_any,
    draw_end,
    draw_evaluation,
    draw_flap,
    draw_hang,
    draw_hang_among_faults,
    draw_last_holder,
    draw_late_start,
    draw_lives,
    draw_outage,
    draw_planned,
    draw_questions,
    draw_refusals,
    draw_schedule,
    draw_start,
    draw_takeover,
    draw_wipe,
    run,
)

BLOCK = 125


@pytest.mark.parametrize("block", [0, *(pytest.param(n, marks=pytest.mark.extended) for n in range(1, 16))])
@pytest.mark.slow
def test_no_schedule_breaks_an_invariant(block: int) -> None:
    """Check I1 to I10 on random schedules. `scripts/simulate.py` runs any number of further schedules."""
    for seed in range(block * BLOCK, (block + 1) * BLOCK):
        outcome = run(draw_any(seed))
        assert not outcome.violation, f"python scripts/simulate.py --seed {seed}: {outcome.violation}"


@pytest.mark.parametrize(
    "seed",
    [
        121,
        5013276,
        5044721,
        5050423,
        6022073,
        7018859,
        7038337,
        7043716,
        8017473,
        8122564,
        30000265,
        30001484,
        30004075,
        30012393,
        30014041,
        30014265,
        93013066,
        501214198,
        501506081,
        720031625,
        720004651,
        900010186,
        951035478,
    ],
)
def test_rare_schedules_that_once_failed_still_pass(seed: int) -> None:
    """Replay rare schedules that once broke an invariant.

    They cover keepers that are replaced in a planned change or after a long silence, replicas that are
    excluded while suspended, watches that lag for a long time, a planned quorum that is replaced while the
    ranks enter it, an abort or an outdated quorum that is written after etcd has lost its data, and a hung
    rank whose neighbor moves on after the quorum has failed.
    """
    assert not run(draw_any(seed)).violation


@pytest.mark.parametrize(
    "draw",
    [
        draw_outage,
        draw_wipe,
        draw_takeover,
        draw_late_start,
        draw_planned,
        draw_lives,
        draw_questions,
        draw_start,
        draw_end,
        draw_flap,
        draw_hang,
        draw_hang_among_faults,
        draw_evaluation,
        draw_last_holder,
        draw_refusals,
    ],
)
@pytest.mark.parametrize(
    "seeds", [range(20), pytest.param(range(20, 150), marks=pytest.mark.extended)], ids=["first", "more"]
)
@pytest.mark.slow
def test_no_special_schedule_breaks_an_invariant(draw, seeds: range) -> None:  # type: ignore[no-untyped-def]
    """The scenarios behind I3, I7 and I8 are rare in random schedules, so they are drawn more often here."""
    for seed in seeds:
        outcome = run(draw(seed))
        assert not outcome.violation, f"{draw.__name__}({seed}): {outcome.violation}"


faults = st.builds(
    Fault,
    at=st.floats(0.5, 8.0),
    what=st.sampled_from([k for k in KINDS if k != "wipe"]),
    who=st.integers(0, 4),
    seconds=st.floats(0.1, 9.0),
)
schedules = st.builds(
    Schedule,
    seed=st.integers(0, 9),
    num_replicas=st.integers(1, 4),
    faults=st.lists(faults, max_size=3).map(lambda f: tuple(sorted(f))),
)


@given(schedules)
@settings(max_examples=150, suppress_health_check=list(HealthCheck))
@pytest.mark.slow
def test_no_short_schedule_breaks_an_invariant(schedule: Schedule) -> None:
    """Random seeds find more violations, but hypothesis shrinks them to shorter schedules."""
    outcome = run(schedule)
    assert not outcome.violation, outcome.violation


def test_equal_seeds_give_equal_traces() -> None:
    """A failing seed is useful only if the failure is reproducible."""
    for seed in (5, 29, 77):
        first, second = (run(draw_any(seed), keep_story=True) for _ in range(2))
        assert first.story == second.story
        assert first.num_events == second.num_events


@pytest.mark.parametrize("num", [1, 2, 3, 5])
def test_without_faults_there_are_as_few_quorums_as_arrivals_and_no_step_fails(num: int) -> None:
    """There is no livelock: a replica in a working quorum does not request another quorum."""
    for seed in range(10):
        outcome = run(Schedule(seed=seed, num_replicas=num))
        assert not outcome.violation
        assert outcome.num_quorums <= num
        assert outcome.checks is not None
        assert outcome.checks.num_failed == 0


@pytest.mark.slow
def test_a_join_delays_a_large_job_only_by_the_state_transfer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next quorum forms while the members compute, regardless of their number."""
    monkeypatch.setattr(trainer, "COMPUTE_S", (4.9, 5.0))
    commits: list[float] = []

    def note(job: Job) -> None:
        commits.extend(when for life in job.checks.lived.values() for when in life.commits.values())

    outcome = run(Schedule(seed=1, num_replicas=200, window=40.0, expect="planned"), watch=note)
    assert not outcome.violation
    assert outcome.num_quorums == 2, "some replicas were training when the others joined"
    commits.sort()
    longest = max(later - earlier for earlier, later in itertools.pairwise(commits))
    assert 5.0 < longest < 5.0 + trainer.HEAL_MOST_S + 0.1


def test_a_step_without_a_membership_change_sends_no_etcd_request() -> None:
    """This is why the load on etcd does not depend on the step rate."""
    seen: list[tuple[int, int]] = []

    def measure(job: Job) -> None:
        for _ in range(2):
            commits = sum(t.num_commits for t in job.trainers())
            seen.append((job.etcd.num_requests, commits))
            job.world.run(job.world.now + 30.0)

    assert not run(Schedule(seed=3, num_replicas=3), watch=measure).violation
    (requests, commits), (requests_later, commits_later) = seen
    assert requests_later == requests
    assert commits_later > commits + 300


def test_a_member_that_cannot_reach_etcd_stops_before_it_may_be_replaced() -> None:
    """Check I3: an isolated member stops committing before its peers may replace it."""
    faults = (Fault(3.0, "cut", 0, 15.0), Fault(3.5, "join"))
    outcome = run(Schedule(seed=0, num_replicas=1, faults=faults, window=20.0), keep_story=True)
    assert not outcome.violation
    fenced = next(when for when, _, what in outcome.story if "no word from etcd" in what)
    replaced = next(
        when for when, who, what in outcome.story if who == "etcd" and what.startswith("quorum 2")
    )
    assert 3.0 + POLICY.outage_grace <= fenced < replaced


@pytest.mark.parametrize("who", [0, 1])
def test_a_member_that_the_others_cannot_reach_does_not_hold_them_up(
    who: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """I6: all replicas reach etcd, so no lease expires. Without this rule no replica would commit."""

    def commits_meanwhile() -> int:
        fault = Fault(3.0, "island", who, 30.0)
        outcome = run(Schedule(seed=1, num_replicas=3, faults=(fault,), window=45.0), keep_story=True)
        assert not outcome.violation
        assert outcome.checks is not None
        lived = outcome.checks.lived.values()
        return sum(12.0 < when < 32.0 for life in lived for when in life.commits.values())

    assert commits_meanwhile() > 50
    monkeypatch.setattr(quorum, "_within_reach", lambda candidates, chosen, old, policy: chosen)
    assert commits_meanwhile() == 0


@pytest.mark.slow
def test_the_simulation_exercises_the_events_that_it_should_cover() -> None:
    """A simulation in which nothing happens proves nothing."""
    tales = [what for seed in range(250) for _, _, what in run(draw_any(seed), keep_story=True).story]
    for happening in (
        "hears of quorum",
        "salvages its step",
        "healed to",
        "finds that",
        "no word from etcd for too long",
        "the optimizer raised",
        "heal: no source is left",
        "stands still",
        "as planned",
        "is gone: SIGKILL",
        "was started again",
        "superseded by quorum",
        "keeper is killed",
        "back without its data",
    ):
        assert any(happening in tale for tale in tales), happening


def test_a_trace_can_be_printed() -> None:
    """The trace of a failing seed must be readable."""
    outcome = run(draw_schedule(1), keep_story=True)
    assert "wants a quorum" in str(outcome)
    assert str(outcome).endswith("all is well")
