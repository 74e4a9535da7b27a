"""Run the jobs of `titan_jobs.py` with torchtitan 0.5, and with stand-ins for its data and attention."""

# ruff: noqa: E402
import sys
from unittest.mock import MagicMock

# Only the datasets for chats need this package, which has many dependencies.
sys.modules |= dict.fromkeys(("renderers", "renderers.base", "renderers.configs"), MagicMock())

from contextlib import nullcontext
from dataclasses import dataclass

import torch
from torch.distributed.fsdp import MixedPrecisionPolicy

from tests.support import alarms
from tests.torchft.titan_jobs import CONTEXT, ROWS, STEPS, main, tolerate_faults

# isort: split
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.components.optim import AdamW, LRSchedulersContainer
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.distributed import fsdp
from torchtitan.distributed import utils as dist_utils
from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
from torchtitan.experiments.torchft.llama3 import build_model_config
from torchtitan.experiments.torchft.optimizer import TorchFTOptim, TorchFTOptimizersContainer
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
from torchtitan.models.common.attention import FlexInnerAttention, InnerAttention
from torchtitan.observability.logging import init_logger

TOKENS = ROWS * CONTEXT

dist_utils.set_pg_timeouts = lambda **_: None  # It synchronizes a GPU.
# torch 2.13 lacks this option, which has no effect if all parameters are in float32.
fsdp.MixedPrecisionPolicy = lambda param_dtype_override_fn, **options: MixedPrecisionPolicy(**options)
# Its FSDP2 cannot read a layout from the parameters' SPMD types either, so it gets a plain mesh.
fsdp.resolve_fsdp_mesh = lambda context: (context.get_mesh("dp_shard"), None)
# It also lacks this context, which matters only for a state in another precision than its parameter.
torch.optim.preserve_state_dtype_on_load = nullcontext


class Tokens(BaseDataLoader):
    """Random tokens, which differ between all ranks of all replicas."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_rank, **_):
        self.random = torch.Generator().manual_seed(dp_rank)
        self.key = f"rank {dp_rank}"  # A checkpoint keeps one value per key.

    def __iter__(self):
        while True:
            tokens = torch.randint(16, (TOKENS + 1,), generator=self.random)
            yield TokenizedTrainingMicrobatch(
                input=tokens[:-1],
                labels=tokens[1:],
                positions=torch.arange(CONTEXT).repeat(ROWS),
                padding_mask=torch.zeros(TOKENS, dtype=torch.bool),
                loss_token_counts=torch.tensor(TOKENS),
                routing_token_counts=torch.tensor([TOKENS]),
            )

    def state_dict(self):
        return {self.key: self.random.get_state()}

    def load_state_dict(self, state):
        self.random.set_state(state[self.key])


class CausalAttention(InnerAttention):
    """Stands for FlexAttention, whose backward pass needs a GPU."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        pass

    def __init__(self, config):
        super().__init__()

    def forward(self, q_THK, k_THK, v_THV, **_):  # The sharding rules use these names.
        by_head = (one.transpose(0, 1) for one in (q_THK, k_THK, v_THV))
        attend = torch.nn.functional.scaled_dot_product_attention
        return attend(*by_head, is_causal=True, enable_gqa=True).transpose(0, 1)


def recipe(job, replica):
    parallelism = ParallelismConfig()
    model = build_model_config("debugmodel", parallelism=parallelism, seq_len=CONTEXT, attn_backend="flex")
    del model.layers[2:]
    for _, flex, place, name in [*model.traverse(FlexInnerAttention.Config)]:
        setattr(place, name, CausalAttention.Config(sharding_config=flex.sharding_config))
    config = FaultTolerantTrainer.Config(
        model=model,
        parallelism=parallelism,
        loss=CrossEntropyLoss.Config(global_vocab_size=model.vocab_size),
        optim=TorchFTOptim.Config(
            optimizer=TorchFTOptimizersContainer.Config(optimizers=[AdamW.Config(pattern=".*", lr=1e-3)]),
            lr_scheduler=LRSchedulersContainer.Config(warmup_steps=2),
        ),
        dataloader=Tokens.Config(),
        tokenizer=None,
        validator=None,
        activation_remat=None,  # It needs a newer torch.
        dump_folder=f"replica-{replica}",
        # Only with a checkpointer does it register its state. The loader's checkpoints are slow.
        checkpointer=TorchFTCheckpointManager.Config(
            interval=1000, enable_ft_dataloader_checkpoints=job.endswith("-kill")
        ),
    )
    config.debug.seed = 1
    config.metrics.log_freq = 1
    config.precision.param_dtype = "float32"
    config.training.steps = STEPS
    config.training.num_tokens_per_microbatch_per_dp_rank = TOKENS
    config.fault_tolerance.enable = True
    config.fault_tolerance.num_fragments = 2
    tolerate_faults(config.fault_tolerance, job, replica)
    return config


def build(job, replica):
    init_logger()
    alarms.mark()
    torch.compiler.set_stance("force_eager")  # Each process would otherwise compile for a minute.
    trainer, logged = recipe(job, replica).build(), []
    trainer.metrics_processor.log_async = lambda _, mean, most, *__, **___: logged.append((mean, most))
    engine = trainer.engine
    return (
        trainer,
        engine.model_parts[0],
        lambda: (engine.num_completed_steps, engine.optim.optimizers, logged[-1]),
    )


if __name__ == "__main__":
    main(build)
