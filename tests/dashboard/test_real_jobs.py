"""The dashboard, `status`, `jobs`, `report` and the metrics tell the same truth about real jobs."""

import contextlib
import os
import re
import signal
import time
import urllib.error
import urllib.request
from itertools import pairwise

import psutil
import pytest

from tests.cli.conftest import start
from tests.dashboard.conftest import eventually
from tests.support.watched_job import real

__all__ = ["real", "start"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def test_a_dashboard_that_starts_late_sees_a_hang_and_the_end_of_the_loop(real):
    real.launch()
    real.watch()
    eventually(lambda: real.board()["left_s"], "the time left")
    assert real.board()["course"] == {"num_steps": 4000, "epoch": 0, "num_epochs": 4}
    assert real.board()["left_s"] > 350

    (real.folder / "hang").touch()
    time.sleep(10)
    real.watch()
    real.becomes("stalled", 20)
    assert real.states() == {"stalled"}
    assert real.board()["goodput"]["ratio"] < 0.9
    (real.folder / "hang").unlink()
    real.becomes("healthy")
    real.stop()


@pytest.mark.parametrize("with_keepers", [False, True])
def test_a_freeze_of_all_replicas_is_a_stall_and_one_fault_of_each(real, with_keepers):
    real.launch()
    real.watch()
    pids = real.trainers()
    below = psutil.Process(real.launcher.process.pid).children(recursive=True)
    pids |= {one.pid for one in below if with_keepers}
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(20)
        assert real.states() == {"stalled"}
    finally:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
    real.becomes("healthy")
    real.stop()
    faults = [(fault["replica"], fault["kind"]) for fault in real.report()["faults"]]
    assert sorted(faults) == [(f"trainer-{number}", "frozen") for number in range(3)]


def test_all_viewers_agree_after_a_total_loss_and_a_launch_with_a_new_etcd(real, own_etcd):
    real.launch()
    real.watch()
    (real.folder / "hang").touch()
    time.sleep(2)
    lost_at = real.step()
    for pid in real.trainers():
        os.kill(pid, signal.SIGKILL)
    (real.folder / "hang").unlink()
    eventually(lambda: real.step() > lost_at + 25, "the resume", 200)
    real.stop()
    real.becomes("stopped")
    own_etcd.wipe()
    eventually(lambda: real.board()["etcd_error"], "the outage")
    assert (real.board()["health"], real.board()["has_ended"]) == ("stopped", True)

    own_etcd.start()
    real.launch()
    real.becomes("healthy")
    assert real.board()["num_lost"] == 0
    real.stop()
    report = real.report()
    (loss,) = (fault for fault in report["faults"] if fault["kind"] not in ("frozen", "etcd", "lease"))
    assert (loss["kind"], loss["step"], len(loss["parts"])) == ("total loss", lost_at, 3)
    assert loss["remarks"][0].endswith(f"repeated {lost_at % 20} steps")
    ratio = pytest.approx(report["goodput"]["ratio"], abs=0.01)
    assert report["goodput"]["ratio"] < 0.9
    eventually(lambda: real.board()["goodput"]["ratio"] == ratio, "the report's goodput")
    assert real.ask("status", *real.where)["goodput"]["ratio"] == ratio
    assert float(re.search(r"(?m)^ftkit_goodput_ratio\S* (\S+)", real.fetch("metrics"))[1]) == ratio
    times = [moment["time"] or 0 for moment in real.board()["moments"]]
    assert all(later > earlier - 3 for earlier, later in pairwise(times))
    assert real.board()["num_faults"] == len(report["faults"])


def test_the_page_is_told_why_there_is_no_job(real, own_etcd):
    own_etcd.stop()
    real.watch()

    def refusal(path):
        with pytest.raises(urllib.error.HTTPError) as caught:
            real.fetch(path)
        with caught.value as answer:
            return answer.read().decode()

    eventually(lambda: own_etcd.url.rpartition(":")[2] in refusal("state.json"), "etcd's address")
    assert f"shows the job {real.where[-1]}." in refusal("?job=another")
