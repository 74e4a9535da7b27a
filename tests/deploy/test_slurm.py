"""The batch scripts of examples/deploy and the manual's commands, on a real Slurm with four local nodes.

The nodes claim the CPUs, memory and GPUs that the scripts ask for. Flags of sbatch make the jobs smaller.
"""

import itertools
import os
import re
import textwrap
from collections import Counter

import pytest

from tests.deploy import train
from tests.deploy.programs import from_debian
from tests.deploy.recipes import RECIPES, Training, add_hosts, start_etcd_of_the_unit
from tests.deploy.sandbox import Sandbox

pytestmark = pytest.mark.deploy

MANUAL = RECIPES.parents[1] / "docs" / "launching.md"
COMMANDS = (
    MANUAL.read_text().partition("\n## Slurm\n")[2].partition("\n## ")[0]
    + """
    ftkit run --nproc-per-node 8 -- train.py --lr 0.1

    ftkit run --replicas-per-node 8 -- train.py

    #SBATCH --nodes=4 --ntasks-per-node=1 --gpus-per-node=8 --cpus-per-task=64 --no-kill
    srun --cpus-per-task=64 --no-kill --kill-on-bad-exit=0 --wait=0 ftkit run --nnodes 1 --nproc-per-node 8 -- train.py

    for lr in 0.1 0.01 0.001; do
        FTKIT_JOB=lr-$lr FTKIT_CHECKPOINT_DIR=$PWD/checkpoints/lr-$lr sbatch --array=0-3 replica.sbatch train.py --lr $lr
    done
"""  # noqa: E501
)
"""The manual's commands for Slurm, and further forms that its text allows."""
NODES = [f"node{n}" for n in range(1, 5)]
TWO_GPUS = "--gpus-per-node=2"
CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=10
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmdSpoolDir={folder}/spool-%n
SlurmdParameters=config_overrides
SlurmdTimeout=30
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
SchedulerParameters=sched_interval=1,batch_sched_delay=0
GresTypes=gpu
NodeName=node[1-4] Port=[7001-7004] CPUs=64 RealMemory=500000 Gres=gpu:8
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE GraceTime=60
PartitionName=urgent Nodes=ALL PriorityTier=2
"""


class Slurm:
    def __init__(self, sandbox):
        self.sandbox, folder = sandbox, sandbox.folder
        for program, package in (("munged", "munge"), ("sbatch", "slurm-client")):
            from_debian(program, package)
        host = sandbox.run("hostname", "--short").stdout.strip()
        (folder / "slurm.conf").write_text(CONFIGURATION.format(host=host, folder=folder))
        (folder / "gres.conf").write_text(f"NodeName=node[1-4] Name=gpu File={folder}/gpu[0-7]\n")
        for number in range(8):
            (folder / f"gpu{number}").symlink_to("/dev/null")
        (folder / "munge.key").write_bytes(os.urandom(64))
        (folder / "munge.key").chmod(0o600)
        sandbox.env["SLURM_CONF"] = str(folder / "slurm.conf")
        add_hosts(sandbox, *NODES)
        files = [f"--{name}-file={folder}/munge.{name}" for name in ("key", "pid", "seed")]
        sandbox.start("munge", "munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
        sandbox.wait_until((folder / "munge.socket").exists, "munge starts")
        sandbox.start("slurmctld", from_debian("slurmctld"), "-D")
        for node in NODES:
            sandbox.start(node, from_debian("slurmd"), "-D", "-N", node)
        idle = ("sinfo", "--noheader", "--format=%D %t")
        sandbox.wait_until(lambda: sandbox.run(*idle, check=False).stdout == "4 idle\n", "the nodes are idle")

    def submit(self, recipe, *flags, arguments=()):
        words = ("--parsable", "--output=task-%a.log", *flags, RECIPES / recipe, "train.py", *arguments)
        self.array = self.sandbox.run("sbatch", *words).stdout.strip()

    def kill_daemon(self, name):
        """End the controller or a node's daemon. The jobs' processes live on."""
        signal = "TERM" if name == "slurmctld" else "KILL"  # The controller saves its state, as in a reboot.
        self.sandbox.run("bash", "-c", f"kill -{signal} $(cat {name}.pid)")

    def task(self, number):
        shown = self.sandbox.run("scontrol", "--oneliner", "show", "job", f"{self.array}_{number}").stdout
        return dict(re.findall(r"(\w+)=(\S*)", shown))

    def set_time_limit(self, number, minutes):
        self.sandbox.run("scontrol", "update", f"JobId={self.array}_{number}", f"TimeLimit={minutes}")

    def result(self, number):
        """Wait until a task has ended for good, and return its state, its exit code and its restarts."""
        queued = ("squeue", "--noheader", "--array", "--format=%K")
        self.sandbox.wait_until(lambda: str(number) not in self.sandbox.run(*queued).stdout, "the task ends")
        task = self.task(number)
        return task["JobState"], task["ExitCode"], int(task["Restarts"])

    def log(self, number):
        return (self.sandbox.folder / f"task-{number}.log").read_text()


@pytest.fixture
def slurm(tmp_path_factory):
    with Sandbox(tmp_path_factory.mktemp("slurm")) as sandbox:  # The paths of Slurm's sockets must be short.
        start_etcd_of_the_unit(sandbox)
        yield Slurm(sandbox)


def test_each_task_of_the_array_fails_and_returns_alone(slurm):
    """The last task matters most, because its job id is also the id of the whole array."""
    training = Training(slurm.sandbox, ranks=2)
    slurm.submit("slurm.sbatch", "--array=0-2", TWO_GPUS)
    lives = {0: 1, 1: 1, 2: 1}
    training.wait_for(lives)
    for group in (0, 2):
        training.fail(group, 1)
        lives[group] += 1
        training.wait_for(lives)

    minutes = int(slurm.task(2)["RunTime"].split(":")[1])
    slurm.set_time_limit(2, minutes + 2)
    slurm.sandbox.wait_until(
        lambda: "exiting with code 75" in slurm.log(2), "the task leaves before its limit"
    )
    slurm.set_time_limit(2, 60)
    training.wait_for(lives | {2: 3})

    training.fail(0, 2)
    assert slurm.result(0) == ("FAILED", "2:0", 1)
    slurm.sandbox.run("scancel", f"{slurm.array}_2")
    assert slurm.result(2)[::2] == ("CANCELLED", 2)
    training.wait_for({1: 1})
    training.finish(1)
    assert slurm.result(1) == ("COMPLETED", "0:0", 0)

    final = training.steps(1)[-1].step
    training.finish(1)
    slurm.submit("slurm.sbatch", "--array=3", TWO_GPUS)
    assert slurm.result(3) == ("COMPLETED", "0:0", 0)
    assert training.steps(3)[0].step == final + 1, "a new submission resumes from the checkpoint"
    training.check_model(3)


@pytest.mark.parametrize("cause", ["preemption", "time limit"])
def test_a_job_trains_until_shortly_before_its_end_and_saves_its_last_step(slurm, cause):
    """A preemption signals every process. Without `--signal`, nothing announces the time limit."""
    training, sandbox = Training(slurm.sandbox, ranks=1), slurm.sandbox
    recipe = sandbox.folder / "unsignalled.sbatch"
    recipe.write_text((RECIPES / "slurm.sbatch").read_text().replace("--signal=TERM@120", ""))
    slurm.submit(recipe, "--array=0", "--gpus-per-node=1", f"--time={2 if cause == 'time limit' else 60}")
    sandbox.wait_until(lambda: len(training.steps(0)) > 10, "the job trains")
    if cause == "preemption":
        sandbox.run("sbatch", "--partition=urgent", "--nodes=4", "--exclusive", "--wrap=sleep 600")
    sandbox.wait_until(lambda: "the ranks leave within" in slurm.log(0), "the notice")
    noticed = training.steps(0)[-1].step
    sandbox.wait_until(lambda: "exiting with code 75" in slurm.log(0), "the task leaves")
    last = training.steps(0)[-1].step
    assert last > noticed + 20
    assert [*sandbox.folder.glob(f"**/step-{last:09}-*/manifest*")]
    assert "DUE TO" not in slurm.log(0).partition("exiting with code 75")[0]


def test_a_group_on_two_nodes_fails_and_returns_as_a_whole(slurm):
    training = Training(slurm.sandbox, ranks=4)
    slurm.submit("slurm-multinode.sbatch", "--array=0-1", TWO_GPUS)
    training.wait_for({0: 1, 1: 1})
    training.fail(1, 1)
    training.wait_for({0: 1, 1: 2})
    training.fail(0, 2)
    assert slurm.result(0) == ("FAILED", "2:0", 0)
    assert slurm.log(0).count("exiting with code 2") == 2
    training.finish(1)
    assert slurm.result(1) == ("COMPLETED", "0:0", 1)
    training.check_model(1)


def test_a_lone_group_restarts_in_place_and_its_spare_host_replaces_a_lost_node(slurm):
    training, sandbox = Training(slurm.sandbox, ranks=4), slurm.sandbox
    (sandbox.folder / "nvidia-smi").symlink_to("/bin/true")
    sandbox.env["PATH"] += f":{sandbox.folder}"
    sandbox.env |= {"FTKIT_SNAPSHOT_INTERVAL": "0.5", "FTKIT_LEASE_TTL": "10"}
    sandbox.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    slurm.submit("slurm-one-group.sbatch", "--array=0", "--nodes=3", TWO_GPUS)
    sandbox.wait_until(lambda: len(training.steps(0)) > 10, "the group trains")
    training.fail(0, 1)
    sandbox.wait_until(lambda: training.lives(0) == 2, "the ranks restart")
    assert training.steps(0)[-1].is_standby
    sandbox.run("scontrol", "update", "NodeName=node2", "State=DOWN", "Reason=lost")
    sandbox.wait_until(lambda: training.lives(0) == 3, "the spare takes the lost node's place")
    assert slurm.task(0)["Restarts"] == "0"
    training.finish(0)
    assert slurm.result(0)[:2] == ("COMPLETED", "0:0")
    steps = training.steps(0)
    assert [record.step for record in steps].count(2) == 1, "only step 1 is stored, so snapshots were loaded"
    assert "ftkit" not in sandbox.run("ls", "/dev/shm").stdout
    assert "conflicts with allocated node count" not in slurm.log(0), "the cleanup must survive a lost node"
    expected = list(itertools.islice(train.plain_weights(), steps[-1].step))
    for record in steps:
        assert record.weights == pytest.approx(expected[record.step - 1], abs=1e-12)


def test_a_final_error_is_not_requeued_because_a_host_was_retired_before_it(slurm):
    """srun returns the retired host's 76, so each new allocation would retire another healthy host."""
    training, sandbox = Training(slurm.sandbox, ranks=2), slurm.sandbox
    (sandbox.folder / "nvidia-smi").symlink_to("/bin/true")
    sandbox.env["PATH"] += f":{sandbox.folder}"
    sandbox.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    slurm.submit("slurm-one-group.sbatch", "--array=0", "--nodes=3", "--gpus-per-node=1")
    for life, code in ((1, 76), (2, 2)):
        sandbox.wait_until(lambda life=life: training.lives(0) == life, "the group trains")
        goal = len(training.steps(0)) + 3
        sandbox.wait_until(lambda goal=goal: len(training.steps(0)) >= goal, "it goes on")
        training.fail(0, code)
    assert slurm.result(0) == ("FAILED", "2:0", 0)


