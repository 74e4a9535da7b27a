"""Run jobs of torchtitan's fault-tolerant trainer on CPUs, for the script of each torchtitan release.

Each argument names a job of two replicas with two ranks each: "hsdp" or "diloco", with an optional suffix.
With "-kill", replica 1 dies once and is restarted, while its peer waits. With "-unsynced", the manager gets
`init_sync=False`. The script does not know whether `import torchft` gives torchft or ftkit. It forks all
processes, because importing torchtitan is slow.

In a folder of the job's name, each rank logs the step, learning rate, losses and weights after each step.
"""

import hashlib
import json
import multiprocessing
import os
import signal
import socket
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch
import torchft
import torchtitan.tools.utils as titan_device
from torch.distributed.fsdp import FSDPModule
from torchft.coordination import LighthouseServer

STEPS, KILL_AT, SYNC_EVERY, CONTEXT, ROWS, RANKS = 12, 5, 4, 8, 2, 2

# torchtitan's other modules read these values when they are imported.
titan_device.device_type = "cpu"
titan_device.get_local_device = lambda: torch.device("cpu")
titan_device.device_module = SimpleNamespace(
    get_device_name=lambda _: "CPU",
    get_device_properties=lambda _: SimpleNamespace(total_memory=2**30),
    memory_stats=lambda _: {},
    device_count=lambda: 1,
    current_device=lambda: 0,
    **dict.fromkeys(("set_device", "synchronize", "empty_cache", "reset_peak_memory_stats"), lambda *_: None),
)


def tolerate_faults(tolerance, job, replica):
    tolerance.process_group, tolerance.process_group_timeout_ms = "gloo", 120_000
    tolerance.replica_id, tolerance.group_size, tolerance.min_replica_size = replica, 2, 2
    tolerance.semi_sync_method = "diloco" if job.startswith("diloco") else None
    tolerance.sync_steps = SYNC_EVERY


def train(build, job, replica, rank, variables):
    os.environ |= variables | {"RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(RANKS)}
    os.chdir(job)
    with open(f"{replica}-{rank}.log", "ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    torch.distributed.init_process_group("gloo")
    if job.endswith("-unsynced"):
        torchft.Manager = partial(torchft.Manager, init_sync=False)
    trainer, model, progress = build(job, replica)
    train_step = trainer.train_step
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_force_sum_reduction_for_comms(True)  # gloo cannot scale values during a reduction.

    def step(data):
        train_step(data)
        number, optimizers, losses = progress()
        row = {"step": number, "pid": os.getpid(), "losses": [*map(float, losses)]}
        row["rate"] = optimizers.optimizers[0].param_groups[0]["lr"]
        row["weights"] = {
            name: hashlib.sha256(value.detach().to_local().numpy().tobytes()).hexdigest()[:8]
            for name, value in model.named_parameters()
        }
        with open(f"{replica}-{rank}.jsonl", "a", encoding="utf-8") as file:
            print(json.dumps(row), file=file)
        is_victim = job.endswith("-kill") and (replica, rank) == (1, RANKS - 1)
        if is_victim and row["step"] == KILL_AT and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    trainer.train_step = step
    trainer.train()
    trainer.close()


class InChild(BaseException):
    """Takes a forked child to the end of this script, so that it exits as an ordinary process does."""


def fork(*call):
    if pid := os.fork():
        return pid
    raise InChild(*call)


def succeed(pids):
    """Wait for child processes, kill the others if one fails, and return whether none has failed."""
    while pids:
        pid, status = os.wait()
        pids.remove(pid)
        if status:
            for other in pids:
                os.kill(other, signal.SIGKILL)
                os.waitpid(other, 0)
            return False
    return True


def supervise(build, job, replica, lighthouse):
    """Run a replica's ranks, and restart all of them once after the kill."""
    for _ in range(2 if replica and job.endswith("-kill") else 1):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        variables = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "TORCHFT_LIGHTHOUSE": lighthouse}
        if succeed([fork(train, build, job, replica, rank, variables) for rank in range(RANKS)]):
            return
    sys.exit(f"replica {replica} of the job {job} has failed")


def serve(pipe):
    lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=2)
    pipe.send(lighthouse.address())
    pipe.recv()
    lighthouse.shutdown()


def run_jobs(build):
    for job in sys.argv[1:]:
        Path(job).mkdir()
        own, theirs = multiprocessing.Pipe()
        server = fork(serve, theirs)
        address = own.recv()
        is_done = succeed([fork(supervise, build, job, replica, address) for replica in range(2)])
        own.send(None)
        if not (is_done and succeed([server])):
            sys.exit(1)


def main(build):
    """Run the jobs. `build` returns a trainer, its model, and a reader of step, optimizers and losses."""
    pending = [run_jobs, build]
    while pending:
        function, *arguments = pending
        pending = []
        try:
            function(*arguments)
        except InChild as child:
            pending = child.args
