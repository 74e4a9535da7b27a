"""Divide TRL's `generation_batch_size` among the replicas, as TRL divides it among the ranks of DDP.

A TRL config derives `steps_per_generation` from `generation_batch_size`, or the reverse, assuming a single
replica. The config does not record which of the two the script has set, so importing this module patches
`TrainingArguments` to record the script's value. The same patch fits `parallelism_config` to one replica,
because the Trainer builds its device mesh before it calls any callback.
"""

from __future__ import annotations

from functools import wraps
from typing import Any

from transformers import TrainingArguments

from ftkit.accelerate.options import within_group
from ftkit.errors import ConfigError

_GIVEN = "_ftkit_generation_batch_size"
"""The name of an attribute that ftkit adds to a TRL config.

The attribute holds `generation_batch_size` as the script passed it, before TRL computes a default. The value
may be None.
"""

_post_init = TrainingArguments.__post_init__


@wraps(_post_init)
def _record_and_post_init(args: Any) -> None:
    if hasattr(args, "generation_batch_size"):  # TRL's configs call this before they derive anything
        setattr(args, _GIVEN, args.generation_batch_size)
    args.parallelism_config = within_group(args.parallelism_config)
    _post_init(args)


TrainingArguments.__post_init__ = _record_and_post_init


def divide_generation_batch(args: Any, replicas: int, ranks: int = 1) -> None:
    """Reduce `args.generation_batch_size` to one replica's share, and adjust `steps_per_generation`.

    `ranks` is the number of ranks in each replica.

    Raises:
        ConfigError: the batch cannot be divided evenly, or the TRL config was created before this module
            was imported.
    """
    if not hasattr(args, "steps_per_generation"):
        return
    if not hasattr(args, _GIVEN):
        steps = args.steps_per_generation
        if replicas > 1 and steps != args.gradient_accumulation_steps and steps % replicas == 0:
            raise ConfigError(
                f"import ftkit.transformers before you create the {type(args).__name__}. Otherwise ftkit "
                "cannot tell whether you have set generation_batch_size or steps_per_generation. It needs to "
                "know, because only generation_batch_size is divided among the replicas"
            )
        return
    total = getattr(args, _GIVEN)
    if total is None:
        return
    per_step = ranks * args.per_device_train_batch_size
    if total % (replicas * per_step) or total % (replicas * args.num_generations):
        raise ConfigError(
            f"generation_batch_size={total} cannot be divided among {replicas} replicas: each replica's part "
            f"must be a multiple of {per_step} (per_device_train_batch_size times the replica's ranks) and "
            f"of num_generations={args.num_generations}"
        )
    args.generation_batch_size = total // replicas
    args.steps_per_generation = args.generation_batch_size // per_step
