"""Tests of members in their own processes, which are killed, frozen and cut off from a real etcd."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.conftest import wait_until
from tests.membership.crowd import Crowd, storm, violations
from tests.timing import limit


def run(code, etcd, job):
    environment = {**os.environ, "FTKIT_ETCD": etcd, "FTKIT_JOB": job}
    words = [sys.executable, "-c", code]
    ran = subprocess.run(words, env=environment, capture_output=True, text=True, check=False, timeout=100)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


@pytest.mark.parametrize(
    ("seed", "num_faults"),
    [
        pytest.param(3, 10, marks=pytest.mark.slow),
        *(pytest.param(seed, 100, marks=[pytest.mark.long, pytest.mark.timeout(900)]) for seed in range(5)),
    ],
)
def test_no_id_has_two_lists_or_goes_back_under_seeded_faults(tmp_path, own_etcd, job, seed, num_faults):
    with Crowd(tmp_path, own_etcd.url, job) as crowd:
        done = storm(crowd, own_etcd, seed, num_faults)
    histories = [(process.started_at, process.said("id")) for process in crowd.all]
    assert not violations(histories)
    assert not [p.log for p in crowd.all if "Traceback" in p.log.with_suffix(".err").read_text("utf-8")]
    print(dict(done), len({line["id"] for _, lines in histories for line in lines}), "quorums")


def test_the_check_finds_two_lists_and_an_id_that_goes_back():
    first = (0.0, [{"time": 1.0, "id": 5, "members": {"a": 1}}])
    assert violations([first, (0.0, [{"time": 1.0, "id": 5, "members": {"a": 2}}])])
    assert violations([first, (2.0, [{"time": 3.0, "id": 4, "members": {"b": 2}}])])
    assert not violations([first, (2.0, [{"time": 3.0, "id": 6, "members": {"b": 2}}])])


@pytest.mark.slow
def test_a_member_that_thaws_knows_at_once_that_its_quorum_is_over(tmp_path, etcd_url, job):
    """Its question is already waiting when it thaws, so it may run before the background threads."""
    with Crowd(tmp_path, etcd_url, job) as crowd:
        a, b = crowd.start("a"), crowd.start("b")
        crowd.settle()
        a.signal(signal.SIGSTOP)
        crowd.settle(b)
        a.popen.stdin.write(b"\n")
        a.signal(signal.SIGCONT)
        without_a = max(line["id"] for line in b.said("id") if "a" not in line["members"])
        (answer,) = wait_until(lambda: a.said("current"))
        assert answer["current"] is None or answer["current"] > without_a
        crowd.settle()


@pytest.mark.slow
@pytest.mark.extended
def test_a_member_whose_name_was_taken_while_it_was_frozen_gets_an_error(tmp_path, etcd_url, job):
    with Crowd(tmp_path, etcd_url, job) as crowd:
        old = crowd.start("a")
        crowd.settle()
        old.signal(signal.SIGSTOP)
        new = crowd.start("a")
        crowd.settle(new)
        old.signal(signal.SIGCONT)
        assert wait_until(lambda: old.said("error"))[0]["error"] == "NameInUse"
        crowd.dismiss(old)
        crowd.start("b")
        crowd.settle()


@pytest.mark.slow
@pytest.mark.extended
def test_new_members_continue_soon_after_all_members_were_killed(tmp_path, etcd_url, job):
    """A training job would wait 90 s here, because a trainer may commit without etcd."""
    with Crowd(tmp_path, etcd_url, job) as crowd:
        old = crowd.start("a")
        crowd.settle()
        crowd.kill(old)
        new = crowd.start("b")
        assert wait_until(lambda: new.said("id"), 45)[0]["id"] > old.said("id")[-1]["id"]


_FORKS = """
import os, sys, ftkit
membership = ftkit.Membership("parent")
quorum = membership.wait()
if os.fork() == 0:
    for call in (membership.wait, lambda: quorum.is_current):
        try:
            call()
        except ftkit.FtkitError as error:
            print("forked" in str(error))
    sys.exit()
assert os.wait()[1] == 0
print(membership.wait(timeout_s=30).members, quorum.is_current)
"""


@pytest.mark.slow
def test_a_forked_child_gets_errors_and_its_exit_leaves_the_parent_in_the_job(etcd_url, job):
    assert run(_FORKS, etcd_url, job) == "True\nTrue\n{'parent': None} True\n"


_COSTS = """
import json, sys, time
import ftkit
ftkit.Membership
import_s = time.process_time()
with ftkit.Membership("a") as membership:
    membership.wait()
peak_kib = int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
print(json.dumps([import_s, peak_kib / 1024, sorted({"torch", "numpy"} & sys.modules.keys())]))
"""


@pytest.mark.slow
@pytest.mark.timing
def test_a_process_that_only_uses_membership_is_small_and_starts_quickly(etcd_url, job):
    import_s, peak_mib, heavy = json.loads(run(_COSTS, etcd_url, job))
    print(f"import: {import_s:.2f} s of CPU time; peak memory: {peak_mib:.0f} MiB")
    assert not heavy
    assert peak_mib < 60
    assert import_s < limit(0.5)
