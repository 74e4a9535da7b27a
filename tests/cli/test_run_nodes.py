"""`ftkit run` restarts a group on several nodes in place. Commands on this machine play the nodes."""

import os
import re
import shutil
import signal

import pytest

from ftkit.cli.main import main
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys, decode
from ftkit.etcd.settings import EtcdSettings
from ftkit.launcher.guardian import processes
from tests.cli.conftest import alive, eventually
from tests.support.nodes import (
    SHARDED,
    SNAPSHOTS,
    WAITS,
    check_weights,
    finish,
    lives,
    node,
    reaches,
    resumes,
    send,
    trains,
)

__all__ = ["node"]

pytestmark = [pytest.mark.usefixtures("fork_server"), pytest.mark.slow]


def host_of(running):
    """Return the launcher and all processes that it has started, including the keeper."""
    with open(f"/proc/{lives(running)[-1]}/environ") as file:
        (folder,) = set(re.findall(r"ftkit-launch-\w+", file.read()))
    return [running.process.pid, *processes("environ", folder)]


@pytest.mark.parametrize("lost", [pytest.param(0, marks=pytest.mark.extended), 1])
def test_a_crash_restarts_all_ranks_and_only_a_lost_or_stopped_node_is_replaced(node, tmp_path, lost):
    nodes = [node(WAITS, rank, "--max-restarts", 5) for rank in (0, 1)]
    first = [reaches(one, 1) for one in nodes]
    os.kill(first[lost], signal.SIGKILL)
    reaches(nodes[lost], 2)
    survivor = nodes[1 - lost]
    for life, number in ((2, signal.SIGKILL), (3, signal.SIGTERM)):
        rank = reaches(survivor, life)
        nodes[lost].signal(number)
        assert nodes[lost].wait() == (75 if number == signal.SIGTERM else -9)
        eventually(lambda rank=rank: not alive(rank), "the survivor ends its rank")
        nodes[lost] = node(WAITS, lost, "--max-restarts", 5)
        reaches(nodes[lost], 1)
    finish(tmp_path, *nodes)
    assert len(lives(survivor)) == 4


@pytest.mark.parametrize("frozen", [0, 1])
@pytest.mark.extended
def test_a_frozen_node_is_noticed_although_its_kernel_answers(node, tmp_path, frozen):
    nodes = [node(WAITS, rank, "--max-restarts", 5, "--lease-ttl", 3) for rank in (0, 1)]
    ranks = [reaches(one, 1) for one in nodes]
    host = host_of(nodes[frozen])
    send(host, signal.SIGSTOP)
    try:
        nodes[1 - frozen].says("it has sent nothing for 3 s")
        eventually(lambda: not alive(ranks[1 - frozen]), "the other node ends its rank")
    finally:
        send(host, signal.SIGCONT)
    for one in nodes:
        reaches(one, 2)
    finish(tmp_path, *nodes)


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["os.kill(os.getpid(), 11)", "raise RuntimeError('CUDA error')"])
def test_a_node_that_keeps_failing_exits_with_76_and_the_other_waits(node, tmp_path, fault):
    script = f"import os\nif 'BROKEN' in os.environ: {fault}\n{WAITS}"
    first, broken = node(script, 0, "--max-restarts", 5), node(script, 1, "--max-restarts", 5, BROKEN="1")
    assert broken.wait(60) == 76
    assert "node 1 has caused 3 failures in a row" in broken.err[-1]
    reaches(second := node(script, 1, "--max-restarts", 5), 1)
    finish(tmp_path, first, second)


@pytest.mark.extended
def test_a_bug_that_one_node_reaches_first_takes_no_node_out(node):
    script = "import os, time\ntime.sleep(1.5 * (os.environ['RANK'] == '0'))\nraise KeyError('loss')"
    nodes = [node(script, rank, "--max-restarts", 5) for rank in (0, 1)]
    assert [one.wait(60) for one in nodes] == [1, 1]
    assert all("failed 3 times before it joined the job" in one.err[-1] for one in nodes)


def test_nodes_that_disagree_about_restarts_exit_with_code_2(node):
    nodes = [node(WAITS, 0), node(WAITS, 1, "--max-restarts", 5)]
    assert [one.wait() for one in nodes] == [2, 2]


