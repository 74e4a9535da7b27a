"""The snippets and the table of docs/faults.md work on a user's script as the page says."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.keys import JobKeys
from ftkit.keeper.processes import is_ending, is_suspended
from ftkit.lab.faults.kinds import FROM_OUTSIDE, ON_REQUEST, SICK
from ftkit.lab.fixtures import LaunchedJob
from scripts.chaos_etcd import etcdctl_path

PAGE = (Path(__file__).resolve().parents[2] / "docs/faults.md").read_text(encoding="utf-8")
(TESTS,) = re.findall(r"^```python\n(from .*?)^```", PAGE, flags=re.S | re.M)
REVOKE = """\
from ftkit.etcd import etcd3

client = etcd3.client(host="127.0.0.1", port=2379)
_, key = client.get("/ftkit/test/members/trainer-1")
client.revoke_lease(key.lease_id)
"""
EXPIRE = """\
keeper=$(pgrep -P "$PID" -f ftkit.keeper)
kill -STOP "$keeper"
while [ -n "$(etcdctl get /ftkit/test/members/trainer-1 --keys-only)" ]; do sleep 0.1; done
kill -CONT "$keeper"
"""
SHELL = [*re.findall(r"^```sh\n(.*?)^```", PAGE, flags=re.S | re.M), EXPIRE]
NAMES = ("trainer-0", "trainer-1")
TRAIN = """
import time, torch, ftkit
model = torch.nn.Linear(2, 1)
with ftkit.Manager(planned_batch=False) as manager:
    model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()))
    for _ in manager.steps(STEPS):
        optimizer.zero_grad()
        model(torch.ones(2)).backward()
        optimizer.step()
        time.sleep(0.05)
print("done")
"""


def whole_job(test: Callable[..., None]) -> Callable[..., None]:
    marks = pytest.mark
    return marks.slow(marks.extended(marks.timeout(280)(marks.usefixtures("fork_server", "script")(test))))


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    monkeypatch.chdir(tmp_path)
    steps = 300 if "finishes" in request.node.name else 10**6
    Path("train.py").write_text(TRAIN.replace("STEPS", str(steps)), encoding="utf-8")


def test_the_table_has_every_kind() -> None:
    cells = re.findall(r"^\| (`.*?) \|", PAGE.partition("\n## Fault injection\n")[2], flags=re.M)
    assert set(re.findall(r"`(.*?)`", " ".join(cells))) == {*FROM_OUTSIDE, *ON_REQUEST, *SICK}


@whole_job
def test_training_finishes_although_a_lease_expires(chaos_job: Callable[..., LaunchedJob]) -> None:
    job = chaos_job("train.py", groups=2, lease_ttl=2)
    job.wait_training(*NAMES)
    job.strike("expire-lease", "trainer-1")
    job.launch.wait(300)
    assert job.log.read_text().count("done") == 2


@whole_job
@pytest.mark.parametrize(("name", "fixtures"), re.findall(r"^def (\w+)\((.*)\):", TESTS, flags=re.M))
def test_the_pages_tests_pass(name: str, fixtures: str, request: pytest.FixtureRequest) -> None:
    found: dict[str, Any] = {}
    exec(TESTS, found)
    found[name](*map(request.getfixturevalue, fixtures.split(", ")))


@whole_job
def test_a_member_whose_lease_ends_by_hand_registers_again_without_a_restart(
    chaos_job: Callable[..., LaunchedJob], chaos_etcd: EtcdServer
) -> None:
    if not etcdctl_path().is_file() or shutil.which("pgrep") is None:
        pytest.skip("the page's commands need etcdctl and pgrep")
    job = chaos_job("train.py", job="test", lease_ttl=2)
    job.wait_training(*NAMES)
    member, key = job.live.look().members[1], JobKeys("test").member_of(NAMES[1])
    path = f"{etcdctl_path().parent}:{os.environ['PATH']}"
    env = {**os.environ, "PATH": path, "ETCDCTL_ENDPOINTS": chaos_etcd.url, "PID": str(member.pid)}
    python = [sys.executable, "-c", REVOKE.replace("2379", str(chaos_etcd.client_port))]
    for words in (python, *(["sh", "-ec", snippet] for snippet in SHELL)):
        before = job.wait(lambda roster: roster.training == set(NAMES), "both") and job.live.etcd.get(key)
        assert before is not None
        subprocess.run(words, env=env, check=True, timeout=60)
        job.wait(
            lambda _, old=before.lease: (now := job.live.etcd.get(key)) is not None and now.lease != old,
            "a new lease",
        )
        job.wait_training(*NAMES)
        assert job.live.roster.members[1].incarnation == member.incarnation
    assert "the etcd lease was lost" in job.log.read_text()


@whole_job
def test_each_strike_has_taken_effect_when_it_returns(chaos_job: Callable[..., LaunchedJob]) -> None:
    job = chaos_job("train.py", lease_ttl=2, injector=True, timeout=5, hang_grace=1)
    key = JobKeys(job.name).member_of(NAMES[1])
    for kind in ("expire-lease", "freeze", "lose-machine", "hang-in-loader", "drain"):
        roster = job.wait(lambda now: now.is_stable and len(now.holding) == 2, "both to hold the state", 120)
        member, record = roster.members[1], job.live.etcd.get(key)
        assert record is not None
        job.strike(kind, NAMES[1])
        if kind in ("expire-lease", "drain"):
            now = job.live.etcd.get(key)
            assert now is None or now.lease != record.lease
        elif kind == "hang-in-loader":
            assert not job.live.withdrawn
            job.wait(lambda _: "injecting fault hang" in job.log.read_text(), "the log", 10)
        else:
            assert is_suspended(member.pid) if kind == "freeze" else is_ending(member.pid)
        if kind != "expire-lease":
            job.wait(lambda now, old=roster.epoch.id: now.epoch.id > old, "the peer to continue alone")
