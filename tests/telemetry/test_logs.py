"""Tests of FTKIT_LOG_FORMAT=json, and of control characters in text logs."""

import json
import logging
import os
import subprocess
import sys

import pytest

from ftkit.lab.collected import collect
from ftkit.telemetry.logs import PlainFormatter

FIELDS = {"time", "level", "source", "job", "replica", "rank", "quorum", "step", "message"}
SCRIPT = r"""
import json, logging, os, sys, threading, time, warnings
import torch
import ftkit

def hang():
    with manager.section("a\nb", timeout=0.2):
        time.sleep(600)

if "--launched" in sys.argv:
    print("before the manager")
model = torch.nn.Linear(2, 2)
manager = ftkit.Manager(state={"model": model})
while manager.current_step() < 3:
    manager.start_step()
    manager.should_commit()
manager.start_step()
print("printed \x1b[2J\"\u2028")
print(json.dumps({"type": "step", "monotonic": 1.0, "replica": manager.replica_id, "step": 3}))
print("\rprogress", end="", file=sys.stderr, flush=True)
logging.getLogger("mine").warning("two\nlines")
warnings.warn("a warning")
thread = threading.Thread(target=lambda: 1 / 0)
thread.start()
thread.join()
if "--launched" in sys.argv:
    os.write(1, b"from C \xff\n")
    hang()
raise ftkit.errors.ConfigError("the end")
"""


def run(tmp_path, *words, **variables):
    (tmp_path / "train.py").write_text(SCRIPT)
    env = {k: v for k, v in os.environ.items() if not k.startswith("FTKIT_")}
    env |= {"FTKIT_LOG_FORMAT": "json", **variables}
    return subprocess.run([sys.executable, *words], cwd=tmp_path, env=env, capture_output=True, check=False)


def records(output, job):
    found = [json.loads(line) for line in output.decode("ascii").splitlines()]
    assert all(record.keys() >= FIELDS and record["job"] == job for record in found)
    return found


def one(found, text):
    (record,) = (record for record in found if text in record["message"])
    return record


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_every_line_of_a_launch_is_json(tmp_path, etcd_url, job):
    launch = (
        f"-m ftkit.cli.main launch --groups 1 --max-restarts 0 --log-dir logs --etcd {etcd_url} --job {job}"
    )
    ran = run(tmp_path, *launch.split(), "--", "train.py", "--launched")
    found = records(ran.stdout + ran.stderr, job)
    printed = one(found, "printed")
    assert printed["message"] == 'printed \x1b[2J"\u2028'
    assert [printed[key] for key in ("source", "replica", "rank", "quorum", "step")] == [
        "trainer",
        "trainer-0",
        0,
        1,
        3,
    ]
    assert one(found, "before the manager")["replica"] == one(found, "from C")["replica"] == "trainer-0"
    stacks = one(found, "the stacks of rank 0")
    assert (stacks["source"], stacks["step"], "in hang" in stacks["message"]) == ("keeper", 3, True)
    ended = one(found, "restarts are off")
    assert (ended["source"], ended["replica"], ended["quorum"]) == ("launch", "trainer-0", 1)
    assert printed in records((tmp_path / "logs/trainer-0.log").read_bytes(), job)
    journal = [(line.type, line.replica, line.step) for line in collect([tmp_path / "logs"])]
    assert journal == [("step", "trainer-0", 3)], "ftkit verify finds journal lines that the script prints"


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_trainer_without_a_launcher_logs_json_and_keeps_its_output_and_exit_code(tmp_path, etcd_url, job):
    ran = run(
        tmp_path, "train.py", FTKIT_ETCD=etcd_url, FTKIT_JOB=job, FTKIT_REPLICA_ID="100%s", FTKIT_TYPO="1"
    )
    found = records(ran.stderr, job)
    assert (ran.returncode, ran.stdout[:7]) == (2, b"printed")
    assert {record["replica"] for record in found} == {"100%s"}
    assert any(record["level"] == "INFO" and record["logger"].startswith("ftkit.") for record in found)
    assert (one(found, "two\nlines")["level"], one(found, "progress")["step"]) == ("WARNING", 3)
    assert one(found, "no setting FTKIT_TYPO")
    assert one(found, "UserWarning: a warning")
    for error in ("ZeroDivisionError", "ConfigError: the end"):
        assert one(found, error)["exception"].startswith("Traceback")


def test_an_error_of_the_launcher_is_json(tmp_path):
    ran = run(tmp_path, "-m", "ftkit.cli.main", "launch", "--groups", "1", "train.py", FTKIT_TIMEOUT="x")
    (record,) = records(ran.stdout + ran.stderr, "default")
    assert (ran.returncode, record["level"], "FTKIT_TIMEOUT" in record["message"]) == (2, "ERROR", True)


def test_a_message_in_a_text_log_cannot_control_the_terminal_or_pass_for_another_record():
    record = logging.makeLogRecord({"msg": "%s", "args": ("a\x1b[2J\nERROR: b",)})
    assert PlainFormatter().format(record) == "a\\x1b[2J\n  ERROR: b"
