"""Run the jobs of `titan_jobs.py` with torchtitan 0.3, and with stand-ins for its data and attention."""

from dataclasses import dataclass

import torch

from tests.support import alarms
from tests.torchft.titan_jobs import CONTEXT, ROWS, STEPS, main, tolerate_faults

# isort: split
from torchtitan.components.dataloader import BaseDataLoader
from torchtitan.distributed import utils as dist_utils
from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel
from torchtitan.models.common.attention import FlexAttention, ScaledDotProductAttention
from torchtitan.tools.logging import init_logger

dist_utils.set_pg_timeouts = lambda **_: None  # It synchronizes a GPU.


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
            tokens = torch.randint(16, (ROWS, CONTEXT + 1), generator=self.random)
            yield {"input": tokens[:, :-1]}, tokens[:, 1:]

    def state_dict(self):
        return {self.key: self.random.get_state()}

    def load_state_dict(self, state):
        self.random.set_state(state[self.key])


def recipe(job, replica):
    config = llama3_torchft_debugmodel()
    del config.model_spec.model.layers[2:]
    for _, _, place, name in [*config.model_spec.model.traverse(FlexAttention.Config)]:
        setattr(place, name, ScaledDotProductAttention.Config())  # FlexAttention needs a GPU.
    config.dataloader, config.tokenizer, config.debug.seed = Tokens.Config(), None, 1
    config.dump_folder = f"replica-{replica}"
    config.profiler.enable_profiling, config.comm.trace_buf_size = False, 0
    config.parallelism.spmd_backend = "partial_dtensor"
    training = config.training
    training.steps, training.seq_len, training.local_batch_size = STEPS, CONTEXT, ROWS
    training.disable_cuda_graphs, training.mixed_precision_param = True, "float32"
    config.checkpoint.enable, config.checkpoint.interval = True, 1000  # Only then does it register its state.
    config.checkpoint.enable_ft_dataloader_checkpoints = job.endswith("-kill")  # They are slow.
    tolerate_faults(config.fault_tolerance, job, replica)
    return config


def build(job, replica):
    init_logger()
    alarms.mark()
    trainer, logged = recipe(job, replica).build(), []
    trainer.metrics_processor.log = lambda _, mean, most, *__, **___: logged.append((mean, most))
    return trainer, trainer.model_parts[0], lambda: (trainer.step, trainer.optimizers, logged[-1])


if __name__ == "__main__":
    main(build)
