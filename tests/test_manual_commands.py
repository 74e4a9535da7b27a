"""Run the commands of the pages on checkpoints, launching, faults, monitoring and the toolkit in a shell.

Only their addresses and paths are replaced, and what would make them take long.
"""

import os
import re
import signal
import subprocess
import sys
import textwrap
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from safetensors.torch import load_file

from ftkit.etcd.ports import free_port
from scripts.chaos_etcd import etcdctl_path
from tests.conftest import wait_until
from tests.support import programs
from tests.support.pages import DOCS, clean_environment

ROOT = DOCS.parent
ELSEWHERE = {
    "checkpoints.md": {},
    "gpus.md": {
        "ftkit launch --groups 2 --nproc-per-group": "tests/test_reference.py",
        "make gpu": "tests/gpu/run.py",
    },
    "launching.md": {"#SBATCH": "tests/deploy/test_slurm.py", "#!/bin/bash": "tests/deploy/test_slurm.py"},
    "faults.md": {},
    "monitoring.md": {},
    "toolkit.md": {},
    "reference.md": {},
}
"""For each page, the starts of the blocks that another file runs."""

PLACE = """
import os
with open("places", "a") as file:
    print(os.environ["FTKIT_REPLICA_ID"], file=file)
"""
TRAIN = """
import argparse, os, sys, time, torch, ftkit
parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.1)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), parser.parse_args().lr)
loader = torch.utils.data.DataLoader(torch.ones(12, 2))
try:
    with ftkit.Manager(planned_world_size=3) as manager:
        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
        for epoch in manager.epochs(EPOCHS):
            for batch in loader:
                optimizer.zero_grad()
                for part in ftkit.parts(batch):
                    model(part).sum().backward()
                optimizer.step()
                time.sleep(0.05)
        print("ends at", manager.current_step(), "with", optimizer.param_groups[0]["lr"])
except ftkit.Left:
    sys.exit(75)
"""


def blocks(page):
    text = re.sub(r"(?ms)^```.*?^```", "", (DOCS / page).read_text(encoding="utf-8"))
    return [textwrap.dedent(found) for found in re.findall(r"(?m)(?:^    \S.*\n)+", text)]


def block(page, start):
    (found,) = (one for one in blocks(page) if one.startswith(start))
    return found


def commands(page, start):
    return [line.partition(" # ")[0] for line in block(page, start).splitlines()]


class Shell:
    """Runs commands in a folder, with this Python and with a private etcd."""

    def __init__(self, folder, etcd_url, stack):
        self.folder, self.stack, self.count = folder, stack, 0
        (folder / "bin").mkdir()
        for name, words in {
            "python": "",
            "ftkit": "-m ftkit",
            "torchrun": "-m torch.distributed.run",
        }.items():
            (folder / "bin" / name).write_text(f'#!/bin/sh\nexec {sys.executable} {words} "$@"\n')
            (folder / "bin" / name).chmod(0o755)
        (folder / "examples").symlink_to(ROOT / "examples")
        path = f"{folder / 'bin'}:{etcdctl_path().parent}:{os.environ['PATH']}"
        self.env = clean_environment(PATH=path, FTKIT_ETCD=etcd_url, OMP_NUM_THREADS="1")

    def write(self, script):
        (self.folder / "train.py").write_text(script, encoding="utf-8")

    def run(self, lines, **options):
        options |= {"cwd": self.folder, "env": self.env, "timeout": 250, "capture_output": True, "text": True}
        ran = subprocess.run(["bash", "-ec", lines], check=False, **options)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return ran.stdout + ran.stderr

    def start(self, line):
        """Start a command that runs until it is stopped. Return it, and a function that reads its output."""
        self.count += 1
        log = self.folder / f"{self.count}.log"
        with log.open("w") as out:
            options = {"cwd": self.folder, "env": self.env, "stdout": out, "stderr": subprocess.STDOUT}
            process = subprocess.Popen(["bash", "-c", f"exec {line}"], **options)
        self.stack.callback(lambda: print(log.read_text(encoding="utf-8")))
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        return process, lambda: log.read_text(encoding="utf-8")

    def ranks(self):
        """Return the number of ranks of each replica that has run `PLACE`."""
        return [*Counter((self.folder / "places").read_text().split()).values()]


