"""List the situations that a job with a plan runs, and the rules that some of them break."""

from tests.parity.catalog import situations

SITUATIONS = [one for one in situations() if not one.refused]
"""ftkit refuses the others without the setting too."""
RULES = {
    ("changes a gradient", r"only backward\(\) may change the gradients"): """
        gradients_from_autograd_grad_are_clipped torch_clips_assigned_gradients_before_they_are_averaged
        sharpness_aware_step_with_a_local_first_pass""",
    ("change of a parameter", "no parameter may change"): """
        layer_that_clamps_its_weight_in_forward momentum_encoder_updated_in_forward
        embedding_with_max_norm_trains_to_the_end data_dependent_initialization_trains_to_the_end
        weights_that_one_late_forward_pass_resets_train_to_the_end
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
ROUNDED = {"gradients_compressed_by_the_fp16_hook": 1e-3}
"""The tolerance of a script that rounds each rank's sum of gradients to float16."""
REFUSED = {name: (words, error) for (words, error), names in RULES.items() for name in names.split()}
