"""A quantized model with a low-bit optimizer."""

from __future__ import annotations

import torch
from torch import nn

INPUT = torch.linspace(-1, 1, 4 * 64).view(4, 64)


def uncompiled(function=None, **_):
    return function or uncompiled


def build(kind, seed):
    """Return a model with a frozen, quantized layer, and a low-bit optimizer for its other layer."""
    torch.manual_seed(seed)
    head = nn.Linear(64, 128)  # The optimizers do not quantize the state of smaller shards.
    if kind.startswith("torchao"):
        from torchao import optim, quantization

        base = nn.Sequential(nn.Linear(64, 64))
        quantization.quantize_(base, quantization.Int8WeightOnlyConfig())
        make = optim.AdamW8bit if "8" in kind else optim.AdamW4bit
    else:
        import bitsandbytes as bnb

        eight = bnb.nn.Linear8bitLt(64, 64, has_fp16_weights=False)
        base = (eight if "8" in kind else bnb.nn.Linear4bit(64, 64, compress_statistics=True)).to("cpu")
        make = bnb.optim.AdamW8bit
    return nn.Sequential(base.requires_grad_(False), head), make(head.parameters(), lr=0.01)


def train(model, optimizer, steps):
    for _ in steps:
        optimizer.zero_grad()
        model(INPUT).square().mean().backward()
        optimizer.step()
    with torch.no_grad():
        return model(INPUT)
