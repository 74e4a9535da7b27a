"""A model's changed attributes reach a replica that joins or resumes, and repeated code changes them once."""

import pytest
import torch
from torch import nn

import ftkit
from ftkit.preparation.attributes import ModelAttributes


def gate():
    model = nn.Sequential(nn.Linear(1, 1))
    model.temperature, model.place = 1.0, None
    model[0].cache, model[0].length = None, 0
    return model


def test_the_mode_a_constant_and_the_length_of_a_cache_are_not_sent():
    model = gate()
    attributes = ModelAttributes(lambda: [object(), model])
    model.place = "cuda:1"
    attributes.observe()
    model.eval().temperature = 0.5
    model[0].cache, model[0].length = torch.ones(8), 8
    assert attributes.save() == {"layer 0": {"temperature": 0.5}}


def test_a_joiner_passes_on_a_value_that_equals_its_own_initial_one():
    """Its rehearsal may have set a flag before the join."""
    model = gate()
    attributes = ModelAttributes(lambda: [model])
    attributes.receive({"layer 0": {"temperature": 1.0}})
    assert attributes.save() == {"layer 0": {"temperature": 1.0}}


class Interrupt(Exception):
    pass


@pytest.mark.parametrize("last_step", [2, 3, 4])
def test_a_resumed_job_has_the_temperatures_of_an_uninterrupted_one(last_step, tmp_path):
    """The head, each step and the tail change the attribute. An epoch has three steps."""

    def train(folder, seen, last_step=None):
        net = gate()
        with ftkit.Manager(alone=True, checkpoint_dir=folder) as manager:
            parts = net, torch.optim.SGD(net.parameters(), 0.1), torch.utils.data.DataLoader(torch.ones(3, 1))
            model, optimizer, loader = ftkit.prepare(manager, *parts)
            for _ in manager.epochs(3):
                net.temperature *= 2
                for batch in loader:
                    model(batch).sum().backward()
                    optimizer.step()
                    seen += [net.temperature] * optimizer.committed
                    net.temperature += 1
                    if manager.current_step() == last_step:
                        manager.save_checkpoint()
                        raise Interrupt
                net.temperature *= 3

    expected, found = [], []
    train(tmp_path / "whole", expected)
    with pytest.raises(Interrupt):
        train(tmp_path / "cut", found, last_step)
    train(tmp_path / "cut", found)
    assert found == expected
