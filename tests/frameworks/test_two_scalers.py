"""Each optimizer of a GAN may have its own gradient scaler."""

from contextlib import suppress

import pytest
import torch

import ftkit
from tests.data.jobs import Crash


@pytest.mark.parametrize("first_is_ours", [False, True])
def test_two_scalers_grow_as_in_torch_through_a_half_failed_batch_and_a_resume(tmp_path, first_is_ours):
    fails = {(0, 2, 1)}
    for stop in (1, None):
        with suppress(Crash), ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            nets = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
            scalers = [torch.amp.GradScaler("cpu", scale, growth_interval=1) for scale in (1.0, 3.0)]
            if first_is_ours:
                scalers[0] = ftkit.GradScaler(manager, "cpu", init_scale=1.0, growth_interval=1)
            optimizers = [torch.optim.SGD(net.parameters()) for net in nets]
            *parts, loader = ftkit.prepare(manager, *nets, *optimizers, *scalers, range(4))
            for epoch in manager.epochs(2):
                if epoch == stop:
                    assert manager.save_checkpoint()
                    raise Crash
                for batch in loader:
                    for which in range(2):
                        model, optimizer, scaler = parts[which::2]
                        optimizer.zero_grad()
                        scaler.scale(model(torch.ones(1))).backward()
                        if (epoch, batch, which) in fails:
                            fails.clear()
                            manager.report_error(RuntimeError("on purpose"))
                        scaler.step(optimizer)
                        scaler.update()
    assert not fails
    assert [scaler.get_scale() for scaler in parts[4:]] == [2**8, 3 * 2**8]
