"""A kill in a step that spans the end of the data loop leaves the model of plain torch."""

import uuid

import pytest
import torch

from tests.cli.conftest import start
from tests.support.launch_scripts import FAST, write

__all__ = ["start"]

TRAIN = """
def train(habit, model, optimizer, loader, epochs, count, before_update):
    for epoch in epochs(3):
        if habit == "discards":
            optimizer.zero_grad()
        for index, x in count(loader):
            (model(x) - epoch).square().mean().backward()
            if index % 2:
                before_update(epoch, index)
                optimizer.step()
                optimizer.zero_grad()
        if habit == "steps after":
            before_update(epoch + 1, 1)
            optimizer.step()
            optimizer.zero_grad()

def build(size):
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    loader = torch.utils.data.DataLoader(torch.randn(20, 1), size)
    return model, torch.optim.SGD(model.parameters(), 0.05), loader
"""
SCRIPT = """
import pathlib, torch, ftkit

def die(*place):
    if me == "trainer-1" and place == (2, 1) and not pathlib.Path("killed").exists():
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)

with ftkit.Manager() as manager:
    net, *rest = build(2)
    train(sys.argv[1], *ftkit.prepare(manager, net, *rest), manager.epochs, ftkit.enumerate, die)
    if manager.writer:
        torch.save(net.state_dict(), "final.pt")
"""


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.usefixtures("fork_server", "default_plan")
@pytest.mark.parametrize("flags", [(), ("--checkpoint-dir", "saved", "--checkpoint-every", 1)])
@pytest.mark.parametrize("habit", ["discards", "carries", "steps after"])
def test_an_epochs_leftover_batch_has_its_effect_once(start, tmp_path, etcd_url, habit, flags):
    script = write(tmp_path / "train.py", TRAIN + SCRIPT)
    job = "--etcd", etcd_url, "--job", uuid.uuid4().hex
    run = start("launch", "--groups", 2, *job, *FAST, *flags, "--", script, habit)
    assert run.wait(200) == 0, run.text
    assert (tmp_path / "killed").exists()
    plain = {"torch": torch}
    exec(TRAIN, plain)
    model, *rest = plain["build"](4)
    plain["train"](habit, model, *rest, range, enumerate, lambda *_: None)
    torch.testing.assert_close(torch.load(tmp_path / "final.pt"), model.state_dict())
