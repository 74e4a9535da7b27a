"""`ftkit run` takes torchrun's command line. torchrun itself is the reference."""

import io
import os
import re
import signal
import socket
import subprocess
import sys

import pytest
from torch.distributed.run import determine_local_world_size, get_args_parser

from ftkit.cli import run, torchrun
from ftkit.cli.main import main
from ftkit.etcd.ports import free_port

FLAGS = {flag: action for action in get_args_parser()._actions[1:] for flag in action.option_strings}
REFUSED = {
    *("duplicate_stdout_filters", "duplicate_stderr_filters", "logs_specs", "event_log_handler"),
    *("print_completion", "numa_binding", "virtual_local_rank"),
}
WITHOUT_EFFECT = {"monitor_interval", "exit_barrier_timeout", "start_method"}
TWO_NODES = "--nnodes 2 --node_rank 1 --master_addr 127.0.0.1"


class Planned(Exception):
    """Ends the command before it starts a process."""


@pytest.fixture
def plan(monkeypatch, tmp_path, capsys):
    """Return a function that gives the spec and the settings of a command line, or else its error."""
    make_spec = run._spec

    def stop(args, settings, place, environ, **more):
        spec = make_spec(args, settings, place, environ, **more)
        raise Planned(spec, settings, environ.get("TORCHELASTIC_RUN_ID"), args.is_dynamic)

    def of(line, **variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        try:
            code = main(["run", *line.split()])
        except Planned as planned:
            return planned.args
        except SystemExit as refused:
            code = refused.code
        assert code == 2
        return capsys.readouterr().err

    for name in [name for name in os.environ if name.startswith(("FTKIT_", "ETCDCTL_", "SLURM_", "PET_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(run, "_spec", stop)
    monkeypatch.setattr(run, "has_local_etcd", lambda: "HAS_ETCD" in os.environ)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    for name in ("train.py", "train"):
        (tmp_path / name).touch(0o755)
    return of


@pytest.mark.parametrize("flag", FLAGS)
def test_each_flag_of_torchrun_applies_or_says_that_it_does_not(flag, plan, capsys):
    """A flag must change the launch, or else tell the user that it does not."""
    action = FLAGS[flag]
    values = {
        "nnodes": "3",
        "node_rank": "0",
        "master_addr": "127.0.0.2",
        "local_addr": "127.0.0.2",
        "rdzv_endpoint": "127.0.0.2:7",
        "rdzv_backend": "c10d",
        "rdzv_conf": "join_timeout=900",
        "signals_to_handle": "SIGALRM",
        "start_method": "fork",
    }
    others = {
        "standalone": "--replica-id a --role b",
        "log_line_prefix_template": f"--tee 3 --log-dir {os.devnull}",
        "rdzv_backend": "--nnodes 2 --node_rank 1 --rdzv-endpoint localhost",
    }
    base = others.get(action.dest, TWO_NODES)
    script = "./train" if action.dest == "run_path" else "./train.py"
    before = plan(f"{base} {script}")
    after = plan(f"{base} {flag} {'' if action.nargs == 0 else values.get(action.dest, 2)} {script}")
    name = action.option_strings[0]
    if action.dest in REFUSED:
        assert f"{name} does not apply to `ftkit run`; remove it, and" in after
    elif action.dest in WITHOUT_EFFECT or action.dest == "log_dir":
        assert (after, name in capsys.readouterr().err) == (before, True)
    else:
        assert (type(before), type(after), after != before) == (tuple, tuple, True)


@pytest.mark.parametrize(
    "line",
    [
        "--nproc_per 3 --nnode=1:1 train.py --nnodes 5 -m x",
        "-m --nproc_per_node=3 -t3 package.train --module x",
        "--nproc-per-node 3 train.py a -- b",
        "--standalone --nproc-per-node 3 -- train.py",
        "train.py --lr=-1",
        "train.py -- --lr 1",
    ],
)
def test_the_script_and_its_arguments_are_those_that_torchrun_finds(line, plan):
    spec = plan(line, PET_NPROC_PER_NODE="4")[0]
    theirs = get_args_parser().parse_args(line.split())
    assert [*spec.argv[1:]] == [*["-m"] * theirs.module, theirs.training_script, *theirs.training_script_args]
    assert spec.nproc == int(theirs.nproc_per_node)


@pytest.mark.parametrize("line", ["-mpackage.train", "-m=package.train"])
def test_a_modules_name_may_be_attached_to_its_flag(line, plan):
    assert plan(line)[0].argv[1:] == ("-m", "package.train")


def test_the_prefix_of_a_line_comes_from_the_flag_or_its_variables_and_may_name_the_host(plan, capsys):
    """torchrun has the flag since torch 2.14, so the comparison of all flags may lack it."""
    line, old = f"--tee 3 --log-dir {os.devnull}", {"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "old"}
    assert plan(f"{line} train.py", **old, PET_LOG_LINE_PREFIX_TEMPLATE="new")[0].logs.prefix == "new"
    logs = plan(f"{line} --log_line_prefix_template ${{hostname}}/${{rank}}: train.py")[0].logs
    env = {"LOCAL_RANK": "0", "RANK": "8", "ROLE_NAME": "", "TORCHELASTIC_RESTART_COUNT": "0"}
    logs.forward(io.StringIO("text\n"), "stdout", env, print)
    assert capsys.readouterr().out == f"{socket.gethostname()}/8:text\n"


def test_standalone_jobs_do_not_share_an_exported_port(plan):
    assert plan("--standalone train.py", MASTER_PORT="29500")[0].port is None


ARRAY = {"SLURM_JOB_ID": "5", "SLURM_ARRAY_TASK_ID": "0", "SLURM_ARRAY_TASK_COUNT": "4"}


@pytest.mark.parametrize(
    ("flags", "variables", "is_embedded"),
    [
        ("--nproc-per-node 2", {}, True),
        (TWO_NODES, {"SLURM_JOB_ID": "5"}, True),
        ("--standalone", {**ARRAY, "HAS_ETCD": ""}, True),
        ("--standalone", {"FTKIT_ETCD": "127.0.0.1:1"}, True),
        ("--standalone", {**ARRAY, "ETCDCTL_ENDPOINTS": "127.0.0.1:1", "FTKIT_JOB": "a"}, True),
        ("--standalone --etcd 127.0.0.1:1", {}, False),
        ("--standalone --replica-id a", {"FTKIT_ETCD": "127.0.0.1:1"}, False),
        ("--standalone --min-replicas 2", {"FTKIT_ETCD": "127.0.0.1:1"}, False),
        ("--nproc-per-node 2 --", {}, False),
        ("", {"HAS_ETCD": ""}, True),
        ("--job a", {"HAS_ETCD": ""}, False),
        ("--job a", {}, True),
        ("", {**ARRAY, "HAS_ETCD": ""}, True),
        (TWO_NODES, {**ARRAY, "SLURM_ARRAY_TASK_ID": "3"}, True),
        ("--", ARRAY, False),
        ("--job a", ARRAY, False),
        ("--min-replicas 2", ARRAY, False),
        ("--nnodes 1", {**ARRAY, "SLURM_STEP_NUM_TASKS": "2"}, False),
        ("", {**ARRAY, "FTKIT_REPLICA_INDEX": "0"}, False),
        ("", {"JOB_COMPLETION_INDEX": "0"}, False),
        ("--replica-id a", {}, False),
        ("--expected-replicas 2", {}, False),
        ("--alone", {}, False),
        ("--nnodes 2 --max_restarts 3", {}, False),
    ],
)
def test_only_a_whole_job_gets_an_etcd_of_its_own(flags, variables, is_embedded, plan):
    """Otherwise two jobs would train one model, or each replica of one job a model of its own."""
    assert plan(f"{flags} train.py", **variables)[1].embedded == is_embedded


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("--nnodes 1:4", "--nnodes 1 --min-replicas 1 --max-replicas 4"),
        ("--rdzv_backend etcd --rdzv_endpoint localhost:7", "--etcd localhost:7 --max-restarts"),
        ("--rdzv_conf keep_alive_interval=3", "--lease-ttl"),
        ("--rdzv_endpoint :x", "HOST:PORT"),
        ("--standalone --min-replicas 2", "pass --etcd"),
        ("--signals-to-handle USR1", "such as SIGUSR1"),
        ("--tees 3", "did you mean --tee?"),
    ],
)
def test_a_refusal_says_what_to_write(flags, advice, plan):
    assert advice in plan(f"{flags} train.py")


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_torch_counts_the_devices():
    assert torchrun.read_ranks_per_node("auto") == determine_local_world_size("auto")
    with pytest.raises(ValueError, match="give a number"):
        torchrun.read_ranks_per_node("many")


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_variables_lines_and_log_files_are_those_of_torchrun(tmp_path):
    names = "ROLE_|GROUP_|LOCAL_|RANK|WORLD|TORCHELASTIC_(RUN|RESTART|MAX)"
    shows = f"env | grep -E '^({names})' | sort; echo oops >&2"
    flags = "--nproc_per_node 4 --rdzv_backend c10d --rdzv_endpoint 127.0.0.1:0 --local_addr 127.0.0.1"
    flags += " --rdzv_id 7 --role w -r 1:3 -t 0:1,2:3 --local_ranks_filter 0,1 --no_python"

    def result(*command):
        logs = tmp_path / command[0]
        words = [sys.executable, "-m", *command, "--log_dir", logs, *flags.split(), "sh", "-c", shows]
        done = subprocess.run(words, capture_output=True, text=True, check=True)
        files = {path.parts[-3:]: path.read_text() for path in logs.glob("7_*/*/*/*.log")}
        return done.stdout, re.findall("(?m)^.{0,9}oops$", done.stderr), files

    ours = result("ftkit", "run")
    assert ours == result("torch.distributed.run")
    assert len(ours[2]) == 5


@pytest.mark.slow
def test_a_listed_signal_reaches_the_scripts_own_handler(start):
    script = "trap 'sleep 0.2; echo saved; exit 0' USR1; echo rea''dy; sleep 600 & wait"
    node = start("run", "--standalone", "--signals-to-handle", "SIGTERM,SIGUSR1", "sh", "-c", script)
    node.says("ready")
    node.signal(signal.SIGUSR1)
    assert (node.wait(), node.out) == (75, ["ready", "saved"])


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.usefixtures("fork_server")
def test_nodes_with_only_an_endpoint_find_their_ranks_and_resume_after_a_crash(start, tmp_path):
    (tmp_path / "train.py").write_text("""
import os, torch, ftkit
torch.distributed.init_process_group("gloo")
model, manager = torch.nn.Linear(1, 1, bias=False), ftkit.Manager()
torch.nn.init.zeros_(model.weight)
model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 1.0))
rank, restarts = torch.distributed.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]
for step in manager.steps(6):
    if (step, rank, restarts) == (4, 2, "0"):
        os.kill(os.getpid(), 9)
    optimizer.zero_grad()
    model(torch.tensor([3.0 * rank])).backward()
    optimizer.step()
print("result", rank, restarts, round(model.module.weight.item(), 3))
torch.distributed.destroy_process_group()
""")
    flags = f"--nnodes 3 --rdzv_backend c10d --rdzv_endpoint 127.0.0.1:{free_port()} --max_restarts 1 --tee 3"
    flags += " --log_dir logs --checkpoint-dir saved --checkpoint-every 2"
    nodes = [start("run", *flags.split(), "train.py") for _ in range(3)]
    assert [node.wait(200) for node in nodes] == [0, 0, 0]
    results = sorted(line for node in nodes for line in node.out if "result" in line)
    assert results == [f"[default0]:result {rank} 1 -18.0" for rank in range(3)]
