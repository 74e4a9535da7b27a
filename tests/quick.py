"""Choose the tests of `make quick`: the fast unit tests, and one whole job for each main path.

A unit test is fast if all cases of its function together cost less than `FAST_S` (`times.py`).
"""

import pytest

from tests import times

FAST_S = 0.25
STATIC_CHECKS = (
    "tests/test_layers.py",
    "tests/test_private_interfaces.py",
    "tests/test_docs.py",
    "tests/test_reference.py",
)
"""Any change may break the unit tests of these files, so they run whatever they cost."""
COSTLY_FIXTURES = {"pool", "shards"}
"""These start processes that import torch. The stored times charge only their first test for that."""
LONGER_TIERS = {"slow", "extended", "long", "deploy"}
_PARITY = "test_ftkit_trains_the_same_model_as_torch"
_PLANNED = "test_an_absence_does_not_change_the_result"
MAIN_PATHS = {
    "fresh seeds": "test_no_schedule_of_this_commit_breaks_an_invariant",
    "fresh seeds with a plan": "test_each_planned_batch_counts_once_in_its_step_whoever_is_present[fresh]",
    "the README": "test_the_readmes_script_trains_on_three_replicas",
    "the commands": "test_a_job_can_be_launched_inspected_killed_and_drained",
    "a kill": "test_each_sample_is_trained_on_once_although_a_replica_is_killed_and_rejoins",
    "a plan and a kill": f"{_PLANNED}[torch_models-batch_norm_statistics]",
    "an expired lease": "test_a_frozen_group_is_evicted_after_its_lease_and_heals_when_it_resumes[host]",
    "a hang": "test_a_hung_replica_is_excluded_named_and_killed[backward-False]",
    "a preemption": "test_sigterm_leaves_at_a_boundary_without_a_lost_step",
    "a join": "test_the_others_wait_only_for_what_has_changed",
    "a total loss": "test_killing_everything_and_resuming_equals_an_undisturbed_run[plain]",
    "the loss of etcd's data": "test_the_quorum_is_restored_in_a_wiped_etcd",
    "FSDP2": "test_a_group_that_was_killed_comes_back_with_another_number_of_ranks",
    "DiLoCo": "test_a_killed_member_costs_the_others_no_inner_step[2-2]",
    "Lightning": f"{_PLANNED}[with_lightning-shuffled_epochs_hold_each_sample_once]",
    "Fabric": f"{_PARITY}[with_lightning-fabric_metrics_cover_all_replicas-kill]",
    "Trainer": f"{_PLANNED}[with_hugging_face-shuffled_epochs_hold_each_sample_once]",
    "Accelerate": f"{_PARITY}[with_hugging_face-accelerate_accumulates_clips_and_steps_the_schedule-kill]",
}


def mark(items, *, is_whole_suite):
    """Add the marker `quick`. A renamed test must not drop its path silently."""
    for item in items:
        is_unit_test = LONGER_TIERS.isdisjoint(marker.name for marker in item.iter_markers())
        is_fast = times.of(item.nodeid).cost_s < FAST_S or item.nodeid.startswith(STATIC_CHECKS)
        is_fast = is_fast and COSTLY_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
        if (is_unit_test and is_fast) or item.name in MAIN_PATHS.values():
            item.add_marker("quick")
    if is_whole_suite:  # One worker then runs most of the jobs, and the others need no fork servers for them.
        items.sort(key=lambda item: item.name not in MAIN_PATHS.values())
    missing = set(MAIN_PATHS.values()) - {item.name for item in items}
    if missing and is_whole_suite:
        raise pytest.UsageError(f"tests/quick.py names tests that do not exist: {sorted(missing)}")
