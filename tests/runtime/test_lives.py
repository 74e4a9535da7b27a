"""A job's whole life, with real replica groups: its end, who returns after it, and how it is resumed."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable

import pytest

from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from tests.runtime.cluster import Cluster

MakeCluster = Callable[..., Cluster]


@pytest.mark.slow
def test_who_is_started_by_hand_after_the_end_ends_and_another_run_trains(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """It would train everything anew, alone, and might save its result over that of the others."""
    c = cluster(etcd_url)
    groups = c.start_all(3, "--steps", 200)
    groups[2].process.kill()
    assert [end["step"] for end in c.wait_end(groups[:2])] == [200, 200]
    for _ in range(2):  # it may be started again and again
        late = c.start("trainer-2", "--steps", 200, "--start-again")
        c.wait(lambda: not late.alive, "who comes back to end")  # noqa: B023
        assert late.process.returncode == 0, late.stderr()[-2000:]
        assert not late.steps()
        assert "the others have finished training" in late.stderr()
        assert "FTKIT_RUN_ID" in late.stderr()
    assert c.wait_end([c.start("trainer-2", "--steps", 30, run_id="the next")])[0]["step"] == 30


WITHOUT_SHUTDOWN = """
import torch, ftkit

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
manager = ftkit.Manager(state_dict=model.state_dict, load_state_dict=model.load_state_dict)
replica, steps = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer)
data = ftkit.DataLoader(manager, torch.ones(6, 4), 2, epochs=1) if {loads} else [torch.ones(2, 4)] * 3
for batch in data:
    steps.zero_grad()
    replica(batch).mean().backward()
    steps.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loads", "last", "ends"),
    [
        (0, "", True),
        (0, "raise SystemExit", None),
        (1, "raise SystemExit", True),
        (0, "with manager: raise SystemExit", None),
        (1, "with manager: raise SystemExit", True),
        (0, "1 / 0", False),
    ],
)
def test_a_script_that_ends_without_shutdown_has_finished_if_it_comes_to_its_end(
    cluster: MakeCluster,
    etcd_url: str,
    job: str,
    loads: int,
    last: str,
    ends: bool | None,
) -> None:
    """Who is started again later has nothing left to do then; where nobody can know, the script is told."""
    c = cluster(etcd_url)
    c.train_with(WITHOUT_SHUTDOWN.format(loads=loads) + last)
    group = c.start("trainer-0")
    c.wait(lambda: not group.alive, "the script to end")
    assert ("called sys.exit()" in group.stderr()) == (ends is None), group.stderr()
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert (etcd.get(f"/ftkit/{job}/finished") is not None) == bool(ends)


@pytest.mark.slow
def test_training_has_finished_also_when_the_one_that_saves_dies_after_the_last_step(
    cluster: MakeCluster, etcd_url: str, job: str
) -> None:
    """Started again, it would train everything anew, and save that over what the others have."""
    c = cluster(etcd_url, min_replicas=2)
    last = """
import time
if manager.is_checkpoint_writer():
    1 / 0
while manager.errored() is None:
    time.sleep(0.01)
"""
    c.train_with(WITHOUT_SHUTDOWN.format(loads=0) + last)
    groups = [c.start(f"trainer-{i}") for i in range(2)]
    c.wait(lambda: not any(group.alive for group in groups), "both to end")
    assert [group.process.returncode for group in groups] == [1, 0]
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert etcd.get(f"/ftkit/{job}/finished") is not None


