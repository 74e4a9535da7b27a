"""With `planned_batch`, each situation equals its undisturbed run through an absence, or is refused at once.

The situations mark their passes with `ftkit.parts`, and take their data from a prepared loader.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.parity import harness, planned
from tests.parity.catalog import situations

SITUATIONS = [one for one in situations() if not one.refused]
"""ftkit refuses the others without the setting too."""
SAMPLE = (
    "batch_norm_statistics",
    "sync_batch_norm",
    "accumulation_with_a_remainder_and_clipping",
    "shuffled_epochs_hold_each_sample_once",
)
"""The situations that `make check` runs."""
RULES = {
    ("changes a gradient", r"only backward\(\) may change the gradients"): """
        gradients_from_autograd_grad_are_clipped torch_clips_assigned_gradients_before_they_are_averaged
        sharpness_aware_step_with_a_local_first_pass""",
    ("change of a parameter", "no parameter may change"): """
        layer_that_clamps_its_weight_in_forward momentum_encoder_updated_in_forward
        embedding_with_max_norm_trains_to_the_end data_dependent_initialization_trains_to_the_end
        distillation_from_a_moving_teacher_with_a_kill_at_an_epochs_end""",
    ("A collective", "a collective cannot run"): """
        contrastive_loss_over_gathered_rows accelerate_with_a_teacher_a_registered_ema_and_gathers""",
    ("`SyncBatchNorm`", "SyncBatchNorm cannot run"): "sync_batch_norm sync_batchnorm_flag",
    ("has no prepared loader", "ftkit.parts"): "iterator_that_starts_again_after_a_restart",
    ("`ftkit.DataLoader`", "does not work with ftkit.DataLoader"): "global_batch_in_uneven_micro_batches",
    ("that each replica has of its own", "needs ftkit to divide the loader"): """
        stream_that_the_script_has_split shuffled_stream_that_the_script_has_split""",
    ("trainers that generate", "does not support GRPOTrainer"): """
        grpo_with_one_step_for_each_generation grpo_that_reuses_its_completions grpo_with_a_reward_model
        grpo_with_accumulation_and_rewards_scaled_over_the_batch grpo_scales_rewards_over_all_ranks
        grpo_generation_batch_size_counts_all_replicas""",
}
"""The refused situations, by the manual's words for the rule and by a pattern for the error."""
ADVISED = [
    "layer_that_clamps_its_weight_in_forward",
    "momentum_encoder_updated_in_forward",
    "stream_that_the_script_has_split",
    "shuffled_stream_that_the_script_has_split",
    "iterator_that_starts_again_after_a_restart",
]
"""The refused situations that train after the change which their error advises. Both forms are run."""
ROUNDED = {"gradients_compressed_by_the_fp16_hook": 1e-3}
"""The tolerance of a script that rounds each rank's sum of gradients to float16."""
REFUSED = {name: (words, error) for (words, error), names in RULES.items() for name in names.split()}


def cases(*, refused):
    for one in SITUATIONS:
        if (one.name in REFUSED) == refused or one.name in ADVISED:
            mark = pytest.mark.slow if one.name in SAMPLE else pytest.mark.extended
            tolerance = ROUNDED.get(one.name, one.tolerance)
            own = replace(one, follows_advice=one.name in ADVISED and not refused, tolerance=tolerance)
            yield pytest.param(own, id=f"{one.module}-{one.name}", marks=mark)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("situation", [*cases(refused=False)])
def test_an_absence_does_not_change_the_result(situation, etcd_url, tmp_path):
    undisturbed = planned.run_undisturbed(situation, tmp_path / "undisturbed", etcd_url)
    found = planned.run_with_absence(situation, tmp_path / "killed", etcd_url)
    harness.compare(situation, found, undisturbed, "the undisturbed run")


@pytest.mark.timeout(400)
@pytest.mark.parametrize("situation", [*cases(refused=True)])
def test_a_script_that_breaks_a_rule_is_refused_in_its_first_step(situation, etcd_url, tmp_path):
    _, error = REFUSED[situation.name]
    planned.run_to_refusal(situation, tmp_path / "refused", etcd_url, f"ConfigError: .*{error}")


def test_the_manual_lists_each_rule_that_refuses_a_situation():
    manual = (Path(__file__).parents[2] / "docs/planned-batch.md").read_text()
    section = " ".join(manual.partition("\n## What is refused\n")[2].partition("\n## ")[0].split())
    assert [words for words, _ in RULES if words not in section] == []


def test_at_most_one_situation_in_ten_has_no_port_to_the_setting():
    """The README recommends the setting for ordinary scripts."""
    assert REFUSED.keys() | set(SAMPLE) <= {one.name for one in SITUATIONS}
    assert len(REFUSED.keys() - ADVISED) <= len(SITUATIONS) / 10