def test_one_replica_per_gpu_restarts_in_its_standby_and_the_node_is_requeued_as_a_whole(slurm):
    training = Training(slurm.sandbox, ranks=1)
    recipe = slurm.sandbox.folder / "replicas.sbatch"
    text = (RECIPES / "slurm.sbatch").read_text()
    recipe.write_text(text.replace("--nproc-per-node", "--standby --replicas-per-node"))
    slurm.submit(recipe, "--array=0-1", TWO_GPUS)
    lives = dict.fromkeys(range(4), 1)
    training.wait_for(lives)
    training.fail(3, 1)
    training.wait_for(lives := lives | {3: 2})
    assert training.steps(3)[-1].is_standby

    slurm.sandbox.run("scancel", "--signal=TERM", f"{slurm.array}_0")  # as before the time limit
    training.wait_for(lives | {0: 2, 1: 2})
    assert "exiting with code 75" in slurm.log(0)
    training.finish(0)
    assert [slurm.result(task) for task in (0, 1)] == [("COMPLETED", "0:0", 1), ("COMPLETED", "0:0", 0)]
    assert [{record.gpus for record in training.steps(group)} for group in lives] == [{"0"}, {"1"}] * 2
    training.check_model(*lives)


def submit_command(slurm, flag):
    """Submit the manual's lines for one allocation that have this flag, for two nodes with two GPUs each."""
    (lines,) = re.findall(rf"^    (#SBATCH .*{flag} .*)\n    (srun .*)$", COMMANDS, flags=re.M)
    options, command = (line.replace("8", "2") for line in lines)
    exports = re.findall(r"^export .*", (RECIPES / "slurm.sbatch").read_text(), flags=re.M)
    recipe = slurm.sandbox.folder / "allocation.sbatch"
    exports.append("export FTKIT_TOKEN=the-token-of-this-test")
    recipe.write_text("\n".join(["#!/bin/bash", options, *exports, command, ""]))
    slurm.submit(recipe, "--array=0", "--nodes=2")


