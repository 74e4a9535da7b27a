"""Run train.py on three workers of Ray Train. The arguments are `max_failures` and the settings as JSON.

A worker does not begin while the file `hold` exists, and calls `ray.kill` on itself when `ray-kill` appears.
While the file `broken` exists, the last worker fails as it would on a broken GPU.
"""

import json
import os
import sys
import threading
import time
from pathlib import Path

import ray
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer

from ftkit.errors import ReplicaSick
from ftkit.ray import WORKER_ENV, FtkitConfig
from tests.deploy import train

FOLDER = Path.cwd()


def kill_on_request():
    while not (FOLDER / "ray-kill").exists():
        time.sleep(0.01)
    ray.kill(ray.get_runtime_context().current_actor)


def work():
    if not (FOLDER / "ray-kill").exists():
        threading.Thread(target=kill_on_request, daemon=True).start()
    while (FOLDER / "hold").exists():
        time.sleep(0.1)
    if (FOLDER / "broken").exists() and ray.train.get_context().get_world_rank() == 2:
        if (FOLDER / "broken").read_text() == "sick":
            raise ReplicaSick("bad gradients")
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    os.chdir(FOLDER)
    train.main()


TorchTrainer(
    work,
    torch_config=FtkitConfig(etcd="127.0.0.1:2379", **json.loads(sys.argv[2])),
    scaling_config=ScalingConfig(num_workers=3),
    run_config=RunConfig(
        storage_path=str(FOLDER),
        failure_config=FailureConfig(max_failures=int(sys.argv[1])),
        worker_runtime_env=WORKER_ENV,
    ),
).fit()
