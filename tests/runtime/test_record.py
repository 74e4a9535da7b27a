"""Whole jobs leave a record of their faults, which outlives their replicas and their etcd."""

import json
import os
import signal
import time

import pytest

from ftkit.cli.main import main

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

SCRIPT = """
import json, os, pathlib, sys, time, torch, ftkit
until = pathlib.Path(sys.argv[2])
os.environ["HUB_TOKEN"] = "open sesame"
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with ftkit.Manager(state={"model": model, "optimizer": optimizer}) as manager:
    replica, steps = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer)
    while not until.exists():
        steps.zero_grad()
        replica(torch.ones(2)).sum().backward()
        steps.step()
        row = {"ok": steps.committed, "t": time.monotonic(), "n": manager.num_participants()}
        print(json.dumps(row), flush=True)
        if "--fails" in sys.argv and until.with_name("fail").exists():
            raise torch.OutOfMemoryError("<b>no</b> memory for open sesame\\nsecond line")
        time.sleep(0.05)
print(json.dumps({"done": True}))
"""


def output(capsys, *words) -> str:
    capsys.readouterr()
    main([*map(str, words)])
    return capsys.readouterr().out


def report(capsys, *words) -> dict:
    return json.loads(output(capsys, "report", "--json", *words) or '{"faults": [], "goodput": null}')


def deaths(found: dict) -> list[tuple[str, str]]:
    """Return the faults, except those that a busy machine may really cause."""
    return [
        (f["replica"], f["kind"]) for f in found["faults"] if f["kind"] not in ("frozen", "etcd", "lease")
    ]


@pytest.mark.usefixtures("changed_command")
def test_the_record_survives_a_total_loss_and_a_wiped_etcd(cluster, own_etcd, job, tmp_path, capsys):
    saved = tmp_path / "saved"
    c = cluster(own_etcd.url, expected_replicas=2, checkpoint_dir=saved, checkpoint_every=5, stats_interval=1)
    c.train_with(SCRIPT)
    first, second = c.start("trainer-0"), c.start("trainer-1", "--fails")
    c.wait_together([first, second], 10)
    c.until.with_name("fail").touch()
    c.wait(lambda: not second.alive, "the exception", [first])
    second = c.start("trainer-1")
    c.wait_together([first, second], since=time.monotonic())
    c.wait(
        lambda: "joins" in output(capsys, "report", saved) or time.sleep(0.2) or second.commits()[60:],
        "totals",
    )
    for pid in [first.keeper_pid(), second.keeper_pid(), first.process.pid, second.process.pid]:
        os.kill(pid, signal.SIGKILL)
    own_etcd.wipe()
    own_etcd.start()
    again = c.start_all(2)
    watch = ("watch", "--history=100", "--for=0.5", "--etcd", own_etcd.url, "--job", job)
    c.wait(lambda: "OutOfMemoryError" in output(capsys, *watch), "the past to be in the new etcd", again)
    c.finish(again)

    found = report(capsys, saved)
    assert deaths(found) == [("trainer-1", "exception"), ("", "total loss")]
    (loss,) = (fault for fault in found["faults"] if fault["kind"] == "total loss")
    assert deaths({"faults": loss["parts"]}) == [("trainer-0", "lost"), ("trainer-1", "lost")]
    (error,) = (fault["error"] for fault in found["faults"] if fault["error"])
    assert error == "torch.OutOfMemoryError: <b>no</b> memory for *** (script.py:16)"
    assert found["state"] == "finished"
    assert loss["cost_s"] > 0
    assert not [path for path in (saved / "events").iterdir() if b"sesame" in path.read_bytes()]
    assert main(["checkpoint", "verify", str(saved)]) == 0


@pytest.mark.parametrize("log", ["in etcd only", pytest.param("unwritable", marks=pytest.mark.extended)])
def test_etcd_has_the_death_of_the_last_replica(cluster, etcd_url, job, tmp_path, capsys, log):
    """Training does not notice that the log's folder cannot be created."""
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved" / "events").write_text("not a folder")
    c = cluster(etcd_url, **({"checkpoint_dir": tmp_path / "saved"} if log == "unwritable" else {}))
    (only,) = c.start_all(1)
    only.signal(signal.SIGKILL)
    where = ("--etcd", etcd_url, "--job", job)
    c.wait(
        lambda: time.sleep(0.1) or deaths(report(capsys, *where)) == [("trainer-0", "crash")], "the record"
    )
    assert report(capsys, *where)["state"] == "stopped"
    assert all(step["ok"] for step in only.steps())
