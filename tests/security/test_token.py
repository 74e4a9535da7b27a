"""etcd never holds a job's token. One host derives it, and several hosts need `FTKIT_TOKEN`."""

import os
import socket
import subprocess
import sys

import pytest

from ftkit.config import Settings
from ftkit.config.token import require_token
from ftkit.errors import ConfigError
from ftkit.keeper.records import decode_record
from ftkit.lab.faults.netns import Machines, missing
from tests.support.host_etcd import etcd_on

COMMAND = "openssl rand -hex 32"
TRAINS = """
import ftkit
with ftkit.Manager() as manager:
    manager.start_step()
    assert manager.should_commit()
    manager.finish_step()
"""
FTKIT = (sys.executable, "-m", "ftkit")


@pytest.mark.slow
def test_replicas_on_one_host_share_a_token_that_their_own_etcd_lacks(world):
    """A reader of etcd or of its backup could otherwise download the weights."""
    (token,) = {world.start(name).wait("Welcome")["value"]["job_token"] for name in "ab"}
    assert len(token) >= 32
    assert not any(token.encode() in kv.value for kv in world.etcd.list(world.keys.prefix)[0])
    key = world.keys.member_of("a")
    assert decode_record(key, world.etcd.get(key).value, token).replica_id == "a"


@pytest.mark.parametrize(
    ("given", "is_refused"),
    [
        ({"etcd": "127.0.0.1:1,localhost:2,[::1]:3"}, False),
        ({"etcd": f"{socket.gethostname()}:1"}, False),
        ({"etcd": "embedded"}, False),
        ({"etcd": "192.0.2.1:1"}, True),
        ({"etcd": "127.0.0.1:1,192.0.2.1:1"}, True),
        ({"etcd": "192.0.2.1:1", "etcd_user": "name:password"}, True),
        ({"etcd": "192.0.2.1:1", "etcd_user": "root:embedded-123"}, False),
        ({"etcd": "192.0.2.1:1", "token": "a token"}, False),
        ({"etcd": "192.0.2.1:1", "alone": True}, False),
    ],
)
def test_only_an_etcd_on_another_host_needs_a_token(given, is_refused):
    settings = Settings.resolve({}, bind="127.0.0.1", **given)
    if is_refused:
        with pytest.raises(ConfigError, match=f"192.0.2.1:1 is not on this host.*{COMMAND}"):
            require_token(settings)
    else:
        require_token(settings)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_every_way_to_start_on_another_host_is_refused_until_it_has_a_token(tmp_path):
    if why_not := missing():
        pytest.skip(why_not)
    with Machines(["first", "other"]) as machines, etcd_on(machines, "first", tmp_path) as url:

        def run(host, *words, **variables):
            env = os.environ | {"FTKIT_ETCD": url} | variables
            ran = subprocess.run(machines.command(host, *words), env=env, capture_output=True, text=True)
            return ran.returncode, COMMAND in ran.stdout + ran.stderr

        trainer = sys.executable, "-c", TRAINS
        assert run("other", *trainer) == (2, True)
        assert run("other", sys.executable, "-c", "import ftkit; ftkit.Membership()") == (1, True)
        assert run("other", *FTKIT, "launch", "--groups=2", "--", "true") == (2, True)
        assert run("other", *FTKIT, "run", "--", "true") == (2, True)
        assert run("other", *FTKIT, "doctor", "--no-torch") == (1, True)
        second_node = "--nnodes=2", "--node_rank=1", f"--master_addr={machines.address('first')}", __file__
        assert run("other", *FTKIT, "run", *second_node, FTKIT_ETCD="") == (2, True)
        assert run("other", *FTKIT, "jobs") == (0, False)
        assert run("other", *trainer, FTKIT_TOKEN="a token") == (0, False)
        assert run("first", *trainer, FTKIT_JOB="beside-etcd") == (0, False)