@pytest.fixture
def shell(tmp_path, own_etcd):
    with ExitStack() as stack:
        yield Shell(tmp_path, own_etcd.url, stack)


def whole_job(test):
    return pytest.mark.slow(pytest.mark.extended(pytest.mark.timeout(600)(test)))


@pytest.mark.parametrize("page", ELSEWHERE)
def test_each_block_of_commands_has_a_test(page):
    source = Path(__file__).read_text(encoding="utf-8")
    starts = (*ELSEWHERE[page], *re.findall(rf'\(\s*"{page}", "(.+?)"', source))
    assert [one for one in blocks(page) if not one.startswith(starts)] == []
    assert all((ROOT / name).exists() for name in ELSEWHERE[page].values())


@whole_job
def test_a_run_is_saved_inspected_branched_and_continued(shell):
    shell.write(TRAIN.replace("EPOCHS", "2"))
    assert "ends at 8 " in shell.run(
        block("checkpoints.md", "ftkit launch --groups 3 --checkpoint-dir run-7 -- ")
    )
    shell.run(block("checkpoints.md", "ftkit checkpoint list").replace("4200", "8"))
    assert set(load_file(shell.folder / "model.safetensors")) == {"weight", "bias"}
    assert len([*shell.folder.glob("archive/step-*")]) == 1
    assert "finished at step 8" in shell.run(block("monitoring.md", "ftkit report"))
    assert (shell.folder / "run-7.html").exists()

    shell.write(TRAIN.replace("EPOCHS", "3"))
    newest = max(shell.folder.glob("run-7/step-*")).name
    branch = re.sub(r"step-\S+", newest, block("checkpoints.md", "ftkit launch --groups 3 --resume-from"))
    said = shell.run(f"unset FTKIT_ETCD; {branch}")
    assert "ends at 12 with 0.1" in said
    assert "resumed at step 8" in said
    said = shell.run(block("checkpoints.md", "ftkit launch --groups 3 --checkpoint-dir run-7 --accept"))
    assert "ends at 12 with 0.01" in said
    assert "resumed at step 8" in said


@whole_job
@pytest.mark.parametrize(
    ("page", "start", "ranks"),
    [
        ("gpus.md", "ftkit launch --groups 2 --devices-per-group", [1] * 2),
        ("launching.md", "ftkit run --replicas-per-node", [1] * 8),
        ("launching.md", "ftkit run --standalone", [8]),
        ("launching.md", "ftkit launch --groups 3 --standby", [1] * 3),
    ],
)
def test_a_launcher_starts_the_replicas_that_the_page_names(shell, page, start, ranks):
    shell.write(PLACE)
    shell.env["CUDA_VISIBLE_DEVICES"] = "0,1,2,3,4,5,6,7" if "-per-" in start else ""
    shell.run(block(page, start))
    assert shell.ranks() == ranks


@whole_job
def test_the_commands_of_one_machine_start_its_replica(shell):
    shell.write(PLACE)
    lines = block("launching.md", "(umask") + block("launching.md", "export FTKIT_ETCD")
    shell.run(lines.replace("/mnt/nfs", str(shell.folder)).replace("http://10.0.0.1:2379", "$FTKIT_ETCD"))
    assert shell.ranks() == [8]
    assert (shell.folder / "llm-7.token").stat().st_mode & 0o077 == 0


