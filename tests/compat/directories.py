"""Record what ftkit itself stores for a job: checkpoints, snapshots, events, journals and etcd keys.

The programs of `programs.py` need no change to use a `checkpoint_dir`, and this file adds two more. Two
replicas write each directory, and one process resumes from it. `loaders.py` adds each kind of loader,
`planned.py` the planned batch, and `declared.py` a declaration and a stored plan. To record a new release,
run this with that release installed:

    python -m tests.compat.directories build/COMMIT [KIND ...]

The programs must not be adapted to later changes of ftkit: they stand for the scripts that users have.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from unittest import mock

import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from ftkit.checkpoint.parts import HostParts
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from tests.compat import declared, loaders, planned, programs
from tests.compat.programs import BATCH, EPOCHS, SIZE, Net, adam

ROOT = Path(__file__).resolve().parents[2]
FTKIT = [sys.executable, "-m", "ftkit.cli.main"]


def frozen(path, resume, mesh=None):
    """Train on top of a frozen layer, whose shards the second checkpoint shares with the first."""
    model = Net()
    model.layers = nn.Sequential(nn.Linear(3, 64).requires_grad_(False), nn.Tanh(), nn.Linear(64, 1))
    with ftkit.Manager() as manager:
        if mesh:
            ftkit.fully_shard(manager, model, mesh=mesh)
        replica = model if mesh else ftkit.DistributedDataParallel(manager, model)
        optimizer, schedule = adam(model)
        manager.register_state({"model": model, "optimizer": optimizer, "schedule": schedule})
        steps = ftkit.Optimizer(manager, optimizer)
        batch = BATCH // (mesh.size() if mesh else 1)
        for rows in ftkit.DataLoader(manager, range(SIZE), batch, epochs=EPOCHS, mesh=mesh):
            steps.zero_grad()
            replica(rows)["loss"].backward()
            steps.step()
            schedule.step()
        return model.result() | {"step": manager.current_step()}


def frozen_sharded(path, resume):
    """Train the same model on groups of two ranks. It is resumed on one rank, so it is sharded anew."""
    alone = {} if "MASTER_ADDR" in os.environ else {"store": dist.HashStore(), "rank": 0, "world_size": 1}
    dist.init_process_group("gloo", **alone)
    try:
        return frozen(path, resume, init_device_mesh("cpu", (dist.get_world_size(),)))
    finally:
        dist.destroy_process_group()


KINDS = {
    **programs.KINDS,
    **loaders.KINDS,
    **planned.KINDS,
    **declared.KINDS,
    "frozen": frozen,
    "frozen_sharded": frozen_sharded,
}
del KINDS["transport"], KINDS["sharded"]


def settings(stored):
    """Return the variables with which a program resumes from `checkpoints` in its working directory."""
    name = f"{stored.parents[1].name}-{stored.name}"
    found = {"JOB": name, "CHECKPOINT_DIR": "checkpoints", "LEASE_TTL": "20"}
    if stored.name == "transformers":  # The Trainer plans its number of steps for the expected replicas.
        found |= {"EXPECTED_REPLICAS": "2", "JOIN_TIMEOUT": "0.1"}
    if stored.name in planned.KINDS:
        found |= {"PLANNED_BATCH": "1", "EXPECTED_REPLICAS": "2", "JOIN_TIMEOUT": "0.1"}
    if stored.name == "stored_plan":  # Only the checkpoint says that the job has planned two ranks.
        found["PLANNED_BATCH"] = "1"
    return {f"FTKIT_{name}": value for name, value in found.items()}


def run(kind):
    """Run a program, which resumes only if ftkit makes it. Its own checkpoint goes to a scratch folder."""
    with tempfile.TemporaryDirectory() as scratch:
        return KINDS[kind](Path(scratch, "checkpoint"), resume=False)


def record_directory(stored, etcd):
    """Store a directory as a power cut leaves it, its export, and the result of resuming from it."""
    kind, directory = stored.name, stored / "checkpoints"
    ranks = "--nproc-per-group 2" if kind == "frozen_sharded" else ""
    every = 1 if kind in ("diloco", "local_sgd") else 2
    env = {**os.environ, **settings(stored), "PYTHONPATH": str(ROOT)}
    with tempfile.TemporaryDirectory() as scratch:
        flags = f"--groups 2 --min-replicas 2 {ranks} --checkpoint-keep 0".split()
        Path(scratch, "train.py").write_text(SCRIPT.format(kind=kind))
        command = [*FTKIT, "launch", *flags, f"--checkpoint-every={every}", "--", "train.py"]
        subprocess.run(command, cwd=scratch, env=env, check=True)
        shutil.copytree(Path(scratch, "checkpoints"), directory)
    for folder in directory.glob("step-*"):
        if int(folder.name.split("-")[1]) > 2 * every:  # The second checkpoint is from the second epoch.
            shutil.rmtree(folder)
    subprocess.run([*FTKIT, "checkpoint", "export", directory, stored / "exported.safetensors"], check=True)
    with tempfile.TemporaryDirectory() as scratch:
        shutil.copytree(directory, Path(scratch, "checkpoints"))
        os.chdir(scratch)
        os.environ.update(settings(stored), FTKIT_ETCD=etcd.url, FTKIT_REPLICA_ID="a")
        (stored / "resumed.json").write_text(json.dumps(run(kind)) + "\n")
        os.chdir(ROOT)
        for name in (*settings(stored), "FTKIT_ETCD", "FTKIT_REPLICA_ID"):
            del os.environ[name]


SCRIPT = """
import time, torch
from tests.compat.directories import Net, run
# Slow steps let each checkpoint finish before the next one is due.
torch.nn.modules.module.register_module_forward_pre_hook(lambda m, _: time.sleep(0.3 * isinstance(m, Net)))
run({kind!r})
"""


CRASHING = """
import itertools, os, sys, time, torch
from tests.compat.directories import Net, run
steps = itertools.count()
def before_forward(module, _):
    if isinstance(module, Net):
        time.sleep(0.5)
        if next(steps) == 5:
            os.kill(os.getpid(), 9) if sys.argv[1] == "kill" else {}["label"]