def test_with_one_task_per_gpu_a_crashed_task_returns_alone(slurm):
    training = Training(slurm.sandbox, ranks=1)
    submit_command(slurm, "--gpus-per-task=1")
    lives = dict.fromkeys(range(4), 1)
    training.wait_for(lives)
    training.fail(2, 1)
    training.wait_for(lives | {2: 2})
    training.finish(0)
    assert slurm.result(0) == ("COMPLETED", "0:0", 0)
    assert [{record.gpus for record in training.steps(group)} for group in lives] == [{"0"}, {"1"}] * 2
    training.check_model(*lives)


def test_in_one_allocation_the_other_group_finishes_after_the_loss_of_a_node(slurm):
    """Without its own `--no-kill`, srun kills the tasks on all nodes."""
    training = Training(slurm.sandbox, ranks=2)
    submit_command(slurm, "--gpus-per-node=8")
    training.wait_for({0: 1, 1: 1})
    slurm.sandbox.run("scontrol", "update", "NodeName=node2", "State=DOWN", "Reason=lost")
    training.wait_for({0: 1})
    training.finish(0)
    assert slurm.result(0)[2] == 0
    training.check_model(0)


@pytest.mark.parametrize("flags", ["TERM", "HUP", "INT", "QUIT", "USR1", "USR2", "USR1 --full"])
def test_each_usual_signal_saves_the_last_step_and_requeues_the_task(slurm, flags):
    """Slurm signals every process of the step, and with `--full` also the batch script."""
    training, sandbox = Training(slurm.sandbox, ranks=2), slurm.sandbox
    slurm.submit("slurm.sbatch", "--array=0", TWO_GPUS)
    training.wait_for({0: 1})
    sandbox.run("scancel", "--signal", *flags.split(), f"{slurm.array}_0")
    sandbox.wait_until(lambda: slurm.task(0)["Restarts"] == "1", "the task is requeued")
    assert "exiting with code 75" in slurm.log(0)
    assert [*sandbox.folder.glob(f"**/step-{training.steps(0)[-1].step:09}-*/manifest*")]


