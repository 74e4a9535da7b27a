"""The end of local training is saved and recorded, whatever happens to the writer in the last round."""

import itertools
import signal

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import json, os, signal, time, torch, ftkit

fault, place = os.environ["FAULT"], os.environ["PLACE"]
net = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
manager = ftkit.Manager()
if "ASKS_EARLY" in os.environ and (manager.replica_id, manager.settings.group_rank) == ("trainer-1", 1):
    place = "after the question"
local = ftkit.DiLoCo(manager, net, optimizer, sync_every=4)
loader = torch.ones(4, 4, 4)
if "COUNTS_STEPS" not in os.environ:
    loader = ftkit.DataLoader(manager, torch.ones(16, 4), 4, epochs=1)

def has_heard():  # Only within the context does the survivor enter a new quorum.
    return len(manager.members()) == 1 if "loop" in place else manager.errored()

def reach(here):
    if here == place:
        print(json.dumps({"event": "reached"}), flush=True)
        is_writer = manager.replica_id == "trainer-0"
        if fault == "sigterm" and is_writer:
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.5)
        while "wait" in fault if is_writer else fault == "both wait" and not has_heard():
            time.sleep(0.01)

with manager:
    with local:
        for batch in loader:
            optimizer.zero_grad()
            net(batch).sum().backward()
            optimizer.step()
            print(json.dumps({"event": "step"}), flush=True)
            reach("in the loop")
        reach("after the loop")
    reach("after the context")
    saves = manager.is_checkpoint_group()
    reach("after the question")
    print(json.dumps({"done": True, "saves": saves}), flush=True)
"""
AFTERWARDS = ["after the loop", "after the context"]


@pytest.fixture
def job(cluster, etcd_url):
    made = cluster(etcd_url, expected_replicas=2, join_timeout=60)
    made.train_with(SCRIPT)
    return made


def start(job, fault, place):
    job.env |= {"FAULT": fault, "PLACE": place}
    return [job.start(f"trainer-{index}") for index in range(2)]


def restart(job):
    again = job.start("trainer-0", join_timeout=1)
    job.wait(lambda: not again.alive or again.events("step"), "the restart to exit")
    assert not again.events("step"), again.stderr()
    return again


@pytest.mark.parametrize("place", AFTERWARDS)
def test_the_peer_saves_for_a_writer_that_is_killed_after_the_last_round(job, place):
    writer, peer = groups = start(job, "both wait", place)
    job.wait(lambda: all(one.events("reached") for one in groups), "the last round", groups)
    writer.signal(signal.SIGKILL)
    assert job.wait_end([peer])[0]["saves"]
    assert restart(job).process.returncode == 0


@pytest.mark.parametrize("place", AFTERWARDS)
def test_all_ranks_of_the_peer_save_for_a_writer_that_is_killed_after_the_last_round(job, place):
    job.env |= {"FAULT": "both wait", "PLACE": place, "COUNTS_STEPS": "1"}
    writers, peers = (job.start_ranks(f"trainer-{index}") for index in range(2))
    job.wait(lambda: all(one.events("reached") for one in writers + peers), "the last round", writers + peers)
    for writer in writers:
        writer.signal(signal.SIGKILL)
    assert [row["saves"] for row in job.wait_end(peers)] == [True, True]
    again = job.start_ranks("trainer-0")
    job.wait(lambda: not any(one.alive for one in again), "the restart to exit")
    assert [(one.process.returncode, one.events("step")) for one in again] == [(0, [])] * 2


def test_no_rank_saves_if_one_has_asked_before_the_writer_was_killed(job):
    """A sharded save on only some ranks would hang. The restart must then report the missing result."""
    job.env |= {"FAULT": "both wait", "PLACE": "after the context", "COUNTS_STEPS": "1", "ASKS_EARLY": "1"}
    job.env["FTKIT_TIMEOUT"] = "8"
    writers, peers = (job.start_ranks(f"trainer-{index}") for index in range(2))
    job.wait(lambda: all(one.events("reached") for one in writers + peers), "the question", writers + peers)
    for writer in writers:
        writer.signal(signal.SIGKILL)
    assert [row["saves"] for row in job.wait_end(peers)] == [False, False]
    again = job.start_ranks("trainer-0")
    job.wait(lambda: not any(one.alive for one in again), "the restart to exit")
    assert not any(one.events("step") for one in again)
    assert any("FailedAfterTraining" in one.stderr() for one in again)


def test_a_peer_that_has_left_the_saving_to_a_killed_writer_does_not_call_the_job_finished(job):
    writer, peer = groups = start(job, "both wait", "after the question")
    job.wait(lambda: all(one.events("reached") for one in groups), "the question", groups)
    writer.signal(signal.SIGKILL)
    assert not job.wait_end([peer])[0]["saves"]
    assert "FailedAfterTraining" in restart(job).stderr()


@pytest.mark.parametrize("steps", [4, 6])
def test_a_peer_that_has_passed_its_save_does_not_finish_the_job_with_its_own_final_round(job, steps):
    """That round makes the peer the first member, but too late. After 4 steps, it has nothing to average."""
    script = SCRIPT.replace("torch.ones(4, 4, 4)", f"torch.ones({steps}, 4, 4)")
    asks = 'manager.is_checkpoint_group(); reach("after the loop")'
    script = script.replace('reach("after the loop")', asks)
    job.train_with(script.replace("saves = manager.is_checkpoint_group()", "saves = False"))
    job.env["COUNTS_STEPS"] = "1"
    writer, peer = groups = start(job, "both wait", "after the loop")
    job.wait(lambda: all(one.events("reached") for one in groups), "the question", groups)
    writer.signal(signal.SIGKILL)
    job.wait_end([peer])
    assert "FailedAfterTraining" in restart(job).stderr()


def test_a_writer_that_is_killed_after_its_peers_exit_reports_the_missing_result(job):
    writer, peer = start(job, "the writer waits", "after the context")
    assert not job.wait_end([peer])[0]["saves"]
    job.wait(lambda: writer.events("reached"), "the writer's end", [writer])
    writer.signal(signal.SIGKILL)
    assert "FailedAfterTraining" in restart(job).stderr()


@pytest.mark.parametrize(
    ("place", "counts_steps"), [("in the loop", False), *itertools.product(AFTERWARDS, [False, True])]
)
def test_a_writer_that_is_asked_to_leave_at_the_end_loses_no_result(job, place, counts_steps):
    job.env |= {"COUNTS_STEPS": "1"} if counts_steps else {}
    groups = start(job, "sigterm", place)
    job.wait(lambda: not any(one.alive for one in groups), "both to exit")
    assert [one.process.returncode for one in groups] == [0, 0]
    assert sum(row.get("saves", False) for one in groups for row in one.rows()) == 1
    assert restart(job).process.returncode == 0


@pytest.mark.usefixtures("changed_command")
def test_a_writer_that_leaves_before_its_own_count_ends_does_not_let_an_unsaved_job_finish(job):
    """The peer may end before it hears of the leave. If it does not save, the restart must train."""
    job.env["COUNTS_STEPS"] = "1"
    writer, peer = start(job, "sigterm", "in the loop")
    job.wait(lambda: not (writer.alive or peer.alive), "both to exit")
    has_saved = any(row.get("saves") for row in writer.rows() + peer.rows())
    job.env["FAULT"] = "none"
    again = job.start("trainer-0", join_timeout=1)
    job.wait(lambda: not again.alive, "the restart to exit")
    assert any(row.get("saves") for row in again.rows()) != has_saved, again.stderr()
