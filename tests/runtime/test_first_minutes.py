"""A new user's first ways to start a ported script work, or say what to do."""

import os
import socket
import subprocess
import sys
import time

import pytest

import ftkit
from ftkit.etcd.ports import free_port

pytestmark = pytest.mark.usefixtures("fork_server")

SCRIPT = """
import os, sys, time, torch, ftkit

manager = ftkit.Manager(checkpoint_dir="checkpoints")
if manager.is_checkpoint_writer():
    time.sleep(0.5)
    open("downloaded", "w").close()
manager.barrier()
assert os.path.exists("downloaded")
model = torch.nn.Linear(4, 1)
model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.1))
for step in manager.steps(int(sys.argv[1])):
    model(torch.randn(2, 4)).sum().backward()
    if "debug" in sys.argv:
        breakpoint()
    optimizer.step()
os.write(1, f"{manager.current_step()} {optimizer.committed} {model.module.weight.sum()}\\n".encode())
"""


@pytest.mark.parametrize("listens", [False, True])
def test_a_script_without_a_launcher_says_at_once_that_its_etcd_is_missing(caplog, listens):
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if listens:
            port.listen()
        ftkit.Manager(etcd=f"127.0.0.1:{port.getsockname()[1]}", handle_sigterm=False).shutdown()
    assert ("ftkit launch" in caplog.text) == ("FTKIT_ALONE=1" in caplog.text) == (not listens)


@pytest.mark.slow
def test_copies_of_a_model_train_alone_under_torchrun_and_resume(tmp_path):
    """The ranks start with different weights and draw different batches."""
    (tmp_path / "train.py").write_text(SCRIPT)
    for steps in ("3", "5"):
        torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
        command = [sys.executable, *torchrun, "--no-python", sys.executable, "train.py", steps]
        env = {**os.environ, "FTKIT_ALONE": "1", "FTKIT_ACCEPT_CHANGES": "1"}
        ran = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        assert ran.returncode == 0, ran.stderr
        first, second = ran.stdout.splitlines()
        assert first == second
        assert first.startswith(f"{steps} True")
    assert "resumed at step 3" in ran.stderr


@pytest.mark.slow
def test_a_breakpoint_within_a_step_may_outlast_the_timeouts_in_standalone_mode(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    env = {**os.environ, "FTKIT_ALONE": "1", "FTKIT_TIMEOUT": "1"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "train.py", "1", "debug"], cwd=tmp_path, env=env, **pipes) as run:
        assert "train.py" in run.stdout.readline()
        time.sleep(3.5)
        output, _ = run.communicate("p step + 4200\ncontinue\n")
    assert "4200" in output
    assert "1 True" in output
    assert run.returncode == 0
