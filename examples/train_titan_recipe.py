#!/usr/bin/env python3
"""Run torchtitan's own trainer on its Llama recipe, as one replica of a fault tolerant job.

    pip install torchtitan==0.4.0 torch==2.15.0
    ftkit launch --groups 2 --nproc-per-group 2 -- examples/train_titan_recipe.py
    ftkit launch --groups 2 --nproc-per-group 4 -- examples/train_titan_recipe.py --tensor-parallel 2

The training loop, model, parallelism, loss, optimizer and schedule come from torchtitan. `Engine` and
`Trainer` contain everything that ftkit adds. `recipe` and `Text` let the debug recipe run without a GPU or a
download.

The job waits while a replica is absent, because torchtitan's trainer reads each batch itself, and not within
`ftkit.parts`. To train on with a smaller batch instead, set FTKIT_PLANNED_BATCH=0.
"""

import argparse
import hashlib
import json
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
import torchtitan.tools.utils as titan_device
from torch.distributed.fsdp import FSDPModule
from torch.nn.functional import scaled_dot_product_attention

import ftkit

if not torch.cuda.is_available():  # torchtitan assumes a GPU. The modules imported below read these values.
    titan_device.device_type = "cpu"
    titan_device.device_module = SimpleNamespace(
        get_device_name=lambda _: "CPU",
        get_device_properties=lambda _: SimpleNamespace(total_memory=2**30),
        memory_stats=lambda _: {},
        device_count=lambda: 1,
        current_device=lambda: 0,
        **dict.fromkeys(
            ("set_device", "synchronize", "empty_cache", "reset_peak_memory_stats"), lambda *_: None
        ),
    )

from tiny_lm import Windows, read_text
from torchtitan import trainer, training_engine
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.common.attention.attention import InnerAttention
from torchtitan.observability.logging import init_logger
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


class StepLost(Exception):
    """The exception that exits torchtitan's step early, because that step assumes the model was updated."""


class Engine(training_engine.TrainingEngine):
    """An engine that averages gradients over the replicas and updates only after a successful vote."""

    def join(self, manager: ftkit.Manager) -> None:
        """Register the model for gradient averaging, and the state that a joining replica receives."""
        self.manager, self.replica = manager, ftkit.replicate(manager, self.model_parts)
        optim = self.optim
        parts = [self, *self.model_parts, optim.optimizers, optim.lr_schedulers, optim.ema]
        manager.register_state({f"titan{i}": part for i, part in enumerate(parts) if part is not None})
        # `optim_step` has already clipped the gradients.
        optim.gradient_clipper = SimpleNamespace(clip_grad_norm_=lambda *_, **__: self.norm)

    def forward_backward(self, **batches: Any) -> Any:
        """Average gradients once per step, although each micro-batch and loss chunk has a backward pass."""
        with self.replica.no_sync():
            result = super().forward_backward(**batches)
        self.replica.average()
        return result

    def optim_step(self) -> torch.Tensor:
        """Clip the gradients by the same norm in all replicas, vote, and update if the vote passes."""
        self.norm = ftkit.clip_grad_norm_(self.manager, self.optim.parameters, self.optim.config.max_norm)
        if not self.manager.should_commit():
            raise StepLost
        super().optim_step()
        self.manager.finish_step()
        return self.norm

    def save_checkpoint(self, *, last_step: bool = False) -> bool:
        """Save a checkpoint from only one replica, after a committed step."""
        return self.manager.is_checkpoint_group() and super().save_checkpoint(last_step=last_step)


class Trainer(trainer.Trainer):
    """A trainer that gets its samples from ftkit, which uses each sample once as replicas join and leave."""

    engine_cls = Engine

    def join(self, manager: ftkit.Manager) -> None:
        """Become a replica of the manager's job."""
        self.engine.join(manager)
        self.dataloader.join(manager, self.gradient_accumulation_steps * self.num_pp_microbatches)

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """Run a training step. Recover state from peers first, because that may change the step number."""
        self.engine.manager.start_step()
        with suppress(StepLost):  # The samples of a lost step are assigned again.
            super().train_step(data_iterator)


