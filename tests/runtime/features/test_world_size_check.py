"""A rate or a batch that is computed from one replica's size is found, and other uses are not."""

import ast

import pytest

from ftkit.runtime.checks.world_size_check import misuse_in

SIZE = 'size = int(os.environ.get("WORLD_SIZE", 1))\n'


@pytest.mark.parametrize(
    "source",
    [
        "optimizer = torch.optim.SGD(model.parameters(), 0.02 * size)",
        "args.lr = args.lr * dist.get_world_size()",
        "gradient_accumulation_steps //= size",
        "total = args.batch_size * size; args.lr = args.base * total / 256",
        "loader = DataLoader(data, batch_size=256 // size)",
    ],
)
def test_a_rate_or_a_batch_from_the_size_is_found(source):
    assert misuse_in(ast.parse(SIZE + source)) == 2


@pytest.mark.parametrize(
    "source",
    [
        "dist.init_process_group('gloo', world_size=size)",
        "mesh = init_device_mesh('cpu', (size // 2, 2))",
        "total_batch_size = 8 * size",
        "val_batch_size = 256 // size",
        "batch_loss = total / size",
        "batch = rows[rank::size]",
        "lr = 0.1 * size * manager.planned_replicas()",
        "lr = 0.1 * manager.settings.group_world_size",
        "args.world_size = size; lr = 0.1 * trainer.world_size",
    ],
)
def test_other_uses_of_the_size_are_accepted(source):
    assert not misuse_in(ast.parse(SIZE + source))


SCRIPT = """
import os, sys, torch, ftkit

model = torch.nn.Linear(2, 1)
with ftkit.Manager() as manager:
    size = manager.planned_world_size if "ported" in sys.argv else int(os.environ.get("WORLD_SIZE", 1))
    model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1 * size))
    for _ in manager.steps(2):
        model(torch.ones(2)).backward()
        optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("flag", "code"), [("unchanged", 2), ("ported", 0)])
def test_the_job_stops_unless_the_script_has_asked_the_manager(cluster, etcd_url, flag, code):
    c = cluster(etcd_url, min_replicas=2)
    c.train_with(SCRIPT)
    ranks = [rank for name in ("trainer-0", "trainer-1") for rank in c.start_ranks(name, flag, ranks=1)]
    assert [rank.process.wait(90) for rank in ranks] == [code] * 2, ranks[0].stderr()
    assert (".py:7 computes a learning rate" in ranks[0].stderr()) == bool(code)
