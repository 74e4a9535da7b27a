"""The commands for two machines in the README and the tutorial train through a kill and a lost machine."""

import json
import re
import sys

import pytest
import torch

from ftkit.etcd.embedded import find_etcd
from tests.deploy.hosts import Hosts
from tests.support.pages import command, snippets

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(600)]

STEP = r"(?m)^( +)optimizer.step\(\)\n"
PAUSE = r"""\g<0>\1open(f"{manager.replica_id}.steps", "a").write(f"{manager.num_participants()}\\n")
\1if os.path.exists(f"die-{manager.replica_id}"):
\1    os.remove(f"die-{manager.replica_id}")
\1    os.kill(os.getpid(), 9)
\1time.sleep(0.6 * os.path.exists("slow"))
"""
ENDING = "if manager.writer:\n    torch.save(model.state_dict(), 'final.pt')\n"


@pytest.mark.parametrize("page", ["../README.md", "tutorial.md"], ids=["readme", "tutorial"])
def test_the_job_ends_with_the_weights_of_one_process(page, tmp_path):
    script = snippets(page)[0].replace("epochs(5)", "epochs(50)").replace("= 4, 2", "= 16, 2")
    script = "import os, time\n" + re.sub(STEP, PAUSE, script) + ENDING

    def shell(host, *starts):
        lines = "\n".join(command(page, start) for start in starts)
        return hosts.on(host, "bash", "-ec", lines.replace("10.0.0.1", "10.1.0.1").replace("/shared", "."))

    def wait_for_step(host, replicas):
        path = tmp_path / f"node{host}.steps"
        path.write_text("")
        hosts.wait_until(lambda: str(replicas) in path.read_text(), f"a step with {replicas} replicas")

    with Hosts(tmp_path) as hosts:
        (tmp_path / "train.py").write_text(script)
        del hosts.env["FTKIT_JOB"]
        hosts.env["PATH"] = f"{find_etcd().parent}:{hosts.env['PATH']}"
        hosts.run(sys.executable, "train.py")
        expected = torch.load(tmp_path / "final.pt")
        (tmp_path / "final.pt").unlink()

        (tmp_path / "slow").touch()
        hosts.run(*shell(1, "(umask"))
        hosts.start("etcd", *shell(1, "etcd"))
        runs = {host: hosts.start(f"h{host}", *shell(host, "export", "ftkit run")) for host in (1, 2)}
        wait_for_step(2, replicas=2)

        status = hosts.run(*hosts.on(2, "ftkit", "status", "--json"), env={"FTKIT_ETCD": "10.1.0.1:2379"})
        assert [member["replica_id"] for member in json.loads(status.stdout)["members"]] == ["node1", "node2"]
        (tmp_path / "die-node1").touch()
        wait_for_step(2, replicas=1)
        wait_for_step(1, replicas=2)

        hosts.power_off(2, runs[2])
        wait_for_step(1, replicas=1)
        hosts.renumber(2, "10.1.0.2")
        runs[2] = hosts.start("h2", *shell(2, "export", "ftkit run"))
        wait_for_step(2, replicas=2)

        (tmp_path / "slow").unlink()
        assert [run.wait(200) for run in runs.values()] == [0, 0], hosts.log(1) + hosts.log(2)
    torch.testing.assert_close(torch.load(tmp_path / "final.pt"), expected, rtol=0, atol=1e-3)