class Text(BaseDataLoader):
    """A data loader over bytes of text from the Python standard library."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        """The loader's configuration, which has no options."""

    def __init__(self, config: Config, **sizes: Any) -> None:
        self.context = sizes["max_context_length"]
        self.rows = sizes["num_tokens_per_microbatch"] // self.context
        self.place = {"group_rank": sizes["dp_rank"], "group_world_size": sizes["dp_world_size"]}

    def join(self, manager: ftkit.Manager, micro_batches: int) -> None:
        """Create the ftkit data loader, which draws `micro_batches` micro-batches per step."""
        windows = Windows(read_text(4_000_000), self.context)
        self.manager = manager
        self.loader = ftkit.DataLoader(manager, windows, self.rows * micro_batches, **self.place)

    def __iter__(self) -> Iterator[TokenizedTrainingMicrobatch]:
        tokens = self.rows * self.context
        for batch in self.loader:
            for rows in batch.split(self.rows):
                yield TokenizedTrainingMicrobatch(
                    input=rows[:, :-1].flatten(),
                    labels=rows[:, 1:].flatten(),
                    positions=torch.arange(tokens) % self.context,
                    padding_mask=torch.zeros(tokens, dtype=torch.bool),
                    loss_token_counts=torch.tensor(tokens),
                    routing_token_counts=torch.tensor([tokens]),
                )

    def state_dict(self) -> dict[str, Any]:
        """Return the job's progress for torchtitan's checkpoints, as one string since its shape varies."""
        return {"job": json.dumps([self.manager.state_dict(), self.loader.state_dict()])}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the job's progress from a checkpoint."""
        for part, state in zip((self.manager, self.loader), json.loads(state_dict["job"]), strict=True):
            part.load_state_dict(state)


class PlainAttention(InnerAttention):
    """Causal attention over fixed-length sequences. torchtitan's own attention trains only on GPUs."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        """The attention's configuration, which holds the sequence length."""

        context: int

    def __init__(self, config: Config) -> None:
        super().__init__()
        self.context = config.context

    def forward(self, q_THK: Any, k_THK: Any, v_THV: Any, **_: Any) -> Any:  # noqa: N803  # names set sharding
        """Apply attention to tensors of shape (tokens, heads, head size)."""
        pieces = (x.unflatten(0, (-1, self.context)).transpose(1, 2) for x in (q_THK, k_THK, v_THV))
        seen = scaled_dot_product_attention(*pieces, is_causal=True, enable_gqa=True)
        return seen.transpose(1, 2).flatten(0, 1)


def recipe(args: argparse.Namespace) -> trainer.Trainer.Config:
    """Return torchtitan's debug recipe for Llama 3, without the parts that need a GPU or a download."""
    parallelism = ParallelismConfig(
        tensor_parallel_degree=args.tensor_parallel,
        pipeline_parallel_degree=args.pipeline_parallel,
        num_pp_microbatches=args.pipeline_parallel,
    )
    config = llama3_debugmodel(args.context, parallelism=parallelism)
    config.training.steps = args.steps
    config.training.num_tokens_per_microbatch_per_dp_rank = args.batch_size * args.context
    config.training.mixed_precision_param, config.training.disable_cuda_graphs = "float32", True
    config.dataloader, config.tokenizer = Text.Config(), SimpleNamespace(build=lambda **_: None)
    config.model.local_compile_regions = []
    for _, own, place, name in [*config.model.traverse(InnerAttention.Config)]:
        setattr(place, name, PlainAttention.Config(context=args.context, sharding_config=own.sharding_config))
    if args.checkpoint:
        config.dump_folder = args.checkpoint
        config.checkpointer = CheckpointManager.Config(interval=10, last_save_model_only=False)
    return config


def main() -> None:
    """Train the model, then print a weight hash to compare between replicas."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--steps", type=int, default=100, help="train until this many steps are committed (default: 100)")
    add("--batch-size", type=int, default=4, help="samples per rank and micro-batch (default: 4)")
    add("--context", type=int, default=128, help="context length in tokens (bytes) (default: 128)")
    add("--tensor-parallel", type=int, default=1, help="ranks that split each layer (default: 1)")
    add("--pipeline-parallel", type=int, default=1, help="number of pipeline stages (default: 1)")
    add("--checkpoint", metavar="DIR", help="save to DIR every 10 steps, and resume from it")
    init_logger()
    with closing(Trainer(recipe(parser.parse_args()))) as titan, ftkit.Manager() as manager:
        for module in (module for part in titan.engine.model_parts for module in part.modules()):
            if isinstance(module, FSDPModule):
                module.set_force_sum_reduction_for_comms(True)  # gloo cannot scale values during a reduction.
        titan.join(manager)
        titan.train()
        shards = (p.detach().to_local().cpu().numpy().tobytes() for p in titan.engine.optim.parameters)
        weights = hashlib.sha256(b"".join(shards)).hexdigest()[:16]
        print(f"rank {dist.get_rank()}: version {manager.version}, weights {weights}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
