#!/usr/bin/env python3
"""Train torchtitan's Llama, parallelized by torchtitan, as one replica of a fault tolerant job.

    pip install torchtitan==0.3.0 triton                                      for torch 2.13
    ftkit launch --groups 2 --nproc-per-group 2 -- examples/train_titan.py     debug size; runs on CPUs, too
    ftkit launch --groups 2 --nproc-per-group 4 -- examples/train_titan.py --tensor-parallel 2

`titan_model` builds the model with torchtitan's sizes and parallelism, and the training loop is plain
PyTorch. Comments mark what ftkit adds. For torchtitan 0.4 with its own trainer (torch 2.15), see
train_titan_recipe.py.
"""

import argparse
import hashlib
import itertools

import torch
import torch.distributed as dist
import torchtitan.tools.utils as titan_device
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import ftkit

if not torch.cuda.is_available():  # torchtitan assumes a GPU. The modules imported below read these values.
    titan_device.device_type, titan_device.device_module = "cpu", torch.cpu

from tiny_lm import Windows, read_text
from torchtitan.distributed import ParallelDims
from torchtitan.models.common.attention import FlexAttention, ScaledDotProductAttention
from torchtitan.models.llama3 import config_registry

DEVICE = torch.device(titan_device.device_type)
"""The type of device to train on. Each rank uses the GPU that the launcher assigns through `LOCAL_RANK`."""


def arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--steps", type=int, default=100, help="train until this many steps are committed (default: 100)")
    add("--batch-size", type=int, default=4, help="samples per rank and step (default: 4)")
    add("--context", type=int, default=128, help="context length in tokens (bytes) (default: 128)")
    add("--tensor-parallel", type=int, default=1, help="ranks that split each layer (default: 1)")
    return parser.parse_args()


def titan_model(args: argparse.Namespace) -> torch.nn.Module:
    """Build the debug model as torchtitan's trainer does, with its FSDP2 and tensor parallelism."""
    config = config_registry.llama3_debugmodel()
    config.training.seq_len, config.training.mixed_precision_param = args.context, "float32"
    config.parallelism.tensor_parallel_degree = args.tensor_parallel
    config.parallelism.spmd_backend = "partial_dtensor"
    spec = config.model_spec
    for _, _, place, name in [*spec.model.traverse(FlexAttention.Config)]:
        # FlexAttention is compiled, and needs a GPU.
        setattr(place, name, ScaledDotProductAttention.Config())
    spec.model.update_from_config(config=config)
    with torch.device("meta"):
        model = spec.model.build()
    dims = ParallelDims.from_config(config.parallelism, dist.get_world_size())
    spec.parallelize_fn(
        model,
        parallel_dims=dims,
        training=config.training,
        parallelism=config.parallelism,
        compile_config=config.compile,
        ac_config=None,
        dump_folder="",
    )
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # gloo cannot scale values during a reduction.
    model.to_empty(device=DEVICE)
    with torch.no_grad():
        model.init_weights(buffer_device=None)
    return model


def main() -> None:
    """Train until `--steps` steps are committed, then print a weight hash to compare between replicas."""
    args = arguments()
    if DEVICE.type == "cuda":
        torch.cuda.set_device(dist.get_node_local_rank())
    dist.init_process_group()  # This process group spans only this replica.
    torch.manual_seed(0)
    model = titan_model(args)
    optimizer = torch.optim.AdamW(model.parameters(), lr=8e-4, weight_decay=0.1)
    windows = Windows(read_text(4_000_000), args.context)
    loader = DataLoader(windows, args.batch_size, shuffle=True)

    # ftkit: each step trains on the batches of eight ranks, however many are present
    with ftkit.Manager(planned_world_size=8) as manager:
        # ftkit: averages the gradients of torchtitan's shards over the replicas
        ftkit.replicate(manager, model)
        # ftkit: a replica that joins receives the state of these objects
        model, optimizer, loader = ftkit.prepare(
            manager, model, optimizer, loader, tensor_parallel=args.tensor_parallel
        )
        batches = (batch for _ in itertools.count() for batch in loader)
        for step in manager.steps(args.steps):  # ftkit
            batch = next(batches)
            optimizer.zero_grad()
            for part in ftkit.parts(batch):  # ftkit
                tokens = part.to(DEVICE)
                logits = model(tokens[:, :-1])
                if isinstance(logits, DTensor):  # Tensor parallelism shards the logits by token.
                    logits = logits.full_tensor()
                loss = cross_entropy(logits.flatten(0, 1).float(), tokens[:, 1:].flatten())
                loss.backward()
            ftkit.clip_grad_norm_(manager, model.parameters(), 1.0)  # ftkit: the same norm on all ranks
            optimizer.step()
            if optimizer.committed and (step + 1) % 10 == 0 and dist.get_rank() == 0:
                print(f"step {step + 1}: loss {loss.item():.3f}, {len(manager.members())} replicas")
        digest = hashlib.sha256()
        for parameter in model.parameters():
            mine = parameter.to_local() if isinstance(parameter, DTensor) else parameter
            digest.update(mine.detach().cpu().numpy().tobytes())
        print(f"rank {dist.get_rank()}: version {manager.version}, weights {digest.hexdigest()[:16]}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
