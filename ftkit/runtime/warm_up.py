"""Pay one-time initialization costs before joining, so that other replicas do not wait for them."""

from __future__ import annotations

import torch

from ftkit.runtime.state.structure.describe import Description
from ftkit.runtime.state.structure.restore import Restoration
from transport.state.destination import Destination
from transport.state.encoded import encode
from transport.state.manifest import dump, parse


def warm_up() -> None:
    """Run a tiny forward and backward pass, and prepare a dummy state transfer.

    Do not call this on the training thread, where the script may have disabled gradients or may be tracing.
    """
    weight = torch.ones(8, 8, dtype=torch.float32, device="cpu", requires_grad=True)
    # optimizers call this, and it triggers lazy imports
    with torch.profiler.record_function("ftkit.warm_up"):
        loss = torch.nn.functional.linear(weight, weight, weight[0]).sum()
    # With GPUs, autograd starts threads, and DataLoader workers that are forked later could not use autograd.
    if torch.accelerator.current_accelerator() is None:
        torch.autograd.grad(loss, weight)
    state = {"weight": weight.detach()}
    Destination(parse(dump(encode(state).manifest)), state).close()
    Restoration(Description({}, []).as_state(), {}, [])  # msgspec builds its decoder at the first use