@pytest.mark.parametrize("recipe", ["slurm.sbatch", "slurm-multinode.sbatch"])
def test_a_task_that_crashes_while_the_controller_is_down_is_requeued(slurm, recipe):
    training, sandbox = Training(slurm.sandbox, ranks=1), slurm.sandbox
    slurm.submit(recipe, "--array=0", "--nodes=1", "--gpus-per-node=1")
    training.wait_for({0: 1})
    slurm.kill_daemon("slurmctld")
    training.fail(0, 1)
    sandbox.wait_until(lambda: "slurm_load_partitions" in slurm.log(0), "the requeue fails", 400)
    sandbox.start("slurmctld", from_debian("slurmctld"), "-D")
    sandbox.wait_until(lambda: training.lives(0) == 2, "the task returns", 400)


def test_the_replacement_of_a_task_whose_daemon_has_died_waits_for_its_name(slurm):
    """Slurm gives the node up and requeues the task, whose processes train on."""
    training, sandbox = Training(slurm.sandbox, ranks=1), slurm.sandbox
    sandbox.env["FTKIT_LEASE_TTL"] = "10"
    slurm.submit("slurm.sbatch", "--array=0-1", "--gpus-per-node=1")
    training.wait_for({0: 1, 1: 1})
    slurm.kill_daemon(slurm.task(1)["NodeList"])
    sandbox.wait_until(lambda: "the exit of its predecessor" in slurm.log(1), "the replacement waits", 400)
    waited_from = len(training.steps(1))
    sandbox.wait_until(lambda: len(training.steps(1)) > waited_from + 100, "the old process trains on")
    training.fail(1, 1)
    training.wait_for({0: 1, 1: 2})
    training.finish(0)
    assert slurm.result(1)[:2] == ("COMPLETED", "0:0")
    training.check_model(0, 1)


def test_a_second_array_does_not_take_the_name_of_a_queued_task(slurm):
    training, sandbox = Training(slurm.sandbox, ranks=1), slurm.sandbox
    slurm.submit("slurm.sbatch", "--array=0-1", "--gpus-per-node=1", arguments=["--data=books"])
    training.wait_for({0: 1, 1: 1})
    first = slurm.array
    sandbox.run("scontrol", "requeuehold", f"{first}_1")
    sandbox.wait_until(lambda: slurm.task(1)["JobState"] == "PENDING", "the task is queued")
    slurm.submit("slurm.sbatch", "--array=1", "--gpus-per-node=1", arguments=["--data=code"])
    sandbox.wait_until(lambda: slurm.task(1)["JobState"] == "FAILED", "the second array is refused")
    assert "the argument --data" in slurm.log(1)
    assert training.lives(1) == 1
    sandbox.run("scontrol", "release", f"{first}_1")
    training.wait_for({0: 1, 1: 2})


