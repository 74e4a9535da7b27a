"""A script may keep its gradient scaler or its optimizer within an object of its own."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch

import ftkit
from ftkit.errors import ConfigError
from tests.data.jobs import Crash


class Scaling:
    def __init__(self, **further):
        self.inner = torch.amp.GradScaler("cpu", 1.0, growth_interval=1)
        self.further = further

    def update(self, loss, optimizer):
        optimizer.zero_grad()
        self.inner.scale(loss).backward()
        self.inner.step(optimizer)
        self.inner.update()

    def state_dict(self):
        return self.inner.state_dict() | self.further


def test_a_held_scaler_grows_once_per_step_through_a_failure_and_a_resume(tmp_path):
    fails = {1}
    for stop in (1, None):
        with suppress(Crash), ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            model = torch.nn.Linear(1, 1)
            parts = model, torch.optim.SGD(model.parameters()), Scaling(), range(3)
            model, optimizer, scaling, loader = ftkit.prepare(manager, *parts)
            for epoch in manager.epochs(2):
                if epoch == stop:
                    assert manager.save_checkpoint()
                    raise Crash
                for batch in loader:
                    if batch in fails:
                        fails.clear()
                        manager.report_error(RuntimeError("on purpose"))
                    scaling.update(model(torch.ones(1)), optimizer)
    assert not fails
    assert scaling.inner.get_scale() == 2**6


@pytest.mark.parametrize(
    "create",
    [
        lambda: Scaling(num_overflows=0),
        lambda: SimpleNamespace(inner=torch.amp.GradScaler("cpu")),
        lambda: SimpleNamespace(inner=torch.optim.SGD(torch.nn.Linear(1, 1).parameters())),
    ],
)
def test_a_holder_whose_state_could_be_lost_is_refused_with_the_part_to_prepare(create):
    advice = r"holder\.inner = ftkit\.prepare\(manager, holder\.inner\)"
    with ftkit.Manager(alone=True) as manager, pytest.raises(ConfigError, match=advice):
        ftkit.prepare(manager, create())
