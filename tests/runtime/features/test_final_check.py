"""A script that changes its model after the last step on one replica has not diverged."""

import pytest
import torch
from safetensors.torch import load_file

from ftkit.cli.main import main
from tests.runtime.cluster import Cluster

pytestmark = pytest.mark.slow

SCRIPT = """
import sys, pathlib, torch, ftkit
torch.manual_seed(0)
net = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(10)))
parts = net, torch.optim.SGD(net.parameters(), 0.1), torch.utils.data.DataLoader(torch.randn(8, 4))
with ftkit.Manager() as manager:
    model, optimizer, loader = ftkit.prepare(manager, *parts)
    for batch in loader:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        net[0].weight.data.mul_(0.9)
    if manager.writer:
        torch.save(net.state_dict(), pathlib.Path(__file__).with_name("trained.pt"))
        for weight in net.parameters():
            weight.data.copy_(weight / 2)
"""


@pytest.mark.parametrize("has_checkpoints", [True, pytest.param(False, marks=pytest.mark.extended)])
def test_a_writer_may_put_other_weights_into_its_model_at_the_end(tmp_path, etcd_url, job, has_checkpoints):
    """Both replicas change one weight after each step, and the writer would win a tie between the two."""
    settings = {"checkpoint_dir": tmp_path / "saved"} if has_checkpoints else {}
    cluster = Cluster(tmp_path, etcd_url, job, min_replicas=2, **settings)
    cluster.train_with(SCRIPT)
    try:
        groups = [cluster.start(f"trainer-{index}") for index in range(2)]
        for group in groups:
            assert group.process.wait() == 0, group.stderr()
    finally:
        cluster.end()
    assert not any("diverged" in group.stderr() for group in groups)
    if has_checkpoints:
        assert main(["checkpoint", "export", str(tmp_path / "saved"), str(tmp_path / "final")]) == 0
        trained = torch.load(tmp_path / "trained.pt")
        torch.testing.assert_close(load_file(tmp_path / "final"), dict(trained), rtol=0, atol=0)
