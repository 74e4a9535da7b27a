"""Run the examples of docs/toolkit.md as the page describes them."""

import os
import random
import re
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path

import pytest

from ftkit.launcher.gpus import as_another_host, visible_gpus
from tests.conftest import wait_until

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/toolkit.md").read_text(encoding="utf-8")
SNIPPETS = re.findall(r"^```python\n(.*?)^```", PAGE, flags=re.S | re.M)
CLIENT = """\
from ftkit.etcd import etcd3

client = etcd3.client(host="127.0.0.1", port=2379)
client.put("/my-service/leader", "a", lease=client.lease(10))
print(client.get("/my-service/leader")[0])
"""


@pytest.fixture
def start(own_etcd, tmp_path):
    """A function that starts an example, and returns its process and a function that reads its output."""
    variables = {"FTKIT_ETCD": own_etcd.url, "FTKIT_TOKEN": "a-secret", "FTKIT_LEASE_TTL": "2"}
    environment = {**os.environ, **variables, "OMP_NUM_THREADS": "1"}

    def one(script, name, argument, **more):
        log, words = (
            tmp_path / f"{name}.log",
            [sys.executable, str(ROOT / "examples" / script), name, argument],
        )
        with log.open("w") as out:
            process = subprocess.Popen(words, stdout=out, stderr=subprocess.STDOUT, env=environment | more)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process, lambda: log.read_text(encoding="utf-8")

    with ExitStack() as stack:
        yield one


def test_the_page_shows_the_examples_as_they_are():
    peers, gossip = ((ROOT / f"examples/{name}.py").read_text("utf-8") for name in ("peers", "gossip"))
    assert peers.endswith(SNIPPETS[0])
    (loop,) = (snippet for snippet in SNIPPETS if "catch_up" in snippet)
    assert textwrap.indent(loop, "    ") in gossip
    assert len(gossip.splitlines()) < 80


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_the_service_tracks_its_peers_through_a_kill(start, device):
    (a, _), (_, output) = start("peers.py", "a", "url-a"), start("peers.py", "b", "url-b")
    wait_until(lambda: output().endswith("{'a': 'url-a', 'b': 'url-b'} \n"))
    a.kill()
    wait_until(lambda: output().endswith("{'b': 'url-b'} (I lead)\n"))


@pytest.mark.slow
def test_the_etcd_client_works_for_a_users_own_keys(etcd_server):
    code = CLIENT.replace("2379", str(etcd_server.client_port)) + "import etcd3\n"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "b'a'\n"


@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize(
    "num_kills",
    [pytest.param(1, marks=pytest.mark.slow), pytest.param(20, marks=pytest.mark.long)],
)
@pytest.mark.timeout(900)
def test_gossip_trains_through_kills_and_each_joiner_starts_from_a_peers_weights(start, num_kills):
    rng, live, outputs = random.Random(num_kills), {}, {}

    def add():
        name = f"{rng.choice('az')}{len(outputs)}"  # A joiner may become the first or the last rank.
        live[name], outputs[name] = start("gossip.py", name, str(10**9))
        wait_until(lambda: "step " in outputs[name](), 100, f"{name} trains")
        return outputs[name]()

    for _ in range(3):
        add()
    for _ in range(num_kills):
        live.pop(rng.choice(sorted(live))).kill()
        said = add()
        quorum, total, source = re.findall(r"quorum (\d+): starting from (\S+) of (\w+)", said)[-1]
        assert f"quorum {quorum}: serving {total} " in outputs[source]()
        assert float(total) == pytest.approx(8, abs=0.01), "these are trained weights"
        assert int(re.search(r"step (\d+)", said)[1]) > 100
        assert [name for name, process in live.items() if process.poll() is not None] == []


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures("fork_server")
def test_all_members_of_the_gossip_example_reach_the_end(start):
    members = [start("gossip.py", name, "300") for name in "ab"]
    for process, output in members:
        assert process.wait(100) == 0, output()
        assert output().endswith("step 300: loss 0.000000\n")


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.timeout(300)
def test_the_gossip_example_trains_over_nccl_through_a_kill(start):
    """Single sends and receives would deadlock there, and an aborted exchange must not reach the weights."""
    gpus = visible_gpus(os.environ)
    members = [
        start("gossip.py", name, str(10**9), CUDA_VISIBLE_DEVICES=gpu, **as_another_host(name))
        for name, gpu in zip("ab", cycle(gpus))
    ]
    (victim, _), (_, output) = members
    wait_until(lambda: any(re.search("to 2 members.*step ", said(), re.S) for _, said in members), 200)
    victim.kill()
    wait_until(
        lambda: re.search("has ended.*to 1 members.*step ", output().rpartition("2 members")[2], re.S), 60
    )
    assert float(re.findall(r"serving (\S+)", output())[-1]) == pytest.approx(8, abs=0.01)
