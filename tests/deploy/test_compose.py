"""Run every command in the header of docker-compose.yml on a container engine, and kill the etcd leader."""

import json
import re
import sys
import time

import pytest

from tests.deploy.containers import ROOT, engine

pytestmark = pytest.mark.deploy

TRAINERS = {"trainer-0", "trainer-1", "trainer-2"}
ETCDS = ("etcd-1", "etcd-2", "etcd-3")
FETCH = """\
from urllib.request import ProxyHandler, build_opener
print(build_opener(ProxyHandler({})).open("http://127.0.0.1:8275/state.json", timeout=20).read().decode())
"""


class Cluster:
    """The running services. The status comes from the dashboard, through its published port."""

    def __init__(self, containers):
        self.containers = containers
        header = (ROOT / "docker-compose.yml").read_text().partition("\nname:")[0]
        self.header = re.findall(r"^#   docker compose (.+?) +#", header, re.M)

    def next_command(self, expected):
        """Run the header's next command, and return its output."""
        assert self.header.pop(0) == expected
        return self.containers.compose(*expected.split()).stdout

    def log(self, service):
        ran = self.containers.compose("logs", "--no-log-prefix", service)
        return ran.stdout + ran.stderr

    def board(self):
        answer = self.containers.run(sys.executable, "-c", FETCH, check=False)
        return None if answer.returncode else json.loads(answer.stdout)["board"]

    def wait_until(self, condition, what):
        deadline = time.monotonic() + 300
        while not ((board := self.board()) and condition(board)):
            if time.monotonic() > deadline:
                pytest.fail(f"{what}: {board}\n{self.containers.compose('logs', '--tail=25').stdout}")
            time.sleep(1.0)
        return board

    def wait_for_steps(self, names, extra=0, number=5):
        """Wait for `number` steps of these replicas and `extra` scaled ones. Return the quorum's id."""

        def trains(board):
            inside = {row["replica_id"] for row in board["rows"] if row["state"] == "in epoch"}
            return board["state"] == "training" and names <= inside and len(inside) == len(names) + extra

        begun = self.wait_until(trains, f"{names} and {extra} more do not train")["step"]
        return self.wait_until(lambda b: trains(b) and b["step"] >= begun + number, "no progress")["epoch"]

    def is_leader(self, name):
        ask = "exec", "-T", name, "etcdctl", "endpoint", "status", "--write-out=json"
        status = json.loads(self.containers.compose(*ask).stdout)[0]["Status"]
        return status["header"]["member_id"] == status["leader"]

    def wait_for_etcd(self, name):
        ask = "exec", "-T", name, "etcdctl", "endpoint", "health"
        self.wait_until(
            lambda _: not self.containers.compose(*ask, check=False).returncode, f"{name} is down"
        )


@pytest.fixture
def cluster(tmp_path):
    with engine(tmp_path) as containers:
        containers.env |= {"STEPS": "100000", "STEP_TIME": "0.5", "FTKIT_STATS_INTERVAL": "1"}
        try:
            yield Cluster(containers)
        finally:
            (tmp_path / "services.txt").write_text(containers.compose("logs", check=False).stdout)
            containers.compose("down", "--volumes", "--timeout=0", check=False)


@pytest.mark.timeout(1800)
def test_every_command_of_the_header_does_what_it_says(cluster):
    cluster.next_command("up --build -d")
    cluster.wait_for_steps(TRAINERS)
    assert "with 3 members" in cluster.next_command("logs trainer-0")

    cluster.next_command("kill trainer-2")
    cluster.wait_for_steps(TRAINERS - {"trainer-2"})
    heals = cluster.log("trainer-2").count("healed to version")
    cluster.next_command("start trainer-2")
    quorum = cluster.wait_for_steps(TRAINERS)
    assert cluster.log("trainer-2").count("healed to version") == heals + 1

    # 30 steps take three times as long as a lease, and a step that fails would end the quorum.
    cluster.next_command("kill etcd-1")
    assert "job compose: training" in cluster.next_command("run --rm ftkit status")
    assert "etcd-1" not in cluster.containers.compose("ps", "--services", "--status=running").stdout
    assert cluster.wait_for_steps(TRAINERS, number=30) == quorum
    cluster.next_command("start etcd-1")
    cluster.wait_for_etcd("etcd-1")

    (leader,) = filter(cluster.is_leader, ETCDS)
    cluster.containers.compose("kill", leader)
    assert cluster.wait_for_steps(TRAINERS, number=30) == quorum
    cluster.containers.compose("start", leader)
    cluster.wait_for_etcd(leader)
    assert not [name for name in TRAINERS if "lease was lost" in cluster.log(name)]

    cluster.next_command("stop trainer-1")
    staying = TRAINERS - {"trainer-1"}
    assert cluster.wait_for_steps(staying) == quorum + 1
    assert "left the job at step" in cluster.log("trainer-1")

    running = cluster.containers.compose("ps", "--quiet", *staying).stdout
    cluster.next_command("up -d --no-recreate --scale trainer=2 trainer")
    cluster.wait_for_steps(staying, extra=2)
    cluster.next_command("up -d --no-recreate --scale trainer=0 trainer")
    cluster.wait_for_steps(staying)
    assert set(cluster.containers.compose("ps", "--quiet", *staying).stdout.split()) == set(running.split())

    cluster.containers.compose("run", "--rm", "ftkit", "doctor", "--no-torch")
    cluster.containers.compose("run", "--rm", "ftkit", "drain", "trainer-0")
    cluster.wait_for_steps({"trainer-2"})
    assert "trainer-0" in cluster.containers.compose("run", "--rm", "ftkit", "watch", "--for=2").stdout

    reached = cluster.board()["step"]
    cluster.next_command("down")
    cluster.next_command("up -d")
    cluster.wait_for_steps(TRAINERS)
    resumed = re.search(r"resumed at step (\d+)", "".join(map(cluster.log, sorted(TRAINERS))))
    assert int(resumed[1]) >= reached

    cluster.next_command("down -v")
    assert not cluster.header, "the header has a command that was not tested"
