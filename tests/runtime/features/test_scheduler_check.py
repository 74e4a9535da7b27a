"""A scheduler that a resume would begin again is refused, and any other gets no warning."""

from contextlib import nullcontext, suppress

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedules
from torch.utils.data import DataLoader

import ftkit
from ftkit.errors import ConfigError

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

NAMED = "is not in the replicated state"


@pytest.fixture
def job(tmp_path):
    """Yield a manager, a prepared optimizer with a prepared schedule, and a function that runs an epoch."""
    # The end of the block repeats a refusal that the test has caught.
    with suppress(ConfigError), ftkit.Manager(alone=True, checkpoint_dir=str(tmp_path)) as manager:
        net = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        parts = net, optimizer, DataLoader(torch.ones(8, 1), 2), schedules.StepLR(optimizer, 1)
        model, optimizer, loader, _ = ftkit.prepare(manager, *parts)

        def train(after_update=lambda: None):
            for x in loader:
                model(x).sum().backward()
                optimizer.step()
                after_update()

        yield manager, optimizer, train


def sequence(optimizer):
    parts = [schedules.LinearLR(optimizer), schedules.ExponentialLR(optimizer, 0.9)]
    return schedules.SequentialLR(optimizer, parts, [3])


KINDS = [schedules.LinearLR, sequence, lambda one: schedules.CosineAnnealingWarmRestarts(one, 5)]


@pytest.mark.parametrize("create", KINDS)
def test_a_warm_up_that_the_first_epoch_creates_is_refused_at_once(job, create):
    """After a resume, it would multiply the restored rate by its first factors again."""
    manager, optimizer, train = job
    epochs = manager.epochs(2)
    next(epochs)
    with pytest.raises(ConfigError, match=r"Create it before the loop.*ftkit\.prepare"):
        train(create(optimizer).step)
    assert manager.current_step() == 2


@pytest.mark.parametrize("created_in", [None, 1])
def test_a_second_or_late_scheduler_outside_the_state_is_refused_after_two_steps(job, created_in):
    manager, optimizer, train = job

    def run():
        step = schedules.LinearLR(optimizer).step if created_in is None else lambda: None
        for epoch in manager.epochs(3):
            step = schedules.LinearLR(optimizer).step if epoch == created_in else step
            train(step)

    with pytest.raises(ConfigError, match=f"LinearLR changes the learning rate, but {NAMED}"):
        run()
    assert manager.current_step() == 2 + 4 * (created_in or 0)


@pytest.mark.parametrize("create", KINDS)
@pytest.mark.parametrize("has_callbacks", [False, True])
def test_a_scheduler_in_the_state_gets_no_warning(job, create, has_callbacks, caplog):
    manager, optimizer, train = job
    schedule = create(optimizer)
    if has_callbacks:
        manager.register_state_dict_fn("own", schedule.load_state_dict, schedule.state_dict)
    else:
        ftkit.prepare(manager, schedule)
    for _ in manager.epochs(2):
        train(schedule.step)
    assert NAMED not in caplog.text


@pytest.mark.parametrize("lag", [0, 1])
def test_a_state_that_has_only_the_position_counts_if_that_is_this_schedulers(job, lag):
    """torchtitan saves nothing else. Another position belongs to another scheduler."""
    manager, optimizer, train = job
    schedule = schedules.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    manager.register_state_dict_fn(
        "own", schedule.load_state_dict, lambda: {"last_epoch": schedule.last_epoch - lag}
    )
    with pytest.raises(ConfigError, match=NAMED) if lag else nullcontext():
        for _ in manager.epochs(2):
            train(schedule.step)


def test_a_scheduler_that_needs_no_state_gets_no_warning(job, caplog):
    """One is told its position, one serves for a single call, and one belongs to a private optimizer."""
    manager, optimizer, train = job
    told = schedules.CosineAnnealingWarmRestarts(optimizer, 5)
    private = schedules.LinearLR(torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1))
    for _ in manager.epochs(3):
        brief = schedules.ExponentialLR(optimizer, 0.9)
        train(lambda: (told.step(manager.current_step() / 4), private.step()))
        brief.step()
    assert NAMED not in caplog.text
