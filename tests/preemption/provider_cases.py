"""`ftkit run --notices` against a stand-in for each provider. test_notices.py runs these cases.

`NOTICE_S=120` sets the length of the notice through which a real job trains, and `-s` shows its use.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from ftkit import cloud_notices
from ftkit.cloud_notices import Notices
from tests.conftest import wait_until

if [name for _, name in socket.if_nameindex()] != ["lo"]:
    pytest.skip("needs a network that has only loopback", allow_module_level=True)

SKEW_S = 1000
"""By how much the provider's clock is ahead of the machine's."""


class Cloud(ThreadingHTTPServer):
    """Serves all three providers' pages, and demands the headers that they demand."""

    ends_at = fault = None
    maintenance = "NONE"
    started = ()
    token, num_requests = "first", 0

    def announce(self, notice_s: float) -> None:
        self.ends_at = time.time() + SKEW_S + notice_s

    def await_polls(self) -> None:
        enough = self.num_requests + 6
        wait_until(lambda: self.num_requests >= enough, 100)

    def page(self, method: str, path: str, headers) -> tuple[int, str]:
        match method, path:
            case "PUT", "/latest/api/token" if headers["X-aws-ec2-metadata-token-ttl-seconds"]:
                return 200, self.token
            case "GET", "/latest/meta-data/spot/instance-action":
                at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self.ends_at))
                found = (200, json.dumps({"action": "terminate", "time": at})) if self.ends_at else (404, "")
                return found if headers["X-aws-ec2-metadata-token"] == self.token else (401, "")
            case "GET", "/computeMetadata/v1/instance/preempted" if headers["Metadata-Flavor"] == "Google":
                return 200, "TRUE" if self.ends_at else "FALSE"
            case "GET", "/computeMetadata/v1/instance/maintenance-event" if headers["Metadata-Flavor"]:
                return 200, self.maintenance
            case "GET", "/metadata/instance/compute/name" if headers["Metadata"] == "true":
                return 200, "pool_1"
            case "GET", "/metadata/scheduledevents" if headers["Metadata"] == "true":
                now = time.time() + SKEW_S
                rows = [
                    ("Preempt", "pool_10", now),
                    ("Freeze", "pool_1", now),
                    ("Reboot", "pool_1", now + 900),
                ]
                events = [
                    {"EventType": kind, "Resources": [name], "NotBefore": formatdate(at, usegmt=True)}
                    for kind, name, at in [*rows, ("Preempt", "pool_1", self.ends_at)]
                    if at
                ]
                own = {"EventStatus": "Started", "Resources": ["pool_1"], "NotBefore": ""}
                events += [{"EventId": n, "EventType": kind, **own} for n, kind in enumerate(self.started)]
                return 200, json.dumps({"DocumentIncarnation": 1, "Events": events})
        return 400, ""


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        cloud = self.server
        status, body = cloud.fault or cloud.page(self.command, self.path.partition("?")[0], self.headers)
        cloud.num_requests += 1
        if status:
            self.send_response_only(status)
            self.send_header("Date", formatdate(time.time() + SKEW_S, usegmt=True))
            self.end_headers()
            self.wfile.write(body.encode())

    def do_PUT(self) -> None:
        self.do_GET()


@pytest.fixture(autouse=True)
def cloud(monkeypatch):
    with Cloud(("127.0.0.1", 0), Handler) as server:
        monkeypatch.setattr(cloud_notices, "ADDRESS", f"127.0.0.1:{server.server_port}")
        monkeypatch.setattr(cloud_notices, "POLL_S", 0.01)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("provider", "notice_s"), [("aws", 120), ("gcp", 30), ("gcp:120", 120), ("azure", 30)]
)
def test_a_failing_service_is_no_notice_and_hides_none(cloud, provider, notice_s):
    said, cloud.fault = [], (200, "<html>")
    with Notices(provider, said.append) as notices:
        for cloud.fault in [(200, "<html>"), (500, "TRUE"), (200, "[]"), (200, "{}"), (200, ""), (0, "")]:
            cloud.await_polls()
        assert len(said) == 1
        cloud.fault = None
        cloud.await_polls()
        cloud.token = "second"
        cloud.await_polls()
        assert notices.take() is None
        cloud.announce(notice_s)
        assert notice_s - 15 < wait_until(notices.take) <= notice_s


def test_a_launcher_that_azure_throttles_waits_longer_and_keeps_the_machines_name(cloud, monkeypatch):
    notices, paths, waits = Notices("azure", lambda _: None), [], []
    ask = notices._ask
    monkeypatch.setattr(notices, "_ask", lambda path, *rest: paths.append(path) or ask(path, *rest))

    def wait(seconds):
        waits.append(seconds)
        cloud.fault = (429, "") if len(waits) == 1 else None
        if len(waits) == 3:
            notices._over.set()

    monkeypatch.setattr(notices._over, "wait", wait)
    notices._watch(notices._azure)
    assert waits[0] == waits[2] < waits[1]
    assert sum("compute/name" in path for path in paths) == 1


def test_a_reboot_that_has_preceded_this_start_is_no_notice_but_the_next_one_is(cloud):
    """Otherwise each start would exit for ten minutes, and systemd would give up."""
    cloud.started = ["Reboot"]
    with Notices("azure", pytest.fail) as notices:
        cloud.await_polls()
        assert notices.take() is None
        cloud.started = ["Reboot", "Reboot"]
        wait_until(lambda: notices.take() == 0)
    cloud.started = ["Preempt"]
    with Notices("azure", pytest.fail) as notices:
        wait_until(lambda: notices.take() == 0)


