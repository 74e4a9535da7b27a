"""A small model for loops that save and crash."""

import torch

from tests.support.loops import Crash


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def weights(*models):
    return [sorted((name, p.tolist()) for name, p in model.state_dict().items()) for model in models]


def save_and_crash(manager):
    assert manager.save_checkpoint()
    raise Crash
