"""Compile for a GPU with inductor, or as far as the emulator can: it has no Triton, and replays no graph."""

import os

import torch

IS_EMULATED = "EMULATED_NETWORK" in os.environ
BACKEND = "aot_eager" if IS_EMULATED else "inductor"


def on_this_device():
    """Return a context in which the emulator's CUDA graphs stay in their warm-up."""
    from torch._inductor import config

    return config.patch({"triton.force_cudagraphs_warmup": IS_EMULATED})


def in_graphs(model):
    """Compile a model into CUDA graphs."""
    return torch.compile(model, **{"backend": "cudagraphs"} if IS_EMULATED else {"mode": "reduce-overhead"})
