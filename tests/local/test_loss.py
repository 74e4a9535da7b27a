"""Local training reaches the held-out loss of data parallelism, on a small language model."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from types import ModuleType

import pytest
import torch

from ftkit.local.fragments import fragments_of
from ftkit.local.outer import GlobalParameters, Nesterov

MEMBERS, BATCH, STEPS, SYNC_EVERY = 3, 8, 240, 10


def tiny_lm() -> ModuleType:
    path = Path(__file__).parents[2] / "examples" / "tiny_lm.py"
    spec = importlib.util.spec_from_file_location("tiny_lm", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def train(members: int, batch: int, outer: type[Nesterov]) -> float:
    """Return the held-out loss after training on the same samples, whatever the number of members."""
    lm = tiny_lm()
    torch.manual_seed(0)
    pieces = torch.stack(list(lm.Windows(lm.read_text(1_000_000), 32)))[torch.randperm(31_000)]
    held_out, batches = pieces[:512], pieces[512:].split(batch)
    models = [lm.LanguageModel(64, 2, 32) for _ in range(members)]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=3e-3) for model in models]
    parts = [GlobalParameters(fragments_of(model, model.parameters())) for model in models]
    for part, model in zip(parts, models, strict=True):
        part.optimizer = outer(part)
        model.load_state_dict(models[0].state_dict())
        part.copy_from_model()
    for step in range(STEPS):
        for member, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            optimizer.zero_grad()
            model(batches[step * members + member]).backward()
            optimizer.step()
        if members > 1 and (step + 1) % SYNC_EVERY == 0:
            for part in parts:
                part.take(0)
                part.subtract(0)
            shares = [part.contribute(0, 1.0)[0] for part in parts]
            total = torch.stack(shares).sum(0)
            for part, share in zip(parts, shares, strict=True):
                share.copy_(total)
                part.step(0, members, unchanged=True)
                part.merge(0)
    with torch.no_grad():
        return float(models[0](held_out))


@pytest.mark.timeout(400)
@pytest.mark.slow
@pytest.mark.extended
def test_local_training_learns_as_well_as_data_parallel() -> None:
    """The baseline is one replica with all samples, which equals averaging the replicas' gradients."""
    assert train(MEMBERS, BATCH, Nesterov) < 1.04 * train(1, MEMBERS * BATCH, Nesterov)