@pytest.mark.timeout(400)
def test_a_sharded_group_survives_a_crash_and_the_loss_of_its_first_node(node, tmp_path, etcd_url, job):
    """A wait for `takeover_after` would outlast this test. The weights equal plain torch's, bit for bit."""
    flags = ("--standby", "--takeover-after", 3000)
    nodes = [node(SHARDED, rank, *flags) for rank in (0, 1)]
    trains(nodes[0], 1, steps=10)
    os.kill(trains(nodes[1], 1), signal.SIGKILL)
    for one in nodes:
        assert re.search(rf"pid {trains(one, 2)} step \d+ standby", one.text)

    send(host_of(nodes[0]), signal.SIGSTOP, signal.SIGKILL)
    key = JobKeys(job).departed_of("trainer-0")
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        eventually(lambda: "lost the node" in decode("departed", key, etcd.get(key).value).how, "the proof")
    nodes[0] = node(SHARDED, 0, *flags)
    trains(nodes[0], 1)
    assert " step 1 " not in "\n".join(nodes[0].out), "it has resumed from a checkpoint"
    check_weights(node, tmp_path, nodes)


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("fault", ["time.sleep(3000)", "os.kill(os.getpid(), 19)"])
def test_a_hang_in_a_lone_group_restarts_it(node, tmp_path, rank, fault):
    nodes = [node(SHARDED, n, "--max-restarts", 5, "--progress-timeout", 8) for n in (0, 1)]
    trains(nodes[0], 1)
    (tmp_path / "next").write_text(f"os.remove('fault-{rank}'); {fault}")
    (tmp_path / "next").rename(tmp_path / f"fault-{rank}")
    trains(nodes[0], 2)
    assert "(progress_timeout)" in nodes[0].text + nodes[1].text


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize("line", ["steps.zero_grad()", "steps.step()"])
def test_a_hang_is_noticed_while_the_first_node_waits_in_a_collective_of_ftkit(node, tmp_path, line):
    """Ranks with copies of the model average through ftkit, where most waits are for other replicas."""
    script = SHARDED.replace(
        "ftkit.fully_shard(", "model = ftkit.DistributedDataParallel(manager, model)  # "
    )
    hang = "(os.path.exists('hang') and rank) and (os.remove('hang'), time.sleep(3000))"
    script = script.replace(f"\n            {line}", f"\n            {hang}; {line}")
    nodes = [node(script, n, "--max-restarts", 5, "--timeout", 8, "--progress-timeout", 12) for n in (0, 1)]
    trains(nodes[0], 1)
    (tmp_path / "hang").touch()
    trains(nodes[0], 2)
    assert "(progress_timeout)" in nodes[0].text


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("ranks", "codes"), [((1,), [None, 76]), ((0, 1), [2, 2]), ((0,), [2, 2])])
def test_an_exception_in_training_blames_a_node_only_if_it_alone_raises(node, tmp_path, ranks, codes):
    for rank in ranks:
        (tmp_path / f"fault-{rank}").write_text("if manager.current_step() == 1: raise KeyError('loss')")
    nodes = [node(SHARDED, rank, "--max-restarts", 5) for rank in (0, 1)]
    assert nodes[1].wait(200) == codes[1]
    assert (nodes[0].process.poll() if codes[0] is None else nodes[0].wait()) == codes[0]


def slurm(task):
    """Return the variables of one of three tasks. Each has an address of its own."""
    step = {"SLURM_JOB_ID": "7", "SLURM_STEP_NUM_TASKS": "3", "SLURM_STEP_NODELIST": "n[0-2]"}
    step |= {"FTKIT_TOKEN": "the-token-of-this-test"}
    return step | {
        "SLURM_PROCID": str(task),
        "FTKIT_BIND": f"127.0.0.{task + 1}",
        "FTKIT_LEASE_TTL": "3",
    }


@pytest.mark.parametrize("lost", [0, pytest.param(1, marks=pytest.mark.extended)])
def test_a_spare_takes_the_place_of_a_lost_node(node, tmp_path, lost):
    hosts = [node(WAITS, None, "--max-restarts", 5, **slurm(task)) for task in (0, 1)]
    for task in (0, 1):
        hosts[task].says(f"rank {task} pid")
    spare = node(WAITS, None, "--max-restarts", 5, **slurm(2))
    spare.says("waits as a spare")
    hosts[lost].signal(signal.SIGKILL)
    spare.says(f"rank {lost} pid", 60)
    reaches(hosts[1 - lost], 2)
    assert re.search(
        rf"rank {1 - lost} pid \d+ meets at 127.0.0.{1 if lost else 3}$", hosts[1 - lost].out[-1]
    )

    late = node(WAITS, None, "--max-restarts", 5, **slurm(lost))
    late.says("waits as a spare")
    finish(tmp_path, hosts[1 - lost], spare, late)
    assert not late.out, "a spare that is not needed only waits, and exits with the group"


