"""A pytest plugin that chooses what CI runs after `make quick`, with the commit's hash as the seed.

Every run has the remaining unit tests, the slow tests that are cheap or not measured yet (`times.py`), and
those in `ALWAYS`. The other slow tests are dealt into `SHARES` shares, and the seed chooses one. It also
chooses a few extended and long tests, so that a stale one is noticed without the nightly tier.
"""

from __future__ import annotations

import math
import random
from collections import Counter

import pytest

from tests import times

SHARES = 12
SAMPLED = 2
CHEAP_S = 0.5
SHORT_S, LONGEST_S = 400, 900
_ROW = "test_a_fixed_row_equals_plain_torch"
ALWAYS = {
    # Each of these guards against a wrong training result that no cheap test would notice.
    "test_a_head_that_only_one_replica_has_run_has_one_effect",
    "test_a_loop_that_changes_the_state_leaves_it_equal_on_all_replicas",
    "test_the_peers_of_a_trainer_that_misses_a_commit_share_their_tail_and_stop_together",
    "test_an_own_loop_that_misses_a_commit_runs_the_tail_with_its_peers",
    "test_a_joiner_in_a_validation_gets_the_rest_of_the_tail_under_a_framework",
    "test_a_save_in_the_last_step_of_a_trainers_epoch_loses_no_callback",
    "test_a_join_trains_as_plain_torch_whenever_a_script_changes_the_memory_format",
    "test_replicas_with_different_memory_formats_start_and_resume_as_plain_torch",
    "test_a_job_that_is_preempted_in_each_tail_ends_like_plain_torch",
    "test_an_optimizer_that_would_diverge_is_refused_at_setup",
    "test_every_rank_ends_as_under_ddp_after_a_restart",
    "test_one_group_trains_each_sample_once_with_any_loader_through_failures_and_resumes",
    "test_several_replicas_refuse_shares_by_name",
    "test_a_child_that_exits_neither_leaves_the_job_nor_saves",
    "test_a_sample_of_launches_trains_as_under_torchrun",
    "test_two_experiments_in_one_etcd_never_merge_and_none_succeeds_untrained",
    "test_replicas_whose_samplers_divide_the_data_all_stop_before_the_first_commit",
    "test_hooks_that_build_data_take_effect_once_through_several_resumes",
    "test_a_round_and_a_tail_survive_the_loss_of_a_replica",
    "test_a_frameworks_data_may_be_divided_by_the_jobs_rank_but_not_by_the_groups",
    "test_a_finished_run_that_gets_a_further_epoch_keeps_that_epochs_head",
    "test_lightning_survives_the_loss_of_a_replica_in_its_first_round",
    "test_data_that_is_sliced_by_replica_is_refused_before_the_first_commit",
    "test_torchs_ddp_does_not_overwrite_the_average_of_the_replicas",
    "test_a_resume_repeats_a_batch_that_was_left_between_two_updates",
    "test_a_finished_fit_that_gets_a_further_epoch_keeps_that_epochs_head",
    "test_a_minute_of_fresh_fault_points_finds_no_difference",
    "test_a_rank_without_a_lane_keeps_its_weight_in_a_new_quorum_between_two_updates",
    "test_a_replica_that_has_lost_its_snapshot_receives_that_of_its_peer",
    "test_a_replica_that_arrives_while_its_peer_loads_a_checkpoint_receives_that_state",
    "test_a_replica_that_thaws_as_it_begins_a_step_carries_no_step_into_the_next_epoch",
    "test_a_joiner_that_renews_its_loader_draws_the_numbers_of_the_jobs_next_head",
    "test_a_failed_step_is_undone_in_the_teacher_the_buffers_and_a_guarded_average",
    "test_the_script_clips_the_mean_over_all_planned_batches",
    "test_a_launched_writer_saves_all_steps_or_fails_the_job",
    "test_the_restarted_writer_saves_the_final_state[in the save--flags2]",
    f"{_ROW}[lanes-with-an-idle-rank-and-two-turns]",
    f"{_ROW}[random-batches-and-a-snapshot-that-one-replica-lacks]",
    f"{_ROW}[buffers-and-a-snapshot-that-one-replica-lacks]",
}
"""The functions and single cases that every share has."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share-seed", default="", help="chooses the share of the slow tests")


def pytest_report_header(config: pytest.Config) -> str:
    return f"share: `make share SAMPLE={config.option.share_seed}` runs the same tests"


def _has(item: pytest.Item, *markers: str) -> bool:
    return any(map(item.get_closest_marker, markers))


def _names(item: pytest.Item) -> set[str]:
    return {item.name, times.function_of(item.name)}


def limit_s(item: pytest.Item) -> float:
    """Return the time limit of a test."""
    marker = item.get_closest_marker("timeout")
    return float(marker.args[0] if marker else item.config.getini("timeout"))


def ordered(items: list[pytest.Item], seed: str) -> list[pytest.Item]:
    """Order the longer tests, so that the first few of them end in time.

    Of the tests with a limit above `SHORT_S`, only one is kept, and it comes first. A function with n cases
    is chosen as often as √n functions with one case.
    """
    cases = Counter(item.nodeid.partition("[")[0] for item in items)

    def position(item: pytest.Item) -> float:
        chance = random.Random(f"{seed} {item.nodeid}").random()
        return chance * math.sqrt(cases[item.nodeid.partition("[")[0]])

    items = sorted(items, key=position)
    first = [item for item in items if SHORT_S < limit_s(item) <= LONGEST_S][:1]
    return first + [item for item in items if limit_s(item) <= SHORT_S]


def choose(items: list[pytest.Item], seed: str) -> list[pytest.Item]:
    """Return the tests for a seed. The sampled ones come first, because one of them may take minutes."""
    longer = []
    chosen = []
    turn = random.Random(seed).randrange(SHARES)
    for item in items:
        if _has(item, "quick", "deploy"):
            continue
        if _names(item) & ALWAYS:
            chosen.append(item)
        elif _has(item, "extended", "long"):
            if not _has(item, "gpu", "timing"):
                longer.append(item)
        elif not _has(item, "slow") or times.of(item.nodeid).cost_s < CHEAP_S:
            chosen.append(item)
        else:
            turn += 1
            if turn % SHARES == 0:
                chosen.append(item)
    return ordered(longer, seed)[:SAMPLED] + chosen


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]) -> None:
    option = session.config.option
    is_narrowed = option.file_or_dir or option.keyword or option.ignore or session.testsfailed
    missing = ALWAYS.difference(*map(_names, items))
    if missing and not is_narrowed:
        raise pytest.UsageError(f"tests/share.py names tests that do not exist: {sorted(missing)}")
    items[:] = choose(items, option.share_seed)
