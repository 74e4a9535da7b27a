"""A hang within a job's only group is blamed on the right host, or on none."""

import random
import threading
from pathlib import Path

import pytest

from ftkit.dashboard.account import account
from ftkit.etcd.client import Etcd
from ftkit.etcd.folder import EtcdFolder
from ftkit.etcd.keys import JobKeys
from ftkit.etcd.ports import free_port
from ftkit.etcd.settings import EtcdSettings
from ftkit.lab.faults.proxy import Proxy, Weather
from ftkit.runtime.activity.stuck import may_wait
from ftkit.telemetry.event_log import read
from tests.runtime.stuck_trainer import PLACES, WAYS


def run_until_killed(c, etcd_url, job, layout, culprits, place, way):
    """Run three ranks of which some hang, and return the kind and the host of each reported fault."""
    c.trainer = Path(__file__).with_name("stuck_trainer.py")
    c.env |= {"WORLD_SIZE": "3", "LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}
    c.env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port([]))}
    for c.env["RANK"] in "012":
        c.start("group", layout, culprits, place, way)
    c.wait(lambda: not c.groups[0].alive, "the kill", timeout=150)
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        folder = EtcdFolder(etcd, JobKeys(job))
        c.wait(lambda: any(event.kind == "exit" for event in read(folder)[0]), "the record", timeout=30)
        return [(fault.kind, fault.host) for fault in account(read(folder)[0]).faults]


def generated(seed):
    choose = random.Random(seed).choice
    rank, way = choose("012"), [*WAYS][seed % 6]
    # With a short `timeout`, ftkit's own collectives fail long before the group is killed.
    case = choose(["sharded", "copies"]), rank, PLACES[seed % 7], way, choose([4, 60]), f"host-{rank}"
    return pytest.param(*case, marks=[pytest.mark.extended] * bool(seed))


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("layout", "culprits", "place", "way", "timeout", "blamed"),
    [
        *map(generated, range(10)),
        pytest.param("sharded", "1", "metric", "collective", 60, "", marks=pytest.mark.extended),
        pytest.param("copies", "02", "loss", "sleep", 60, "", marks=pytest.mark.extended),
    ],
)
def test_the_report_names_the_host_that_is_outside_the_collectives(
    cluster, etcd_url, job, layout, culprits, place, way, timeout, blamed
):
    c = cluster(etcd_url, lease_ttl=20, expected_replicas=1, progress_timeout=10, timeout=timeout)
    faults = run_until_killed(c, etcd_url, job, layout, culprits, place, way)
    assert faults == [("hang", blamed)], c.groups[0].stderr()


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("culprit", "01")
def test_retries_of_a_hung_step_do_not_postpone_the_kill(cluster, etcd_url, job, culprit):
    """The ranks regroup after each `timeout`, and with a distant etcd the keeper sees each such wait."""
    with Proxy(etcd_url) as proxy:
        proxy.set(Weather(delay_s=0.1))
        c = cluster(proxy.urls[0], lease_ttl=20, expected_replicas=1, progress_timeout=15, timeout=4)
        faults = run_until_killed(c, etcd_url, job, "copies", culprit, "dataset", "sleep")
    assert faults == [("hang", f"host-{culprit}")], c.groups[0].stderr()


LIBRARY = "/usr/lib/python3.12"


@pytest.mark.parametrize(
    ("paths", "waits"),
    [
        ([f"{LIBRARY}/threading.py", f"{LIBRARY}/site-packages/ftkit/groups/work.py", "train.py"], True),
        ([f"{LIBRARY}/dist-packages/torch/distributed/distributed_c10d.py", "train.py"], True),
        ([f"{LIBRARY}/queue.py", "/x/torch/utils/data/dataloader.py", "/x/ftkit/runtime/a.py"], False),
        (["/home/ftkit/train.py", "/x/torch/autograd/graph.py"], False),
        ([], True),
    ],
)
def test_the_innermost_frame_outside_the_standard_library_decides(paths, waits):
    frames = "".join(f'  File "{path}", line 1 in f\n' for path in paths)
    stacks = f"Thread 'trainer':\n{frames}\nThread 'other':\n  File \"other.py\", line 1 in f"
    assert may_wait(stacks, threading.Thread(name="trainer"), None) is waits
