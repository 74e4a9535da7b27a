"""A rank does not run the remaining extra parts of a step that the job must repeat."""

import re
import subprocess
import sys

import pytest
import torch
from torch.utils.data import DataLoader

import ftkit
from tests.support.planned import ROWS, assert_equal, loss_of, network


def run(fails, loops=1):
    """Return the weights, and the number of parts in each loop. The second attempt fails in part 3."""
    net, counts = network(), []
    with ftkit.Manager(alone=True, planned_world_size=8, handle_sigterm=False) as manager:
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        model, optimizer, loader = ftkit.prepare(manager, net, optimizer, DataLoader(ROWS[:48], 2))
        for attempt, item in enumerate(loader):
            optimizer.zero_grad()
            for _ in range(loops):
                for number, batch in enumerate(ftkit.parts(item), 1):
                    loss_of(model, batch).backward()
                    if fails and (attempt, number) == (1, 3):
                        manager.report_error(RuntimeError("a peer has died"))
                counts.append(number)
            optimizer.step()
    return net.state_dict(), counts


def test_a_lost_step_goes_on_with_the_own_part_and_changes_no_weight():
    state, counts = run(fails=True)
    assert counts == [8, 4, 8, 8]
    assert_equal(state, run(fails=False)[0])


def test_a_script_with_two_loops_gets_the_same_parts_in_both():
    """It may keep a tensor for each part, whose shape would not fit another part."""
    assert run(fails=True, loops=2)[1] == [8] * 8


SHARDED = """
import torch, torch.distributed as dist, ftkit
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(0)
net = fully_shard(torch.nn.Linear(4, 4), mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))
manager, counts = ftkit.Manager(planned_world_size=16), []
loader = torch.utils.data.DataLoader(torch.randn(48, 4), 1)
ftkit.replicate(manager, net)
optimizer, loader = ftkit.prepare(manager, torch.optim.SGD(net.parameters(), 0.1), loader)
for attempt, item in enumerate(loader):
    optimizer.zero_grad()
    for number, batch in enumerate(ftkit.parts(item), 1):
        net(batch).square().mean().backward()
        if (dist.get_rank(), attempt, number) == (1, 1, 3):
            manager.report_error(RuntimeError("a peer has died"), at_once=False)
    optimizer.step()
    counts.append(number)
print("parts:", counts)
manager.shutdown()
"""


@pytest.mark.slow
def test_the_ranks_of_a_sharded_model_stop_at_the_same_part_although_only_one_knows(tmp_path, etcd_url, job):
    (tmp_path / "train.py").write_text(SHARDED)
    command = [sys.executable, "-m", "ftkit", "launch", "--groups=1", "--nproc-per-group=2"]
    command += [f"--etcd={etcd_url}", f"--job={job}", "--max-restarts=0", "--", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    output = done.stdout + done.stderr
    assert (done.returncode, re.findall(r"parts: (\[.*\])", output)) == (0, ["[8, 4, 8, 8]"] * 2), output
