"""Do once, before joining, what is slow the first time: afterwards all members would wait for it."""

from __future__ import annotations

import torch

from transport.state.destination import Destination
from transport.state.encoded import encode
from transport.state.manifest import dump, parse


def warm_up() -> None:
    """Take a step, and get ready to receive a state, with a few numbers that belong to nobody.

    Not for the training thread, where the script may have turned gradients off, or be tracing.
    """
    weight = torch.ones(8, 8, dtype=torch.float32, device="cpu", requires_grad=True)
    with torch.profiler.record_function("ftkit.warm_up"):  # as each optimizer does: torch imports for it
        loss = torch.nn.functional.linear(weight, weight, weight[0]).sum()
    # With GPUs autograd starts threads, and a data loader's workers that are forked later could not use it.
    if torch.accelerator.current_accelerator() is None:
        torch.autograd.grad(loss, weight)
    state = {"weight": weight.detach()}
    Destination(parse(dump(encode(state).manifest)), state).close()
