"""A failed step leaves no trace in the objects that ftkit was given, wherever the body changes them."""

import copy

import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import ftkit
from ftkit.errors import FtkitError, GroupError
from ftkit.loop import body
from ftkit.runtime.step.refusals import Refusals

ROWS = torch.linspace(-1, 1, 96).reshape(24, 4)


class Queue:
    """An object that is no module, with a counter and a tensor that it replaces."""

    def __init__(self):
        self.count, self.total = 0, torch.zeros(4)

    def push(self, batch):
        self.count += 1
        self.total = self.total + batch.sum(0)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.student = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.temperature, self.center = 1.0, torch.zeros(4)

    def forward(self, batch):
        return (
            (self.student(batch) * self.temperature - self.teacher(batch.flip(1)) - self.center)
            .square()
            .mean()
        )


def follow(script, batch):
    for mean, weight in zip(script.net.teacher.parameters(), script.net.student.parameters(), strict=True):
        mean.data = 0.5 * mean.data + 0.5 * weight.data


def decay(script, batch):
    script.net.student[0].weight.data.mul_(0.9)


def count(script, batch):
    script.average.n_averaged = script.average.n_averaged + 1


def anneal(script, batch):
    script.net.temperature *= 0.9


CHANGES = {
    "number": anneal,
    "average": lambda script, batch: script.average.update_parameters(script.net),
    "queue": lambda script, batch: script.queue.push(batch),
    "teacher": follow,
    "decay": decay,
    "new buffer": count,
}


class Script:
    def __init__(self):
        torch.manual_seed(0)
        self.net, self.queue = Net(), Queue()
        self.average = AveragedModel(self.net)
        self.optimizer = torch.optim.SGD(self.net.student.parameters(), 0.1, momentum=0.9)

    def run(self, model, optimizer, batches, change, is_early, before_step=lambda: None):
        for batch in batches:
            if is_early:
                change(self, batch)
            optimizer.zero_grad()
            model(batch).backward()
            before_step()
            optimizer.step()
            if not is_early:
                change(self, batch)
        return [one.state_dict() for one in (self.net, self.average, self.queue)]

    def plain(self, change, is_early):
        return self.run(self.net, self.optimizer, [*ROWS.split(4)] * 2, change, is_early)

    def with_faults(self, change, is_early, fails, loop="epochs", *, by_a_peer=False):
        fails = list(fails)

        def fail():
            if manager.current_step() in fails:
                fails.remove(manager.current_step())
                report = manager._engine.step.quorums.fail if by_a_peer else manager.report_error
                report(GroupError("a peer has died"))

        with ftkit.Manager(alone=True, state={"average": self.average, "queue": self.queue}) as manager:
            model, optimizer = ftkit.prepare(manager, self.net, self.optimizer)
            if loop == "epochs":
                loader = ftkit.prepare(manager, DataLoader(ROWS, 4))
                batches = (batch for _ in manager.epochs(2) for batch in loader)
            else:
                batches = (ROWS.split(4)[step % 6] for step in manager.steps(12, count=loop))
            found = self.run(model, optimizer, batches, change, is_early, fail)
        assert not fails
        return found


@pytest.fixture(autouse=True)
def with_peers(monkeypatch):
    monkeypatch.setattr(Refusals, "has_several_replicas", True)


@pytest.mark.parametrize("fails", [[3], [2, 2], [5, 6, 11]], ids=str)
@pytest.mark.parametrize("loop", ["epochs", "updates", "iterations"])
@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_a_script_without_guards_ends_as_with_plain_torch(change, is_early, loop, fails):
    found = Script().with_faults(CHANGES[change], is_early, fails, loop)
    torch.testing.assert_close(found, Script().plain(CHANGES[change], is_early), rtol=0, atol=0)


@pytest.mark.parametrize("in_place", [False, True])
def test_a_tensor_in_an_attribute_moves_once_per_update(in_place):
    def move(script, batch):
        script.net.center = (torch.Tensor.add_ if in_place else torch.add)(script.net.center, batch.mean(0))

    found = Script().with_faults(move, False, [0, 3])
    torch.testing.assert_close(found, Script().plain(move, False), rtol=0, atol=0)


@pytest.mark.parametrize("change", CHANGES)
def test_the_rest_of_a_failed_first_step_is_undone(change):
    found = Script().with_faults(CHANGES[change], False, [0, 1])
    torch.testing.assert_close(found, Script().plain(CHANGES[change], False), rtol=0, atol=0)


def test_an_initialization_in_a_failed_first_step_stays():
    def initialize(script, batch):
        if not hasattr(script, "is_initialized"):
            script.is_initialized = True
            script.net.student[0].bias.data -= batch.mean(0)

    found = Script().with_faults(initialize, True, [0])
    torch.testing.assert_close(found, Script().plain(initialize, True), rtol=0, atol=0)


def test_large_weights_that_the_script_always_changes_are_restored(monkeypatch):
    monkeypatch.setattr(body, "TRAINED_BYTES", 0)
    found = Script().with_faults(decay, False, [4])
    torch.testing.assert_close(found, Script().plain(decay, False), rtol=0, atol=0)


def test_what_does_not_fit_on_the_device_is_copied_to_the_host(monkeypatch):
    expected = Script().with_faults(follow, True, [4])
    monkeypatch.setattr(body, "START_BYTES", 0)
    torch.testing.assert_close(Script().with_faults(follow, True, [4]), expected, rtol=0, atol=0)


def test_a_replica_gives_up_a_state_that_it_cannot_restore(monkeypatch):
    monkeypatch.setattr(body, "START_BYTES", 0)
    monkeypatch.setattr(body, "HOST_BYTES", 0)
    with pytest.raises(FtkitError, match="must restart"):
        Script().with_faults(follow, True, [4])


def from_the_fifth_batch(change):
    def late(script, batch):
        script.has_begun = getattr(script, "has_begun", False) or batch.equal(ROWS.split(4)[4])
        if script.has_begun:
            change(script, batch)

    return late


@pytest.mark.parametrize("change", ["teacher", "queue", "decay"])
def test_an_early_change_that_begins_between_two_probes_is_never_applied_twice(change):
    late = from_the_fifth_batch(CHANGES[change])
    with pytest.raises(FtkitError, match="must restart"):
        Script().with_faults(late, True, [5], by_a_peer=True)
    found = Script().with_faults(late, True, [2, 9], by_a_peer=True)
    torch.testing.assert_close(found, Script().plain(late, True), rtol=0, atol=0)


def test_a_healthy_step_copies_nothing_after_the_probes(monkeypatch):
    counts = []
    begin = body.Body.begin

    def counting(self):
        begin(self)
        counts.append(len(self._start) + len(self._probed))

    monkeypatch.setattr(body.Body, "begin", counting)
    Script().with_faults(CHANGES["average"], False, [])
    assert [step for step, num in enumerate(counts, 1) if num] == [1, 2, 4, 8]
