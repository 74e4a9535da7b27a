"""Say which situations run in the layouts with several ranks per group, and how they are judged."""

from __future__ import annotations

from dataclasses import replace

from tests.parity.catalog import Situation

WITHOUT_FSDP = {
    "FSDP2 refuses these tensors": """
        sparse_adam_beside_adam sparse_embedding_bag_with_adagrad channels_last_convolution
        layers_of_three_dtypes transposed_scalar_and_empty_parameters
        two_of_three_go_on_with_sparse_and_complex_gradients
        gradient_with_the_negative_bit_and_a_conjugate_parameter
        sparse_adjacency_in_a_buffer_and_a_functional_sparse_embedding""",
    "the script treats the parameters as plain tensors": """
        exponential_average_of_the_weights pruning_in_the_middle lbfgs_with_a_line_search
        global_pruning_twice_that_the_joiner_never_runs sharpness_aware_step_with_a_local_first_pass
        dpo_with_a_reference_that_follows_the_policy callback_with_an_ema_and_a_counter
        distillation_from_a_moving_teacher_with_a_kill_at_an_epochs_end
        accelerate_with_a_teacher_a_registered_ema_and_gathers
        fabric_heals_a_moving_teacher_after_a_damaged_checkpoint
        embedding_grows_in_place_with_its_optimizer_state""",
    "a library treats the parameters as plain tensors": """
        adafactor_with_early_stopping_and_the_best_model adalora_prunes_ranks_by_importance
        adalora_prunes_by_scores_from_before_the_kill stochastic_weight_averaging pruning_callback
        exponential_weight_averaging_callback lottery_ticket_pruning_with_different_seeds
        rejoin_in_the_batchnorm_epoch_of_weight_averaging moving_average_with_scheduled_accumulation""",
    "Lightning's toggle_optimizer and methods other than forward bypass FSDP2": """
        generator_and_discriminator_take_turns gan_loses_a_replica_before_its_first_update
        gan_loses_a_replica_in_the_second_update_of_an_epochs_last_batch""",
    "the framework shards only one model, and only before its optimizer exists": """
        accelerate_gan_loses_a_replica_between_its_updates fabric_gan_loses_a_replica_in_the_second_update""",
    "FSDP2 does not support autograd.grad": """
        gradients_from_autograd_grad_are_clipped loss_made_only_of_input_gradients_is_clipped
        torch_clips_assigned_gradients_before_they_are_averaged inner_step_of_meta_learning_stays_local
        second_derivative_in_evaluation_mode_is_clipped""",
    "FSDP2 does not cover a parameter that is outside the model or is created later": """
        loss_weight_outside_the_model_has_its_own_optimizer head_is_replaced_and_its_group_is_swapped
        hook_replaces_a_layer_at_the_start_of_an_epoch""",
    "a damaged sharded checkpoint stops the script": """
        accelerate_stops_on_a_trigger_after_a_damaged_checkpoint""",
    "the script needs a feature of DDP": """
        gradients_compressed_by_the_fp16_hook communication_hook_of_the_script
        experts_that_some_ranks_do_not_use ranks_that_initialize_with_different_seeds""",
    "the script is wrong only if torch.distributed has one rank": """
        script_that_takes_every_replica_for_rank_zero""",
}
"""The situations that plain torch cannot run with FSDP2, by the reason."""

ONE_RANK = "dpo_with_lora_and_precomputed_reference"
"""The situation that fails on a second rank without ftkit too."""

ROUNDED = """
    layers_of_three_dtypes gradients_compressed_by_the_fp16_hook muon_and_adamw_wrapped_one_by_one
    muon_and_adamw_in_one_wrapper survivor_goes_on_alone_after_a_kill_between_optimizers"""
"""The situations that add 16-bit numbers. With more than two ranks, the order of a sum changes the result."""

WITH_OWN_BUFFERS = """
    evaluation_between_steps_drives_a_plateau_schedule two_wrapped_models_share_a_backward_pass
    buffers_of_unusual_types_and_layouts_change"""


def in_layout(situation: Situation, layout: str) -> Situation | None:
    """Return the situation for another layout, or None if it cannot run there."""
    if situation.oracle_size > 2:  # A batch has too few samples for six ranks.
        return None
    if situation.name == ONE_RANK or situation.layout != "single":
        return None
    if layout == "fsdp" and situation.name in " ".join(WITHOUT_FSDP.values()).split():
        return None
    return replace(
        situation, layout=layout, tolerance=5e-3 if situation.name in ROUNDED.split() else situation.tolerance
    )


def loses_state_in_a_kill(situation: Situation) -> bool:
    """FSDP2 does not broadcast buffers, so a kill loses those that depend on a rank's own samples."""
    has_buffers = situation.kind == "forward" or situation.victim == 1
    return situation.layout == "fsdp" and (has_buffers or situation.name in WITH_OWN_BUFFERS.split())