torch.nn.modules.module.register_module_forward_pre_hook(before_forward)
run("frozen")
"""
SNAPSHOTS = {
    "FTKIT_CHECKPOINT_DIR": "checkpoints",
    "FTKIT_SNAPSHOT_DIR": "snapshots",
    "FTKIT_SNAPSHOT_INTERVAL": "0.01",
    "FTKIT_REPLICA_ID": "a",
    "FTKIT_LEASE_TTL": "20",
}


def parts_in(folder):
    """Return where a program in the working directory `folder` keeps its snapshots."""
    return HostParts(str(folder / "snapshots"), str((folder / "checkpoints").resolve()), "a").root


def record_crashes(stored, etcd):
    """Store what a replica leaves after two failures, its report, and the result of resuming from it."""
    env = SNAPSHOTS | {"FTKIT_ETCD": etcd.url, "FTKIT_JOB": f"{stored.parent.name}-crashes"}
    with tempfile.TemporaryDirectory() as scratch, mock.patch.dict(os.environ, env, PYTHONPATH=str(ROOT)):
        os.chdir(scratch)
        for how in ("raise", "kill"):  # The keeper shares the pipes, so this also waits for its last events.
            subprocess.run([sys.executable, "-c", CRASHING, how], capture_output=True, check=False)
        shutil.copytree("checkpoints", stored / "checkpoints")
        shutil.copytree(parts_in(Path(scratch)), stored / "parts")
        expected = {
            "folder": HostParts("", "s3://bucket/run", "a").root.name,
            "report": json.loads(subprocess.check_output([*FTKIT, "report", "--json", "checkpoints"])),
            "resumed": run("frozen"),
        }
        (stored / "expected.json").write_text(json.dumps(expected) + "\n")
        os.chdir(ROOT)


def record_job(release, etcd):
    """Store the journals of a job, and the last value of each etcd key that it has had."""
    keys = {}
    script = "--steps 8 --width 16 --layers 1 --text-bytes 20000 --log-samples --hash-every 2 --step-time 1"
    with tempfile.TemporaryDirectory() as scratch, Etcd(EtcdSettings(endpoints=(etcd.url,))) as client:
        flags = f"--groups 2 --min-replicas 2 --job stored --etcd {etcd.url} --checkpoint-dir checkpoints"
        train = [ROOT / "examples/train_lm.py", *script.split(), "--log-jsonl", release / "journal"]
        with subprocess.Popen([*FTKIT, "launch", *flags.split(), "--", *train], cwd=scratch) as job:
            is_over = False
            while not is_over:
                time.sleep(0.1)
                is_over = job.poll() is not None
                found = (
                    item for item in client.list("/ftkit/stored/")[0] if "/timeline-log/" not in item.key
                )
                keys |= {item.key: json.loads(item.value) for item in found if item.value}
    assert job.returncode == 0
    keys["/ftkit/stored/config"]["token"] = "example"
    (release / "etcd.json").write_text(json.dumps(keys, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    release = Path(sys.argv[1]).resolve()
    with tempfile.TemporaryDirectory() as data, EtcdServer(data_dir=Path(data, "etcd")) as server:
        for name in sys.argv[2:] or ["job", "crashes", *KINDS]:
            if name == "job":
                record_job(release, server)
            elif name == "crashes":
                record_crashes(release / name, server)
            else:
                record_directory(release / "directories" / name, server)