@whole_job
def test_a_running_job_is_watched_and_updated(shell):
    shell.write(TRAIN.replace("EPOCHS", "10**6"))
    shell.start("ftkit launch --groups 3 --job llm-7 -- train.py")
    status, watch, dashboard = commands("monitoring.md", "ftkit status")
    port = free_port()
    (_, watched), (_, served) = shell.start(watch), shell.start(f"{dashboard} --listen 127.0.0.1:{port}")
    wait_until(lambda: "trainer-0, trainer-1, trainer-2" in watched(), 200, "all replicas train")
    wait_until(lambda: f":{port}" in served(), 60, "the dashboard listens")
    with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}") as page:
        assert page.status == 200
    before = shell.run(f"{status} --json")
    shell.run("export FTKIT_JOB=llm-7; " + block("launching.md", "for i in").replace("break", "exit 1"))
    after = shell.run(f"{status} --json")
    old, new = (set(re.findall(r'"pid": ?(\d+)', said)) for said in (before, after))
    assert (len(old), len(new), old & new) == (3, 3, set())


@whole_job
def test_the_example_survives_random_faults(shell):
    launch, chaos, verify = commands("faults.md", "ftkit launch")
    job, _ = shell.start(launch)
    wait_until(lambda: len([*shell.folder.glob("logs/*")]) >= 3, 200, "all replicas have a journal")
    shell.run(chaos)
    job.send_signal(signal.SIGINT)
    assert job.wait(100) == 0
    shell.run(verify)


@whole_job
@pytest.mark.parametrize("number", [0, 1])
def test_a_script_runs_under_pdb(shell, number):
    setup = "import torch\ntorch.distributed.init_process_group('gloo')\n" * number
    shell.write(setup + TRAIN.replace("EPOCHS", "1"))
    line = commands("monitoring.md", "FTKIT_ALONE")[number]
    assert "ends at 4 " in shell.run(line, input="continue\nquit\n")


@whole_job
def test_the_etcd_user_may_access_only_its_job(shell):
    shell.env["ETCDCTL_ENDPOINTS"] = shell.env["FTKIT_ETCD"]
    shell.run(block("launching.md", "etcdctl role add"))
    shell.run("etcdctl user add root:pw; etcdctl user grant-role root root; etcdctl auth enable")
    shell.run("etcdctl --user trainer:secret put /ftkit/llm-7/key value")
    assert "permission denied" in shell.run("! etcdctl --user trainer:secret put /ftkit/llm-8/key value")


@whole_job
def test_a_program_for_torchft_runs_under_the_switch(shell):
    script = programs.TORCHFT_IMPORT.replace("ftkit.torchft", "torchft").replace("1000", "3")
    shell.write(script.replace("exit()", "print('ends at', manager.current_step()), exit()"))
    assert shell.run(block("toolkit.md", "ftkit launch --torchft")).count("ends at 3") == 2


@whole_job
def test_the_lighthouse_prints_its_variables(shell):
    (line,) = commands("toolkit.md", "ftkit lighthouse")
    _, said = shell.start(f"{line} --bind 127.0.0.1:0")
    wait_until(lambda: "export TORCHFT_LIGHTHOUSE=http://127.0.0.1:" in said(), 60)


@whole_job
def test_the_two_peers_find_each_other(shell):
    (_, said), _ = map(shell.start, commands("toolkit.md", "python examples/peers.py"))
    wait_until(lambda: "{'a': 'http://a:8000', 'b': 'http://b:8000'} (I lead)" in said(), 60)


@whole_job
def test_a_file_is_served_and_fetched(shell):
    content = b"\x08\0\0\0\0\0\0\0{}      "
    (shell.folder / "model.safetensors").write_bytes(content)
    serve, fetch = commands("toolkit.md", "python -m transport serve")
    _, said = shell.start(serve)
    found = wait_until(lambda: re.search(r"(export TRANSPORT_TOKEN=\S+)\n.* fetch (\S+)", said()), 100)
    shell.run(f"{found[1]}; mkdir other; cd other; " + re.sub(r"http://\S+", found[2], fetch))
    assert (shell.folder / "other/model.safetensors").read_bytes() == content
