"""Tests of `ftkit run` with real processes. Two commands on this machine play the nodes of one group."""

import contextlib
import re
import signal
import time

import pytest

from ftkit.cli.main import main
from ftkit.etcd.ports import free_port
from ftkit.launcher.refusal import INQUIRY_KEY
from tests.cli.conftest import alive, eventually
from tests.security.ports import harass, listening
from transport import net

pytestmark = pytest.mark.usefixtures("fork_server")

WAITS = "import os, time; print('pid', os.getpid()); time.sleep(600)"
TRAINS = """
import os, time, torch, ftkit

model = torch.nn.Linear(4, 1)
with ftkit.Manager(load_state_dict=model.load_state_dict, state_dict=model.state_dict) as manager:
    steps = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
    while not (os.path.exists("enough") and manager.current_step() >= 3):
        steps.zero_grad()
        time.sleep(0.02)
        steps.step()
        print("step", manager.current_step())
"""


@pytest.fixture
def node(start, tmp_path, etcd_url, job):
    """Return a function that starts one node of a group, with a script that is given as text."""
    port = free_port()

    def begin(script, *flags, rank=None, **env):
        path = tmp_path / f"train{rank}.py"
        path.write_text(script)
        if rank is not None:
            flags += ("--nnodes", 2, "--node-rank", rank, "--master-addr", "127.0.0.1", "--master-port", port)
        env = {"FTKIT_ETCD": etcd_url, "FTKIT_JOB": job, "FTKIT_REPLICA_INDEX": "4", **env}
        return start("run", *flags, "--", path, env=env)

    return begin


def pids(running):
    running.says("pid")
    return [int(pid) for pid in re.findall(r"pid (\d+)", running.text)]


@pytest.mark.slow
def test_the_ranks_of_two_nodes_receive_their_places(node):
    names = "FTKIT_REPLICA_ID FTKIT_TIMEOUT RANK WORLD_SIZE LOCAL_RANK GROUP_RANK MASTER_ADDR MASTER_PORT"
    script = f"import os; os.write(1, ' '.join(os.environ[n] for n in {names.split()}).encode() + b'\\n')"
    nodes = [node(script, "--nproc-per-node", 2, "--timeout", "2m", rank=rank) for rank in (1, 0)]
    assert [one.wait() for one in nodes] == [0, 0]
    assert all("the script has exited without joining the job" in one.err[-1] for one in nodes)
    lines = sorted(nodes[0].out + nodes[1].out)
    port = lines[0].split()[-1]
    assert lines == [f"trainer-4 120 {r} 4 {r % 2} {r // 2} 127.0.0.1 {port}" for r in range(4)]


@pytest.mark.parametrize(
    ("script", "failing", "code"), [("exit(2)", 1, 2), ("import os; os.kill(os.getpid(), 9)", 0, 137)]
)
def test_a_failure_on_one_node_ends_both_with_its_code(node, script, failing, code):
    nodes = [node(script if rank == failing else WAITS, rank=rank) for rank in (0, 1)]
    assert [one.wait() for one in nodes] == [code, code]
    assert f"rank {failing} failed" in nodes[1 - failing].err[-1]


@pytest.mark.parametrize("killed", [0, 1])
def test_a_node_that_is_killed_leaves_no_rank_on_any_node(node, killed):
    nodes = [node(WAITS, rank=rank) for rank in (0, 1)]
    ranks = pids(nodes[0]) + pids(nodes[1])
    nodes[killed].signal(signal.SIGKILL)
    assert nodes[1 - killed].wait() == 1
    assert f"the connection to node {killed} was lost" in nodes[1 - killed].text
    eventually(lambda: not any(map(alive, ranks)), "the ranks are killed")


def test_nodes_that_disagree_about_their_group_exit_with_code_2(node):
    nodes = [node(WAITS, "--nproc-per-node", rank + 1, rank=rank) for rank in (0, 1)]
    assert [one.wait() for one in nodes] == [2, 2]
    assert "node 1 has --nnodes 2 --nproc-per-node 2, but node 0 has" in nodes[1].text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variable", "value", "what"),
    [
        ("FTKIT_REPLICA_INDEX", "1", "replica id"),
        pytest.param("FTKIT_JOB", "other", "job name", marks=pytest.mark.extended),
        pytest.param("FTKIT_RUN_ID", "other", "run id", marks=pytest.mark.extended),
        pytest.param("FTKIT_TOKEN", "a-token-that-node-0-lacks", "token", marks=pytest.mark.extended),
    ],
)
def test_nodes_of_different_groups_do_not_join_each_other_and_both_say_why(node, variable, value, what):
    nodes = [node(WAITS, rank=0), node(WAITS, rank=1, **{variable: value})]
    why = f"the two nodes have a different {what}."
    nodes[0].says(f"waiting for node 1 of trainer-4; this node has refused a node, because {why}")
    nodes[1].says(f": {why}")
    for one in nodes:
        one.signal(signal.SIGTERM)
        assert (one.wait(), one.out) == (75, [])


