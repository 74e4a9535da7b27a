"""A job refuses a replica with another version of the protocol, and is upgraded with a full restart."""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ftkit.core.protocol import PROTOCOL
from ftkit.etcd.client import Etcd, EtcdSettings

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

ROOT = Path(__file__).resolve().parents[2]
EARLIER = "62e865c2"
"""The last release with an earlier version of the protocol."""
STEPS = "write a checkpoint, stop all replicas, and start them all with the new release"

TRAINER = """
import json, os, time, ftkit
with ftkit.Manager() as manager:
    if os.path.exists("checkpoint.json"):
        manager.load_state_dict(json.load(open("checkpoint.json")))
    while True:
        manager.start_step()
        assert manager.should_commit()
        manager.finish_step()
        with open("checkpoint.tmp", "w") as file:
            json.dump(manager.state_dict(), file)
        os.replace("checkpoint.tmp", "checkpoint.json")
        print(manager.current_step(), ftkit.__file__, flush=True)
        time.sleep(0.05)
"""


@pytest.fixture
def release(tmp_path):
    """Return a folder with the code of the earlier release."""
    (folder := tmp_path / EARLIER).mkdir()
    archive = subprocess.run(["git", "archive", EARLIER, "ftkit", "transport"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this checkout does not have the history with {EARLIER}")
    subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)
    return folder


@pytest.fixture
def start(tmp_path, etcd_url, job, fork_server):
    with contextlib.ExitStack() as stack:

        def start(name, code, token="the token of this test"):
            env = {
                "FTKIT_ETCD": etcd_url,
                "FTKIT_JOB": job,
                "FTKIT_REPLICA_ID": name,
                "FTKIT_LEASE_TTL": "20",
                "FTKIT_TOKEN": token,
            }
            if code != ROOT:  # The fork server has imported this checkout, and starts no other release.
                env["PYTHONPATH"] = str(code)
            process = subprocess.Popen(
                [sys.executable, "-c", TRAINER],
                cwd=tmp_path,
                env={**os.environ, **env},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                pipesize=1 << 20,  # A replica keeps printing while the test waits for another to start.
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def refusal_of(newcomer):
    _, error = newcomer.communicate()
    assert newcomer.returncode == 2, error
    return error


def test_another_version_is_refused_until_the_whole_job_is_restarted(release, start, etcd_url, job):
    """The earlier release has kept the job's token in etcd, and the restart removes it."""
    old = start("a", release, token="")
    assert str(release) in old.stdout.readline()
    error = refusal_of(start("b", ROOT, token=""))
    assert f"uses protocol version {PROTOCOL}, but the job uses version 6" in error
    assert STEPS in error
    old.terminate()
    steps, _ = old.communicate()
    assert old.returncode == 0, "the refused replica has not disturbed the job"

    new = start("b", ROOT, token="")
    step, path = new.stdout.readline().split(maxsplit=1)
    assert str(ROOT) in path
    assert int(step) == int(steps.splitlines()[-1].split()[0]) + 1
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert not json.loads(etcd.get(f"/ftkit/{job}/config").value).get("token")
    assert STEPS in refusal_of(start("a", release, token=""))
    assert new.poll() is None


def test_another_version_is_refused_even_if_etcd_has_lost_the_config(release, start, etcd_url, job):
    """Members write their keys back without a check, so the newcomer's config may be the first."""
    old = start("a", release)
    assert str(release) in old.stdout.readline()
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        key = f"/ftkit/{job}/config"
        etcd.put(key, json.dumps(json.loads(etcd.get(key).value) | {"schema": PROTOCOL}).encode())
    error = refusal_of(start("b", ROOT))
    assert f"b uses protocol version {PROTOCOL}, but a does not" in error
    assert STEPS in error
    old.terminate()
    old.communicate()
    assert old.returncode == 0, "the refused replica has not disturbed the job"
