"""Tests of the lifecycle state machine of one replica group, without real processes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ftkit.errors import SICK_EXIT
from ftkit.launcher.group import Action, Effect, GroupMachine, Phase, restart_delay
from ftkit.launcher.spec import LaunchSpec


def machine(num_ranks: int = 1, least_ranks: int | None = None, **policy: float) -> GroupMachine:
    """Return a group whose restart delays have no jitter."""
    spec = LaunchSpec(
        argv=("true",),
        num_groups=1,
        nproc=num_ranks,
        min_nproc=least_ranks,
        **{"grace_s": 10.0, **policy},  # type: ignore[arg-type]
    )
    group = GroupMachine(spec, 0, uniform=lambda: 0.5, now=0.0)
    group.joined = True
    return group


def acts(effects: list[Effect]) -> list[Effect]:
    return [e for e in effects if isinstance(e, Action)]


def test_a_group_starts_immediately() -> None:
    assert machine().tick(0.0) == [Action.SPAWN]


def test_the_failure_of_a_rank_stops_the_others_and_restarts_the_group() -> None:
    """Each rank holds a shard of the model, so the other ranks cannot continue without it."""
    group = machine(3)
    group.tick(0.0)
    assert acts(group.rank_exited(1, 5, 1.0)) == [Action.TERMINATE]
    assert acts(group.rank_exited(0, -15, 1.1)) == []
    assert acts(group.tick(2.0)) == []
    assert acts(group.tick(6.0)) == [Action.KILL], "the grace of the other ranks is over"
    group.rank_exited(2, -9, 6.1)
    assert group.phase is Phase.WAITING
    assert acts(group.tick(7.0)) == []
    assert acts(group.tick(7.2)) == [Action.SPAWN]


def test_a_rank_that_fails_repeatedly_is_dropped() -> None:
    """The rank's GPU may be broken, and the remaining ranks can hold the whole model."""
    group, now = machine(3, least_ranks=2), 0.0
    left = []
    for _ in range(4):
        group.tick(now)
        left.append([*group.kept_ranks])
        group.rank_exited(1, 1, now + 1)
        for rank in {*range(len(group.kept_ranks))} - {1}:
            group.rank_exited(rank, -15, now + 1)
        now += 100.0
    assert left == [[0, 1, 2], [0, 1, 2], [0, 2], [0, 2]]


def test_the_group_exits_with_the_code_of_the_rank_that_failed_first() -> None:
    """The other ranks die from the launcher's SIGTERM, and their code 143 would hide the cause."""
    group = machine(2, max_restarts=0)
    group.tick(0.0)
    group.rank_exited(1, 7, 1.0)
    group.rank_exited(0, -15, 1.1)
    assert group.exit_code == 7


def test_ranks_may_finish_one_after_the_other() -> None:
    group = machine(2)
    group.tick(0.0)
    assert acts(group.rank_exited(0, 0, 1.0)) == []
    group.rank_exited(1, 0, 9.0)
    assert group.phase is Phase.OVER
    assert group.exit_code == 0


def test_stop_allows_one_grace_period_and_then_kills() -> None:
    group = machine()
    group.tick(0.0)
    assert acts(group.stop(5.0)) == [Action.TERMINATE]
    assert acts(group.stop(14.0)) == [], "asking again does not prolong it"
    assert acts(group.tick(15.0)) == [Action.KILL]
    group.rank_exited(0, -9, 15.1)
    assert group.exit_code == 137


def test_a_second_stop_kills_at_once() -> None:
    group = machine()
    group.tick(0.0)
    group.stop(5.0)
    assert acts(group.stop(5.1, at_once=True)) == [Action.KILL]


def test_stop_cancels_a_pending_restart() -> None:
    group = machine()
    group.tick(0.0)
    group.rank_exited(0, 4, 1.0)
    group.stop(1.5)
    assert group.phase is Phase.OVER
    assert group.exit_code == 4
    assert acts(group.tick(100.0)) == []


def test_a_message_says_what_happened_and_what_follows() -> None:
    group = machine()
    group.tick(0.0)
    [said] = group.rank_exited(0, -9, 2.0)
    assert said == "trainer-0: SIGKILL after 2.0 s; restart 1 of 10 in 1.0 s"


def test_only_a_crash_loop_has_to_wait_for_its_restart() -> None:
    """Each second of the delay is a second in which the job trains without this group."""
    group = machine(restarts_healthy_at_once=True)
    group.tick(0.0)
    group.rank_exited(0, -9, 100.0)
    assert group.tick(100.0) == [Action.SPAWN]
    group.rank_exited(0, -9, 110.0)
    assert group.due == 112.0


@pytest.mark.parametrize(("has_joined", "due"), [(True, 5.0), (False, 6.0)])
def test_the_first_failure_of_a_young_member_is_no_crash_loop(has_joined: bool, due: float) -> None:
    group = machine(restarts_healthy_at_once=True)
    group.joined = has_joined
    group.tick(0.0)
    group.rank_exited(0, -9, 5.0)
    assert group.due == due
    group.tick(due)
    group.rank_exited(0, -9, 10.0)
    assert group.due == 12.0


