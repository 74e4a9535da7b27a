"""A repeated iteration gives plain torch's result, although its savepoint leaves frozen weights out."""

import copy
from contextlib import nullcontext

import pytest
import torch
from torch import nn

import ftkit
from ftkit.loop import host_savepoint
from ftkit.loop.host_savepoint import HostSavepoint, WriteHistory
from tests.emulator.control import costs, emulated
from tests.support.loops import fail, once

WIDTH = 128
DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)]


@pytest.fixture(autouse=True)
def _no_room_on_the_device(monkeypatch):
    monkeypatch.setattr(host_savepoint, "DEVICE_BYTES", 0)


def build():
    """Return three frozen layers and a trained one, with an optimizer that knows all of them."""
    torch.manual_seed(0)
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4)))
    net[:3].requires_grad_(False)
    return net, torch.optim.SGD(net.parameters(), lr=0.001, momentum=0.5)


def train(habit, device, hook=None):
    net, optimizer = build()
    model, target = net.to(device), copy.deepcopy(net[3]).requires_grad_(False)
    x = torch.ones(2, WIDTH, device=device)
    with ftkit.Manager(alone=True, state={"target": target}) if hook else nullcontext() as manager:
        if manager:
            model, optimizer = ftkit.prepare(manager, net, optimizer)
        for number in manager.steps(4, count="iterations") if manager else range(4):
            if habit == "unfreeze" and number == 1:
                net[0].requires_grad_(True)
            elif habit == "shrink first":
                net[3].weight.data.mul_(0.9)
            elif habit == "perturb first":
                with torch.no_grad():
                    net[3].weight.mul_(2).div_(2)
            for update in range(2):
                optimizer.zero_grad()
                (model(x) - target(x)).square().sum().backward()
                if hook:
                    hook(manager, f"{number}.{update}")
                optimizer.step()
                if habit == "average":
                    target.weight.data.lerp_(net[3].weight.data, 0.5)
                elif habit == "decay":
                    net[0].weight.data.mul_(0.9)
                elif habit == "replace":
                    net[0].weight.data = net[0].weight.data * 0.9
    return [p.cpu() for p in (*net.parameters(), target.weight)]


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize(
    ("habit", "point"),
    [
        ("none", "1.1"),
        ("average", "0.1"),
        ("unfreeze", "1.1"),
        ("decay", "1.1"),
        ("replace", "0.1"),
        ("shrink first", "1.1"),
        ("perturb first", "1.1"),
    ],
)
def test_a_change_of_frozen_weights_is_undone_with_its_iteration(habit, point, device):
    found = train(habit, device, once(point, "2.1", "3.1", do=fail))
    torch.testing.assert_close(found, train(habit, device), rtol=0, atol=0)


def test_a_write_that_cannot_be_undone_restarts_the_replica():
    with pytest.raises(ftkit.FtkitError, match=r"must restart.*frozen weights"):
        train("decay", "cpu", once("0.1", "2.1", do=fail))


def test_only_the_trained_weights_are_copied_and_only_once_even_after_a_heal():
    """A model may be prepared and also be in `state`, or tie its embedding to its head."""
    net, optimizer = build()
    frozen = WriteHistory()
    for _ in range(2):
        saved = HostSavepoint(frozen, [net, optimizer], pins=False)
        assert saved.add(net.state_dict()).add(net.state_dict()).nbytes == net[3].weight.nbytes
        net[0].weight.add_(1)
        frozen.forget_values()


@pytest.mark.parametrize("device", DEVICES)
def test_tensors_of_any_layout_are_restored_from_their_slices(device, monkeypatch):
    monkeypatch.setattr(host_savepoint, "CHUNK_BYTES", 64)
    monkeypatch.setattr(host_savepoint, "_LARGE", 0)
    bases = [torch.rand(3, 5, 7).to(device) for _ in range(5)]
    state = [
        bases[0],
        bases[1].permute(2, 0, 1),
        bases[2][:, ::2],
        bases[3].expand(2, 3, 5, 7),
        bases[4][0, 0, 0],
    ]
    expected = [tensor.to("cpu", copy=True) for tensor in state]
    saved = HostSavepoint(WriteHistory(), [], pins=True).add(state)
    for base in bases:
        base.add_(1)
    state[0].data = torch.zeros(2, device=device)
    saved.restore()
    torch.testing.assert_close([tensor.cpu() for tensor in state], expected, rtol=0, atol=0)


@pytest.mark.gpu
@emulated
def test_a_recurring_copy_needs_no_wait_and_undoes_a_first_write_before_the_update(caplog):
    """A GAN makes this copy in every iteration. On a second stream, the copy would race with that write."""
    history, weights = WriteHistory(), torch.ones(WIDTH, WIDTH, device="cuda")
    for writes in (False, False, False, True):
        before = costs()
        saved = HostSavepoint(history, [], pins=True).add(weights)
        assert costs() - before == {"to host": weights.nbytes}
        if writes:
            weights.data.add_(1)
        saved.before_update()
        saved.before_update()
    saved.restore()
    assert weights.cpu().eq(1).all()
    assert not caplog.text


@pytest.mark.gpu
@emulated
def test_a_small_state_stays_on_the_device_and_frozen_weights_cause_no_wait(monkeypatch):
    net, optimizer = build()
    monkeypatch.setattr(host_savepoint, "DEVICE_BYTES", net.cuda()[3].weight.nbytes)
    before = costs()
    HostSavepoint(WriteHistory(), [net, optimizer], pins=True).add(net.state_dict())
    assert costs() - before == {"to host": 3 * 8}  # These are the checksums.


@pytest.mark.gpu
@emulated
@pytest.mark.parametrize("on_device", [0, 5, 12])
def test_a_gan_copies_its_state_to_the_host_once_per_iteration_except_what_fits_on_the_device(
    on_device, monkeypatch
):
    """Each of the two models has two weights, and Adam adds two moments to each, which makes 12 tensors."""
    size = 4 * WIDTH * WIDTH
    monkeypatch.setattr(host_savepoint, "DEVICE_BYTES", on_device * size)
    nets = [nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2))).cuda() for _ in range(2)]
    x, totals = torch.ones(2, WIDTH, device="cuda"), []
    with ftkit.Manager(alone=True) as manager:
        players = [ftkit.prepare(manager, net, torch.optim.Adam(net.parameters())) for net in nets]
        for _ in manager.steps(7, count="iterations"):
            totals.append(costs()["to host"])
            for model, optimizer in players:
                optimizer.zero_grad()
                model(x).sum().backward()
                optimizer.step()
    assert (totals[-1] - totals[-2]) // size == 12 - on_device
