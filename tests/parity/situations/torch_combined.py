"""The script of the property test, which combines features of the model with features of the loop."""

from contextlib import nullcontext

import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, parametrizations
from torch.utils.checkpoint import checkpoint

from tests.parity.loop import Loop
from tests.parity.parts import Formula, mlp, mse, sgd, tokens
from tests.parity.situations.torch_models import codebook, growing_bank


def tied():
    pair = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6))
    pair[2].weight = pair[0].weight
    return pair


LAYERS = {
    "batch_norm": lambda: nn.BatchNorm1d(6),
    "checkpoint": lambda: Formula(
        lambda m, x: checkpoint(m.net, x, use_reentrant=False), net=nn.Linear(6, 6)
    ),
    "codebook": codebook,
    "complex": lambda: Formula(
        lambda m, x: (torch.fft.fft(x) @ m.weight).real / 6,
        weight=nn.Parameter(torch.randn(6, 6, dtype=torch.complex128)),
    ),
    "dropout": lambda: nn.Dropout(0.2),
    "experts": lambda: Formula(
        lambda m, x: m.experts[int(tokens(x)[0, 0]) % 3](x),
        experts=nn.ModuleList(nn.Linear(6, 6) for _ in range(3)),
    ),
    "frozen": lambda: nn.Linear(6, 6).requires_grad_(False),
    "growing_buffer": growing_bank,
    "spectral_norm": lambda: parametrizations.spectral_norm(nn.Linear(6, 6)),
    "tied": tied,
    "transposed": lambda: Formula(lambda m, x: x @ m.weight, weight=nn.Parameter(torch.randn(6, 6).t() / 3)),
}


def combined(run, layers, habits, seed):
    torch.manual_seed(seed)
    model = mlp(*(LAYERS[name]() for name in layers))
    parameters = [p for p in model.parameters() if p.requires_grad]
    if "two_optimizers" in habits:
        optimizers = [sgd(parameters[:2]), torch.optim.AdamW(parameters[2:], 0.01, eps=1e-4)]
    else:
        optimizers = [sgd(parameters)]
    schedulers = [torch.optim.lr_scheduler.StepLR(optimizers[0], 2, 0.7)] if "schedule" in habits else []
    loop = Loop(
        run,
        model,
        *([optimizers] if "one_wrapper" in habits else optimizers),
        schedulers=schedulers,
        find_unused_parameters="experts" in layers,
        bucket_cap_mb=1e-4 if "tiny_buckets" in habits else None,
        gradient_as_bucket_view="bucket_views" in habits,
    )
    scaler = loop.scaler(growth_interval=3) if "scaler" in habits else None
    parts = 2 if "accumulation" in habits else 1
    for x, y in loop:
        torch.manual_seed(2 * loop.number + loop.rank)
        for i in range(parts):
            with loop.model.no_sync() if i < parts - 1 else nullcontext():
                loss = mse(loop.model(x.chunk(parts)[i]), y.chunk(parts)[i]) / parts
                (scaler.scale(loss) if scaler else loss).backward()
        if "clipping" in habits:
            for optimizer in loop.optimizers if scaler else ():
                scaler.unscale_(optimizer)
            clip_grad_norm_(parameters, 0.3)
        loop.step(scaler)
        if scaler:
            scaler.update()
    return loop.finish() | {"scale": scaler.get_scale() if scaler else 1}
