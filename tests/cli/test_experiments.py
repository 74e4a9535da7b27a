"""Unrelated commands that share an etcd and the default job name stay apart."""

import pytest

from ftkit.config.release import release

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_server"), pytest.mark.timeout(400)]

SCRIPT = """
import os, time, torch, ftkit
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), float(os.environ["RATE"]))
with ftkit.Manager() as manager:
    model, optimizer = ftkit.prepare(manager, model, optimizer)
    for step in manager.steps(3):
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        optimizer.step()
        print("stepped")
        while os.path.exists("hold"):
            time.sleep(0.05)
    print("weight", model.module.weight.item())
"""


def test_two_experiments_in_one_etcd_never_merge_and_none_succeeds_untrained(start, tmp_path, own_etcd):
    (tmp_path / "train.py").write_text(SCRIPT)

    def submit(rate, **env):
        return start("run", "--etcd", own_etcd.url, "train.py", env={"RATE": str(rate), **env})

    (tmp_path / "hold").touch()
    first = submit(1)
    first.says("stepped", 120)
    beside = submit(2, SLURM_JOB_ID="2")
    assert beside.wait(120) == 2
    assert "seems to be another experiment: lr of SGD is 2.0 here, and 1.0 in" in beside.text
    (tmp_path / "hold").unlink()
    assert (first.wait(120), first.out[-1]) == (0, "weight -3.0")
    later = submit(2)
    assert later.wait(120) == 2
    assert "has trained nothing" in later.text
    advised = submit(2, FTKIT_RUN_ID="2")
    assert (advised.wait(120), advised.out[-1]) == (0, "weight -6.0")


@pytest.mark.extended
def test_ranks_with_different_releases_name_both(start, tmp_path):
    """Only the launcher's release is compared between nodes, and a rank may run in another environment."""
    other = "import os, ftkit.runtime.bootstrap as b\nif os.environ['RANK'] == '1': b.release = lambda: '9.9'"
    (tmp_path / "train.py").write_text(other + SCRIPT)
    run = start("run", "--standalone", "--nproc-per-node", 2, "train.py", env={"RATE": "1"})
    assert run.wait(120) == 2
    assert f"rank 1 has ftkit 9.9, but rank 0 has ftkit {release()}" in run.text
