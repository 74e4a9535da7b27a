"""A job stops if it cannot be saved, or if a resume begins its schedule again."""

from contextlib import nullcontext

import pytest
import torch

import ftkit
from ftkit.errors import ConfigError


def train(folder, rate_of, *, stop=None, values=None, **settings):
    net = torch.nn.Linear(1, 1)
    values = {} if values is None else values
    options = {"checkpoint_dir": str(folder), "state": {"values": values}}
    with ftkit.Manager(alone=True, **options, **settings) as manager:
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        for count, step in enumerate(manager.steps(12)):
            optimizer.param_groups[0]["lr"] = rate_of(count, step)
            model(torch.ones(1)).backward()
            optimizer.step()
            manager.save_checkpoint()
            if step == stop:
                raise InterruptedError


RATES = {
    "own counter": lambda count, _: 0.01 * (1 + count),
    "step": lambda _, step: 0.01 * (1 + step),
    "constant": lambda *_: 0.05,
}


@pytest.mark.parametrize("kind", RATES)
@pytest.mark.parametrize("accepts", [False, True])
def test_only_a_schedule_that_begins_again_is_refused(tmp_path, kind, accepts):
    with pytest.raises(InterruptedError):
        train(tmp_path, RATES[kind], stop=4)
    is_refused = kind == "own counter" and not accepts
    with pytest.raises(ConfigError, match="resumed at step 5") if is_refused else nullcontext():
        train(tmp_path, RATES[kind], accept_changes=accepts)


def test_a_branch_may_begin_its_schedule_again_but_its_own_resume_may_not(tmp_path):
    with pytest.raises(InterruptedError):
        train(tmp_path / "trunk", RATES["own counter"], stop=2)
    source = str(tmp_path / "trunk")
    with pytest.raises(InterruptedError):
        train(tmp_path / "branch", RATES["own counter"], stop=6, resume_from=source)
    with pytest.raises(ConfigError, match="resumed at step 7"):
        train(tmp_path / "branch", RATES["own counter"], resume_from=source)


def test_a_value_that_cannot_be_saved_stops_the_job_at_the_next_checkpoint(tmp_path):
    values, steps = {}, []

    def rate_of(_, step):
        steps.append(step)
        if step == 4:
            values["late"] = object()
        return 0.1

    with pytest.raises(ConfigError, match="values/late"):
        train(tmp_path, rate_of, values=values)
    assert steps[-1] == 5