@pytest.mark.slow
def test_invalid_input_on_the_port_of_node_0_does_not_keep_the_group_from_forming(node):
    first = node("pass", rank=0)
    eventually(lambda: listening(first.process.pid), "node 0 listens")
    (address,) = listening(first.process.pid)
    with contextlib.ExitStack() as stack:
        for sock in harass(address, seed=0):
            stack.enter_context(sock)
        for inquiry in (b"1", b"[]", b"\xff", b'[["a", "b", "c"], ["a", "b", "c"]]'):
            link = net.connect(*address, INQUIRY_KEY, deadline=time.monotonic() + 30, hello=inquiry)
            stack.callback(link.close)
        assert [node("pass", rank=1).wait(), first.wait()] == [0, 0]


@pytest.mark.slow
@pytest.mark.extended
def test_a_hang_on_the_second_node_ends_both_nodes_with_a_failure(node):
    hangs = TRAINS.replace("time.sleep(0.02)", "time.sleep(600 * (manager.current_step() == 2))")
    nodes = [node(script, "--progress-timeout", 5, rank=rank) for rank, script in enumerate((TRAINS, hangs))]
    (code,) = {one.wait(90) for one in nodes}
    assert code not in (0, 2, 75)


def test_sigterm_before_the_script_has_a_manager_gives_code_75(node):
    run = node(WAITS)
    run.says("pid")
    run.signal(signal.SIGTERM)
    assert run.wait() == 75


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--nnodes 2", "needs --node-rank"),
        ("--node-rank 1", "must be less than --nnodes 1"),
        ("--nnodes 2 --node-rank 1", "needs --replica-id"),
        ("--nnodes 2 --node-rank 1 --replica-id a", "pass --master-addr"),
        ("--etcd embedded", "only valid for `ftkit launch`"),
        ("--lease-ttl 70", "must be less than outage_grace"),
    ],
)
def test_a_wrong_setting_gives_code_2_before_anything_starts(flags, message, capsys, monkeypatch):
    for name in ("SLURM_JOB_ID", "JOB_COMPLETION_INDEX"):
        monkeypatch.delenv(name, raising=False)
    assert main(["run", *flags.split(), "--", "true"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_script_that_catches_nothing_gives_75_after_leaving_and_0_after_finishing(
    node, start, tmp_path, etcd_url, job
):
    """The last life is a restart after the end of training. It must neither train nor ask for a restart."""
    for life in ("sigterm", "drain", "finish", "late"):
        if life == "finish":
            (tmp_path / "enough").touch()
        nodes = [node(TRAINS, rank=rank) for rank in (0, 1)]
        if life != "late":
            nodes[1].says("step 2", 90)
        if life == "sigterm":
            nodes[1].signal(signal.SIGTERM)
        elif life == "drain":
            assert start("drain", "trainer-4", "--force", "--etcd", etcd_url, "--job", job).wait() == 0
        code = 75 if life in ("sigterm", "drain") else 0
        assert [one.wait(90) for one in nodes] == [code, code], f"{life}: {nodes[0].text}\n{nodes[1].text}"
    assert "nothing is left to do" in nodes[0].text
    assert not nodes[0].out
    assert all("the script has finished" in one.err[-1] for one in nodes)


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_finished_job_with_checkpoints_trains_on_only_if_its_limit_is_raised(node, tmp_path):
    (tmp_path / "enough").touch()
    script = TRAINS.replace("Manager(", "Manager(checkpoint_dir='saved', ")
    for limit, printed in ((3, [1, 2, 3]), (3, [3]), (5, [3, 4, 5])):  # A resume discards its first step.
        one = node(script.replace(">= 3", f">= {limit}"), *["--accept-changes"] * (limit > 3))
        assert (one.wait(90), one.out) == (0, [f"step {step}" for step in printed]), one.text
