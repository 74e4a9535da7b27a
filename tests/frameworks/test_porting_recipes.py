"""The recipes of docs/porting.md do what that page says."""

import copy
import logging

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit
from tests.support.pages import snippets


def follow(word, **variables):
    """Run the recipe that contains `word`, and return its variables."""
    (recipe,) = (snippet for snippet in snippets("porting.md") if word in snippet)
    variables |= {"torch": torch, "ftkit": ftkit, "DataLoader": DataLoader}
    exec(recipe, variables)
    return variables


def prepared(manager, net):
    return ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.0))


@pytest.mark.slow
@pytest.mark.parametrize("stop", [31, 100])
def test_a_generator_resumes_without_reading_its_finished_files(tmp_path, stop):
    """One pass has 60 batches, so the later resume is in the second pass."""
    opened = []

    class Files(list):
        def __getitem__(self, lane):
            opened.append(lane)
            return super().__getitem__(lane)

    files = Files(tmp_path / f"{number}.pt" for number in range(20))
    for path, rows in zip(files, torch.arange(960.0).view(20, 48, 1), strict=True):
        torch.save(rows, path)

    def train(steps, folder):
        opened.clear()
        seen = []
        with ftkit.Manager(alone=True, checkpoint_dir=str(tmp_path / folder)) as manager:
            model, optimizer = prepared(manager, nn.Linear(1, 1))
            loader = follow("ftkit.Lanes", manager=manager, files=files)["loader"]
            for _ in manager.steps(steps):
                batch = next(loader)
                model(batch).sum().backward()
                optimizer.step()
                seen.append(int(batch[0]))
        return seen

    whole = train(stop + 4, "whole")
    assert train(stop, "cut") + train(stop + 4, "cut") == whole
    assert len(opened) <= 4


def test_a_resume_restores_a_reference_that_was_copied_from_random_weights(tmp_path):
    def train(steps):
        policy = nn.Linear(4, 1)
        initial = policy.weight.tolist()
        with ftkit.Manager(alone=True, checkpoint_dir=str(tmp_path)) as manager:
            optimizer = torch.optim.SGD(policy.parameters(), 0.1)
            found = follow("deepcopy(policy)", manager=manager, policy=policy, optimizer=optimizer, copy=copy)
            for _ in manager.steps(steps):
                found["policy"](torch.ones(4)).backward()
                found["optimizer"].step()
        return initial, found["reference"].weight.tolist()

    first, _ = train(1)
    second, reference = train(2)
    assert reference == first != second


def test_a_framework_recognizes_the_prepared_model_as_its_own_wrapper():
    net = nn.Linear(1, 1)
    with ftkit.Manager(alone=True) as manager:
        model = follow("wrap_model", manager=manager, Trainer=object)["PortedTrainer"]().wrap_model(net)
    assert isinstance(model, nn.parallel.DistributedDataParallel)
    assert model.module is net
    assert model.find_unused_parameters


def test_the_writers_handler_logs_before_in_and_after_the_loop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    logger = logging.getLogger(tmp_path.name)
    with ftkit.Manager(alone=True) as manager:
        handler = follow("writer.handler", manager=manager, logging=logging, logger=logger)["handler"]
        logger.error("before")
        for _ in manager.steps(2):
            logger.error("in")
            manager.should_commit()
    logger.error("after")
    handler.close()
    assert (tmp_path / "train.log").read_text() == "ERROR before\nERROR in\nERROR in\nERROR after\n"


class Contrast(nn.Linear):
    def __init__(self):
        super().__init__(1, 1)
        self.register_buffer("queue", torch.zeros(8, 1))
        self.register_buffer("position", torch.tensor(0))

    def forward(self, keys, manager):
        rows = ftkit.all_gather(manager, keys.detach()).rows
        places = (self.position + torch.arange(len(rows), device=rows.device)) % len(self.queue)
        self.queue[places] = rows
        self.position.copy_(places[-1] + 1)
        return super().forward(keys).sum()

    def newest(self):
        return self.queue.roll(-int(self.position)).flatten().tolist()


def test_the_queue_holds_the_newest_rows_through_smaller_and_failed_steps():
    batches, failing = torch.arange(18.0).unsqueeze(1).split([4, 2, 4, 4, 4]), {3}
    with ftkit.Manager(alone=True) as manager:
        model, optimizer = prepared(manager, Contrast())
        for step in manager.steps(len(batches)):
            model(batches[step], manager).backward()
            if step in failing:
                failing.clear()
                manager.report_error(RuntimeError("on purpose"))
            optimizer.step()
    assert model.newest() == [*range(10, 18)]


def test_a_prepared_model_offers_its_methods_but_not_its_data():
    """An assignment such as `model.position += 1` would otherwise reach only the wrapper."""
    with ftkit.Manager(alone=True) as manager:
        model, _ = prepared(manager, Contrast())
        average = copy.deepcopy(model)
        assert model.newest.__self__ is model.module
        assert average.newest.__self__ is average.module
        assert not hasattr(model, "position")
        assert "module.queue" in model.state_dict()
