"""A step that fails after the data loop passes its batches to the next epoch."""

from contextlib import suppress

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import ftkit

SIZE = 10


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.arange(float(SIZE))[:, None])


class Crash(Exception):
    pass


def train(trained, *, is_stream=False, breaks=False, fails_in=1, crashes=False, **settings):
    """Accumulate four batches, and update after the loop. Add the committed samples to `trained`."""
    net, drawn = nn.Linear(1, 1), []
    loader = DataLoader(Stream() if is_stream else torch.arange(float(SIZE))[:, None])
    with ftkit.Manager(alone=True, **settings) as manager:
        model, optimizer, loader = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.0), loader)

        def update():
            optimizer.step()
            optimizer.zero_grad()
            trained.extend(drawn if optimizer.committed else [])
            drawn.clear()

        for epoch in manager.epochs(4):
            if crashes and epoch == fails_in + 1:
                assert manager.save_checkpoint()
                raise Crash
            for index, x in ftkit.enumerate(loader, 1):
                model(x).sum().backward()
                drawn.append(int(x))
                if index % 4 == 0:
                    update()
                if breaks and epoch == fails_in and index == SIZE:
                    break
            if epoch == fails_in:
                manager.report_error(RuntimeError("on purpose"))
            if drawn:
                update()


@pytest.mark.parametrize("options", [{}, {"is_stream": True}, {"breaks": True}])
@pytest.mark.parametrize("fails_in", [0, 1])
def test_no_batch_of_a_failed_leftover_step_is_lost(options, fails_in):
    train(trained := [], fails_in=fails_in, **options)
    assert trained == [*range(SIZE)] * 4


def test_a_replica_that_receives_the_state_after_that_step_reads_the_same_batches(tmp_path):
    settings = {"checkpoint_dir": str(tmp_path)}
    trained = []
    with suppress(Crash):
        train(trained, crashes=True, **settings)
    train(trained, **settings)
    assert trained == [*range(SIZE)] * 4