@pytest.mark.slow
def test_who_thaws_in_the_next_life_yields_to_those_who_train(
    cluster: MakeCluster, own_etcd: EtcdServer
) -> None:
    """I9: it used to put its old quorum above the running one, for which all then waited without limit."""
    c = cluster(own_etcd.url, lease_ttl=2)
    *killed, straggler = c.start_all(3)
    frozen = (straggler.keeper_pid(), straggler.process.pid)
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    lease_over = time.monotonic() + 2.5  # who is back before is a running member, and leads (I8)
    for group in killed:
        group.process.kill()
        group.process.wait()
    own_etcd.wipe()
    own_etcd.start()
    groups = [c.start(group.replica_id) for group in killed]
    c.wait_together(groups)
    c.wait(lambda: time.monotonic() > lease_over, "the straggler's lease to be over", groups)
    for pid in frozen:
        os.kill(pid, signal.SIGCONT)
    c.wait_together([*groups, straggler], since=time.monotonic())
    for group in groups:
        steps = [r["step"] for r in group.steps()]  # the second begins with those that the first has done
        assert steps == list(range(steps[0], steps[0] + len(steps)))
        assert all(r["ok"] for r in group.steps())


@pytest.mark.slow
def test_who_thaws_after_the_end_ends_too(cluster: MakeCluster, etcd_url: str) -> None:
    """It waited for the others, who had nothing left to do."""
    c = cluster(etcd_url, lease_ttl=2, min_replicas=2)
    *others, straggler = c.start_all(3, "--steps", 400)
    frozen = (straggler.keeper_pid(), straggler.process.pid)
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    c.wait_end(others)
    for pid in frozen:
        os.kill(pid, signal.SIGCONT)
    c.wait(lambda: not straggler.alive, "who thaws to end")
    assert straggler.process.returncode == 0, straggler.stderr()[-2000:]
    assert "the others have finished training" in straggler.stderr()


TWO_TRAININGS = """
import json, sys, time, torch, ftkit

for number in (1, 2):
    model = torch.nn.Linear(4, number)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ftkit.Manager(state_dict=model.state_dict, load_state_dict=model.load_state_dict) as manager:
        replica, steps = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer)
        while manager.current_step() < 60 * number:
            steps.zero_grad()
            replica(torch.ones(2, 4)).mean().backward()
            steps.step()
            time.sleep(0.01)
            print(json.dumps({"ok": True, "t": time.monotonic(), "n": number}), flush=True)
print(json.dumps({"done": True, "number": number, "weights": model.weight.tolist()}))
"""


@pytest.mark.slow
def test_who_comes_back_in_a_scripts_second_training_goes_on_to_that(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """The models differ, and the first training is over: alone it would wait there in vain."""
    c = cluster(etcd_url, min_replicas=2)
    c.train_with(TWO_TRAININGS)
    first, second = c.start("trainer-0"), c.start("trainer-1")
    c.wait(lambda: len(second.commits(n=2)) > 10, "the second training", [first, second])
    second.process.kill()
    second = c.start("trainer-1")
    mine, other = c.wait_end([first, second])
    assert mine == other
    assert not second.commits(n=1)
    assert second.commits(n=2)


LOCAL_TRAINING = """
import torch, ftkit

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with ftkit.Manager() as manager, ftkit.LocalSGD(manager, model, optimizer, sync_every=2):
    for _ in range(10):
        optimizer.zero_grad()
        model(torch.ones(2, 4)).mean().backward()
        optimizer.step()
"""


@pytest.mark.slow
def test_who_waits_to_train_locally_can_be_told_to_leave(cluster: MakeCluster, etcd_url: str) -> None:
    """It has learnt nothing yet that it might hand over: by a signal, or since the others have finished."""
    c = cluster(etcd_url)
    c.train_with(LOCAL_TRAINING)
    waits = c.start("trainer-0", min_replicas=2)
    c.wait(lambda: "1 of at least 2" in waits.stderr(), "it to wait")
    waits.signal(signal.SIGTERM)
    assert waits.process.wait(20) == 0, waits.stderr()[-2000:]
    for name, finds_it_finished in (("trainer-0", False), ("trainer-1", True)):
        group = c.start(name)
        assert group.process.wait(30) == 0, group.stderr()[-2000:]
        assert ("the others have finished training" in group.stderr()) == finds_it_finished
