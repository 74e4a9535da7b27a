"""Wrap the private parts of Hugging Face's Trainer that the adapter needs (invariant H7).

The other modules use them only through this one; `generations.py` does the same for TRL.
`tests/frameworks/test_private_interfaces.py` shows which of them a new transformers release has changed.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from transformers import Trainer

from ftkit.data.proxy import patched
from ftkit.errors import ConfigError

SAVE_CHECKPOINT = "_save_checkpoint"
LOAD_RNG_STATE = "_load_rng_state"
LOAD_BEST_MODEL = "_load_best_model"
EVALUATE = "_evaluate"
RUN_EPOCH = "_run_epoch"
COUNT_TOKENS = "_track_num_input_tokens"
COUNT_ITEMS = "_get_num_items_in_batch"
"""The names of the Trainer's private methods that the callback wraps."""

LOCAL_ATTRIBUTES = frozenset(
    {
        "_globalstep_last_logged",
        "_initial_global_step",
        "_total_loss_scalar",
        "_tr_loss",
        "current_gradient_accumulation_steps",
    }
)
"""The attributes of the Trainer that differ between replicas, so that a replica that joins keeps its own."""
_LOSS_COUNTERS = ("_globalstep_last_logged", "_initial_global_step", "_total_loss_scalar")


def batch_size_of(trainer: Any) -> int:
    """Return the training batch size of one process, which a resumed checkpoint may have changed."""
    return int(trainer._train_batch_size)


def count_tokens(trainer: Any, batch: Any) -> int:
    """Return the input tokens of one batch as the Trainer counts them, or 0 if it does not."""
    with (
        patched(trainer.state, num_input_tokens_seen=0),
        patched(trainer.accelerator, gather=lambda own: own),
    ):
        getattr(type(trainer), COUNT_TOKENS)(trainer, batch)
        return int(trainer.state.num_input_tokens_seen)


def save_loss(trainer: Any) -> dict[str, float]:
    """Return the sums and the step numbers from which the Trainer computes its logged losses."""
    counters = {name: getattr(trainer, name, 0) for name in _LOSS_COUNTERS}  # 5.3 has no initial step.
    return counters | {"running": float(trainer._tr_loss)}


def load_loss(trainer: Any, saved: Mapping[str, float]) -> None:
    """Continue the logged losses from a result of `save_loss`."""
    vars(trainer).update({name: saved[name] for name in _LOSS_COUNTERS})
    trainer._tr_loss.fill_(saved["running"])


def running_loss(trainer: Any) -> torch.Tensor:
    """Return the tensor in which the Trainer adds up the losses since its last log entry."""
    return trainer._tr_loss  # type: ignore[no-any-return]


def restart_loss(trainer: Any) -> None:
    """Make the logged losses cover only the steps after the current `global_step`."""
    trainer._globalstep_last_logged = trainer._initial_global_step = trainer.state.global_step
    trainer._total_loss_scalar = 0.0
    trainer._tr_loss.zero_()


def evaluate_and_save(trainer: Any, ignore_keys: list[str] | None) -> None:
    """Evaluate and save if `trainer.control` asks for it, as the Trainer does after a step or an epoch."""
    epoch = int(trainer.state.epoch)
    trainer._maybe_log_save_evaluate(
        trainer._tr_loss, None, trainer.model_wrapped, None, epoch, ignore_keys, time.time()
    )


def close_wandb_run(callback: Any) -> bool:
    """Finish a `WandbCallback`'s run if another replica can resume it. Return whether it had such a run."""
    run = getattr(getattr(callback, "_wandb", None), "run", None)
    if is_open := bool(run and callback._initialized and run.settings.resume):
        callback._wandb.finish()
        callback._initialized = False
    return is_open


def rebalance_for_all(sampler: Any) -> Iterator[list[list[list[int]]]]:
    """Change a `BatchRebalanceSampler` to yield each step's batches by ranks, and return its iterator.

    It computes those of all ranks in any case, and would otherwise have to run once for each planned rank.
    """
    sampler._yield_global_batch = lambda step: [sampler._assign(step, [sampler.lengths[at] for at in step])]
    return iter(sampler)


def calling_trainer() -> Any:
    """Find the Trainer that is being constructed, since it does not pass itself to its callbacks."""
    frame = sys._getframe(1)
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back  # type: ignore[assignment]
    if frame is None:
        raise ConfigError("FtkitCallback only works with transformers.Trainer and its subclasses")
    return frame.f_locals["self"]