@pytest.mark.extended
@pytest.mark.parametrize("lost", [0, 1])
def test_without_a_spare_the_wait_for_a_node_ends_after_quorum_timeout(node, lost):
    hosts = [node(WAITS, None, "--max-restarts", 5, "--quorum-timeout", 8, **slurm(task)) for task in (0, 1)]
    reaches(hosts[lost], 1)
    hosts[lost].signal(signal.SIGKILL)
    assert hosts[1 - lost].wait(60) == 1
    assert "quorum_timeout" in hosts[1 - lost].err[-1]


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_a_spare_replaces_a_frozen_first_node_of_a_sharded_group(node, tmp_path):
    """The frozen node's rank and keeper wake up while the new group trains, and must not disturb it."""
    nodes = [node(SHARDED, None, "--standby", **slurm(task) | {"FTKIT_LEASE_TTL": "5"}) for task in (0, 1)]
    trains(nodes[0], 1, steps=10)
    spare = node(SHARDED, None, "--standby", **slurm(2) | {"FTKIT_LEASE_TTL": "5"})
    spare.says("waits as a spare")
    host = host_of(nodes[0])
    send(host, signal.SIGSTOP)
    try:
        trains(spare, 1)
    finally:
        send(host, signal.SIGCONT)
    nodes[0].says("waits as a spare")
    check_weights(node, tmp_path, [spare, nodes[1]])
    assert (nodes[0].wait(), len(lives(spare))) == (0, 1)


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_snapshots_survive_chaos_and_a_lost_host_and_the_status_shows_them(
    node, start, tmp_path, etcd_url, job
):
    def begin(task):
        env = slurm(task) | {"FTKIT_LEASE_TTL": "10", "FTKIT_SNAPSHOT_DIR": f"host-{task}"}
        return node(SNAPSHOTS, None, "--standby", **env)

    def tool(*words):
        run = start(*words, "--etcd", etcd_url, "--job", job, env={"FTKIT_TOKEN": slurm(0)["FTKIT_TOKEN"]})
        return run.wait(90), run.text

    def shows(text):
        eventually(lambda: re.search(text, tool("status")[1]), text, 60)

    nodes = [begin(0), begin(1)]
    trains(nodes[0], 1, steps=10)
    spare = begin(2)
    shows(r"newest snapshot: step \d+(.|\n)*2 of 2 nodes, 1 spare host")
    chaos = ("chaos", "--faults", "kill", "--every", 2, "--seconds", 2.5)
    code, text = tool(*chaos)
    assert (code, "pass --keep 0" in text, len(lives(nodes[0]))) == (1, True, 1)
    assert tool(*chaos, "--keep", 0)[0] == 0
    trains(nodes[0], 2, steps=10)

    send(host_of(nodes[0]), signal.SIGSTOP, signal.SIGKILL)
    shutil.rmtree(tmp_path / "host-0")
    assert re.search(rf"pid {trains(spare, 1)} step \d+ standby", spare.text)
    shows("2 of 2 nodes, 0 spare hosts")
    assert [kind for _, kind in resumes(nodes[1])] == ["snapshot"] * 2
    check_weights(node, tmp_path, [spare, nodes[1]])


@pytest.mark.parametrize("flags", [(), pytest.param(("--max-restarts", 1), marks=pytest.mark.extended)])
@pytest.mark.parametrize(
    ("command", "code", "text"),
    [
        ("echo GPU 3 is lost; exit 15", 76, "health check: GPU 3 is lost"),
        ("sleep 600", 76, "no result within 1 s"),
        ("nvidia-smii", 2, "cannot run the command"),
    ],
)
def test_a_failed_health_check_starts_no_rank(start, tmp_path, etcd_url, flags, command, code, text):
    words = ("--etcd", etcd_url, "--timeout", 1, "--health-check", command, *flags)
    run = start("run", *words, "--", "touch", "ran")
    assert (run.wait(), (tmp_path / "ran").exists()) == (code, False)
    assert text in run.text


def test_sigterm_ends_a_health_check_without_a_verdict(start, tmp_path, etcd_url):
    run = start("run", "--etcd", etcd_url, "--health-check", "echo $$ >a; mv a pid; sleep 600", "--", "true")
    eventually((tmp_path / "pid").exists, "the check runs")
    run.signal(signal.SIGTERM)
    assert run.wait() == 75
    eventually(lambda: not alive(int((tmp_path / "pid").read_text())), "the check is killed")


def test_the_health_check_runs_before_each_restart_and_takes_out_only_its_node(node, tmp_path):
    def begin(rank, name):
        return node(WAITS, rank, "--max-restarts", 5, "--health-check", f"test ! -e {name}")

    first, broken = begin(0, "a"), begin(1, "b")
    rank = reaches(first, 1)
    (tmp_path / "b").touch()
    os.kill(rank, signal.SIGKILL)
    assert broken.wait() == 76
    second = begin(1, "c")
    reaches(first, 2)
    finish(tmp_path, first, second)


def test_a_failed_health_check_before_a_restart_ends_all_replicas_of_the_node(start, tmp_path, etcd_url):
    (tmp_path / "train.py").write_text(WAITS)
    words = ("--etcd", etcd_url, "--replicas-per-node", 2, "--health-check", "test ! -e broken")
    run = start("run", *words, "--", "train.py")
    ranks = [reaches(run, 1), reaches(run, 2)]
    (tmp_path / "broken").touch()
    os.kill(ranks[0], signal.SIGKILL)
    assert (run.wait(), lives(run)) == (76, ranks)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--nnodes 2 --max-restarts 1 --replica-id a --master-addr 127.0.0.1", "give both --node-rank and"),
        ("--nnodes 2 --max-restarts 1", "needs --replica-id"),
    ],
)
def test_an_unclear_layout_gives_code_2(flags, message, capsys, monkeypatch):
    for name in ("SLURM_JOB_ID", "JOB_COMPLETION_INDEX"):
        monkeypatch.delenv(name, raising=False)
    assert main(["run", *flags.split(), "--", "true"]) == 2
    assert message in capsys.readouterr().err