def ended(code: int, *, ran_s: float = 1.0, failures: int = 0, **policy: float) -> GroupMachine:
    """Return a group that exited with `code` after `failures` consecutive failures."""
    group, now = machine(**{"max_restarts": 3, **policy}), 0.0
    for ends_with, lasts_s in [*[(1, 1.0)] * failures, (code, ran_s)]:
        group.tick(now)
        group.rank_exited(0, ends_with, now + lasts_s)
        now += 100.0
    return group


@pytest.mark.parametrize("code", [1, 3, -9, -15, 137])
def test_a_failure_is_restarted_after_the_first_delay(code: int) -> None:
    group = ended(code)
    assert group.phase is Phase.WAITING
    assert group.due == 2.0


def test_a_configuration_error_is_final() -> None:
    """An invalid flag stays invalid, and restarts would bury its message under ten copies."""
    assert ended(2).exit_code == 2


def test_a_healthy_run_resets_the_restart_count() -> None:
    assert ended(1, failures=3).exit_code == 1
    assert ended(1, failures=3, ran_s=60.0).due == 361.0


def test_giving_up_names_the_flag_and_keeps_the_code() -> None:
    group = machine(max_restarts=1)
    group.tick(0.0)
    group.rank_exited(0, -9, 1.0)
    group.tick(10.0)
    [said] = group.rank_exited(0, -9, 11.0)
    assert isinstance(said, str)
    assert "--max-restarts" in said
    assert group.exit_code == 137


def test_a_script_that_never_joins_gets_fewer_restarts_unless_a_signal_killed_it() -> None:
    group, now = machine(), 0.0
    group.joined = False
    for code in (1, -9, 1):
        group.tick(now)
        [said] = group.rank_exited(0, code, now + 1.0)
        now += 100.0
    assert group.exit_code == 1
    assert "failed 3 times before it joined the job" in str(said)


def test_max_restarts_of_zero_means_never_and_minus_one_means_unlimited() -> None:
    assert ended(1, max_restarts=0).exit_code == 1
    assert ended(1, max_restarts=-1, failures=2000).phase is Phase.WAITING


@pytest.mark.parametrize(("code", "shown"), [(0, 0), (-9, 137), (1, 1), (-15, 0), (143, 0)])
def test_nothing_is_restarted_while_stopping(code: int, shown: int) -> None:
    """A group that is still importing has no SIGTERM handler yet, and has nothing to lose."""
    group = machine()
    group.tick(0.0)
    group.stop(1.0)
    group.rank_exited(0, code, 2.0)
    assert group.exit_code == shown


def test_delays_double_up_to_the_limit() -> None:
    spec = LaunchSpec(argv=("true",), num_groups=1, max_restart_delay_s=8.0)
    assert [restart_delay(spec, n, 0.5) for n in range(1, 7)] == [1, 2, 4, 8, 8, 8]


@given(st.integers(1, 10**6), st.floats(0, 1, exclude_max=True))
@pytest.mark.slow
def test_the_delay_with_jitter_is_bounded(restarts: int, uniform: float) -> None:
    spec = LaunchSpec(argv=("true",), num_groups=1, max_restart_delay_s=8.0)
    assert 0.75 <= restart_delay(spec, restarts, uniform) <= 8.0 * 1.25


@given(
    st.lists(
        st.tuples(st.sampled_from("etsk"), st.integers(0, 2), st.sampled_from([0, 0, 1, 2, -9])), max_size=60
    )
)
def test_whatever_happens_ranks_are_never_started_twice_and_the_end_is_final(
    script: list[tuple[str, int, int]],
) -> None:
    """Two concurrent runs of a group would compete for one replica id."""
    group, alive, now, over = machine(3), set[int](), 0.0, False
    for what, rank, code in script:
        now += 0.7
        if what == "e" and rank not in alive:
            continue
        alive -= {rank} if what == "e" else set()
        happens = {
            "e": lambda: group.rank_exited(rank, code, now),  # noqa: B023
            "t": lambda: group.tick(now),  # noqa: B023
            "s": lambda: group.stop(now),  # noqa: B023
            "k": lambda: group.stop(now, at_once=True),  # noqa: B023
        }
        for effect in happens[what]():
            if effect is Action.SPAWN:
                assert not alive
                assert not over
                alive = {0, 1, 2}
        over = over or group.phase is Phase.OVER
        assert (group.exit_code is not None) == over
        if over:
            assert not alive
        else:
            assert group.due is not None or alive


@pytest.mark.parametrize(
    ("most", "stuck", "num_starts"),
    [(10, "-sssssss", 4), (1, "ssssssss", 2), (10, "-ss-sss-", 7), (-1, "-sssssss", 8)],
)
def test_a_long_run_does_not_excuse_a_failure_that_repeats(most: int, stuck: str, num_starts: int) -> None:
    """A bug in the first validation comes later than `--healthy-after`, in every start."""
    group, starts = machine(max_restarts=most), 0
    while starts < len(stuck) and acts(group.tick(1000.0 * starts)):
        group.is_stuck = stuck[starts] == "s"
        group.rank_exited(0, 1, 1000.0 * starts + 500)
        starts += 1
    assert starts == num_starts


def test_an_excluded_group_is_not_restarted_even_if_another_rank_exits_first() -> None:
    group = machine(2, max_restarts=-1)
    group.tick(0.0)
    group.rank_exited(0, 1, 100.0)
    assert "bad gradients" in group.rank_exited(1, SICK_EXIT, 100.0)[-1]
    assert group.exit_code == SICK_EXIT