SWEEP = """
import sys, torch, ftkit
model = torch.nn.Linear(1, 1, bias=False).double()
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), float(sys.argv[2]))
with ftkit.Manager() as manager:
    model, optimizer = ftkit.prepare(manager, model, optimizer)
    for step in manager.steps(5):
        optimizer.zero_grad()
        model(torch.ones(1).double()).backward()
        optimizer.step()
print(f"result {sys.argv[2]} {model.module.weight.item():.3f}", flush=True)
"""


@pytest.mark.parametrize("start", ["#!/bin/bash", "for lr"])
def test_each_sweep_of_the_manual_trains_separate_models(slurm, start):
    """Only the numbers of ranks and tasks are smaller than on the page."""
    sandbox = slurm.sandbox
    lines = textwrap.dedent(re.search(rf"(?m)^    {start}.*\n(    .*\n)+", COMMANDS)[0])
    lines = lines.replace("node 8", "node 1").replace("0-3", "0-1")
    recipe = re.sub(r"export FTKIT_(JOB|CHECKPOINT_DIR)=.*", "", (RECIPES / "slurm.sbatch").read_text())
    (sandbox.folder / "replica.sbatch").write_text(
        recipe.replace("node=8", "node=1").replace("400G", "1G").replace("=64", "=1")
    )
    (sandbox.folder / "train.py").write_text(SWEEP)
    sandbox.env |= {"FTKIT_ETCD": "http://etcd-1:2379", "FTKIT_LEASE_TTL": "30", "OMP_NUM_THREADS": "1"}
    sandbox.run("bash" if start == "for lr" else "sbatch", input=lines)
    sandbox.wait_until(lambda: not sandbox.run("squeue", "--noheader").stdout, "the sweep ends", 600)
    output = "".join(path.read_text() for path in sandbox.folder.glob("slurm-*.out"))
    assert set(re.findall(r"result (.*)", output)) == {"0.1 -0.500", "0.01 -0.050", "0.001 -0.005"}, output
    assert set(re.findall(r"exiting with code (\d+)", output)) == {"0"}


def test_a_wrong_setting_is_not_requeued(slurm):
    Training(slurm.sandbox, ranks=8)
    for recipe in ("slurm.sbatch", "slurm-multinode.sbatch"):
        slurm.submit(recipe, "--array=0", "--export=ALL,FTKIT_TIMEOUT=soon")
        assert slurm.result(0) == ("FAILED", "2:0", 0)
        assert "FTKIT_TIMEOUT=soon" in slurm.log(0)
        (slurm.sandbox.folder / "task-0.log").unlink()


PLACE = """
import os, sys
place = [os.environ.get(f"FTKIT_{name}", "") for name in ("JOB", "REPLICA_ID", "CHECKPOINT_DIR")]
with open("places", "a") as file:
    print(",".join([*place, *sys.argv[1:]]), file=file)
"""


def test_each_command_of_the_manual_starts_its_replicas_as_it_is_printed(slurm):
    """The script only reports its place, because the commands start up to 96 ranks."""
    sandbox, block = slurm.sandbox, r"(?m)(?:^    \S.*\n(?:     .*\n)*)+"
    recipe = re.sub(r"export FTKIT_(JOB|CHECKPOINT_DIR)=.*", "", (RECIPES / "slurm.sbatch").read_text())
    (sandbox.folder / "replica.sbatch").write_text(recipe)
    (sandbox.folder / "train.py").write_text(PLACE)
    sandbox.env |= {"FTKIT_ETCD": "http://etcd-1:2379", "FTKIT_TOKEN": "the-token-of-this-test"}
    shapes = []
    for lines in map(textwrap.dedent, re.findall(block, COMMANDS)):
        sandbox.run("sbatch" if "#SBATCH" in lines else "bash", input=f"#!/bin/bash\n{lines}")
        sandbox.wait_until(lambda: not sandbox.run("squeue", "--noheader").stdout, "the jobs end", 600)
        ranks = Counter((sandbox.folder / "places").read_text().splitlines())
        (sandbox.folder / "places").unlink()
        shapes.append((len(ranks), *set(ranks.values())))
    assert shapes == [(32, 1), (3, 8), (1, 8), (8, 1), (4, 8), (12, 8)], "the replicas, and the ranks of each"
    assert "Exited with" not in "".join(path.read_text() for path in sandbox.folder.glob("slurm-*.out"))