def test_a_maintenance_warns_at_once_and_becomes_a_notice_near_its_time(cloud, monkeypatch):
    cloud.maintenance = "MIGRATE_ON_HOST_MAINTENANCE"
    with Notices("gcp", pytest.fail) as notices:
        cloud.await_polls()
        assert not notices.take_warning()
        cloud.maintenance = "TERMINATE_ON_HOST_MAINTENANCE"
        wait_until(notices.take_warning)
        cloud.await_polls()
        assert (notices.take_warning(), notices.take()) == (False, None)
        monkeypatch.setattr(cloud_notices, "MAINTENANCE_S", 290)
        assert 200 < wait_until(notices.take) < 290
    with Notices("gcp", pytest.fail) as notices:
        wait_until(notices.take_warning)
        cloud.await_polls()
        assert notices.take() is None, "a later start cannot know the time, and must not exit in a loop"
        cloud.announce(30)
        assert wait_until(notices.take) <= 30


@pytest.fixture
def run(tmp_path, etcd_url, job):
    """Return a function that starts `ftkit run` with the stand-in's address."""
    code = f"import ftkit.cloud_notices as n; n.ADDRESS = {cloud_notices.ADDRESS!r}; "
    code += "from ftkit.cli.main import main; raise SystemExit(main())"
    env, started = os.environ | {"FTKIT_ETCD": etcd_url, "FTKIT_JOB": job, "FTKIT_REPLICA_INDEX": "0"}, []

    def start(flags: str, *script: object):
        log = tmp_path / f"{len(started)}.log"
        with log.open("w") as file:
            command = [sys.executable, "-c", code, "run", *flags.split(), "--", *map(str, script)]
            started.append(subprocess.Popen(command, env=env, stdout=file, stderr=file))
        return started[-1], log.read_text

    yield start
    for process in started:
        process.kill()
        process.wait()


RANK = """
import pathlib, signal, time
from ftkit.config.deadline import read_deadline
from ftkit.config.settings import launch_pipe

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("started", flush=True)
signal.sigwait([signal.SIGTERM])
while not pathlib.Path(__file__).with_name("enough").exists():
    told = read_deadline(launch_pipe()[0])
    print(f"may train: {told.is_promised and 10 < told.at - time.monotonic() < 120}", flush=True)
    time.sleep(0.1)
"""
NODES = "--nnodes 2 --master-addr 127.0.0.1 --node-rank"


@pytest.mark.parametrize("flags", [["--replicas-per-node 2"], [f"{NODES} 1", f"{NODES} 0"]])
def test_all_ranks_learn_the_deadline_and_none_is_restarted(cloud, run, tmp_path, flags):
    """Only one node has the notice. A later SIGTERM may come with a shorter grace period."""
    (script := tmp_path / "rank.py").write_text(RANK)
    nodes = [run(f"{flags[0]} --notices aws", script), *(run(other, script) for other in flags[1:])]

    def num_started() -> int:
        return sum(len(re.findall(r"started$", text(), re.M)) for _, text in nodes)

    wait_until(lambda: num_started() == 2, 100)
    cloud.announce(120)
    wait_until(lambda: all("may train: True" in text() for _, text in nodes), 60)
    assert not any("may train: False" in text() for _, text in nodes)
    nodes[0][0].send_signal(signal.SIGTERM)
    wait_until(lambda: "may train: False" in nodes[0][1]())
    (tmp_path / "enough").touch()
    assert {process.wait(60) for process, _ in nodes} == {75}
    assert num_started() == 2


def test_nothing_is_polled_by_default(cloud, run, tmp_path):
    (tmp_path / "rank.py").write_text("")
    assert (run("", tmp_path / "rank.py")[0].wait(60), cloud.num_requests) == (0, 0)


@pytest.mark.extended
@pytest.mark.timeout(500)
def test_a_job_trains_through_its_notice_and_saves_its_last_step(cloud, run, tmp_path):
    notice_s, script = float(os.environ.get("NOTICE_S", 30)), Path(__file__).with_name("script.py")
    flags = f"--replicas-per-node 2 --notices aws --checkpoint-dir {tmp_path}/saved"
    process, text = run(flags, script, "--workers", "fork")
    wait_until(lambda: time.sleep(0.2) or text().count('"n": 2') > 20, 300)
    cloud.announce(notice_s)
    began = time.monotonic()
    assert process.wait(200) == 75, text()[-3000:]
    step, at = max(
        (int(n), float(t)) for n, t in re.findall(r'"step": (\d+), "n": \d, "t": ([\d.]+)', text())
    )
    print(
        f"trained for {at - began:.1f} s of {notice_s:g} s, and exited after {time.monotonic() - began:.1f} s"
    )
    assert 5 < at - began < notice_s
    assert [*tmp_path.glob(f"saved/step-{step:09}-*/manifest*")]


@pytest.mark.extended
@pytest.mark.timeout(500)
def test_a_job_saves_when_a_maintenance_is_announced_and_trains_on(cloud, run, tmp_path):
    flags = f"--notices gcp:120 --checkpoint-dir {tmp_path}/saved"
    process, text = run(flags, Path(__file__).with_name("script.py"))
    wait_until(lambda: time.sleep(0.2) or text().count('"n": 1') > 5, 300)
    assert not [*tmp_path.glob("saved/step-*")]
    cloud.maintenance = "TERMINATE_ON_HOST_MAINTENANCE"
    wait_until(lambda: [*tmp_path.glob("saved/step-*/manifest*")], 100)
    enough = text().count('"n": 1') + 30
    wait_until(lambda: time.sleep(0.2) or text().count('"n": 1') > enough, 100)
    assert (process.poll(), len([*tmp_path.glob("saved/step-*")])) == (None, 1)
