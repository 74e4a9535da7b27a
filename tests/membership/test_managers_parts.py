"""Tests of the parts of a manager that a script may use: the members' data and the process group."""

import json
import os
import subprocess
import sys

import pytest

import ftkit

_SCRIPT = """
import json, sys, time, torch, ftkit.torchft

class SlowGroup(ftkit.ProcessGroupGloo):
    def configure(self, *given, **named):
        time.sleep(0.5)
        super().configure(*given, **named)

name, group = sys.argv[1], SlowGroup()
data = {"url": name * 2}
with ftkit.torchft.Manager(group, min_replica_size=2, replica_id=name, user_data=data) as manager:
    manager.start_quorum()
    manager.wait_quorum()
    group.allreduce(total := torch.ones(1)).wait()
    print(json.dumps([total.item(), manager.user_data(), manager.should_commit()]))
"""


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_the_group_is_ready_and_the_peers_data_is_known_after_wait_quorum(tmp_path, etcd_url, job):
    (script := tmp_path / "script.py").write_text(_SCRIPT, encoding="utf-8")
    environment = {**os.environ, "FTKIT_ETCD": etcd_url, "FTKIT_JOB": job}
    a, b = (
        subprocess.Popen([sys.executable, script, n], stdout=subprocess.PIPE, env=environment) for n in "ab"
    )
    with a, b:
        try:
            said = [json.loads(process.communicate(timeout=100)[0]) for process in (a, b)]
        finally:
            a.kill()
            b.kill()
    assert said == [[2.0, {"a": {"url": "aa"}, "b": {"url": "bb"}}, True]] * 2


def test_a_replica_that_trains_alone_reads_its_own_data():
    with ftkit.Manager(alone=True, replica_id="a", user_data={"k": "v"}, handle_sigterm=False) as manager:
        with pytest.raises(ftkit.FtkitError, match="has not joined"):
            manager.user_data()
        manager.join()
        assert manager.user_data() == {"a": {"k": "v"}}
