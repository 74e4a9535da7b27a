"""The training script that the tests start with each recipe, and the plain torch loop that it must equal.

Files in the working directory tell the script to fail or to finish. Each rank logs its committed steps there.
"""

import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector

import ftkit

GLOBAL_BATCH, STEPS_PER_EPOCH = 24, 50


def build():
    """Return the model, the optimizer and the data. The targets are noise, so each sample moves the model."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1, dtype=torch.float64)
        rows = torch.randn(GLOBAL_BATCH * STEPS_PER_EPOCH, 5, dtype=torch.float64)
    data = torch.utils.data.TensorDataset(torch.arange(len(rows)), rows[:, :4], rows[:, 4:])
    return model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9), data


def plain_weights():
    """Yield the weights of a single process without ftkit after each step."""
    model, optimizer, data = build()
    for _, inputs, targets in itertools.cycle(torch.utils.data.DataLoader(data, GLOBAL_BATCH)):
        optimizer.zero_grad()
        mse_loss(model(inputs), targets).backward()
        optimizer.step()
        yield parameters_to_vector(model.parameters()).tolist()


def main():
    model, optimizer, data = build()
    rank, ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
    with ftkit.Manager(state={"model": model, "optimizer": optimizer}, planned_batch=False) as manager:
        model = ftkit.DistributedDataParallel(manager, model)
        optimizer = ftkit.Optimizer(manager, optimizer)
        loader = ftkit.DataLoader(manager, data, 6, global_batch_size=GLOBAL_BATCH, shuffle=False, epochs=999)
        fault = Path(f"fault-{manager.replica_id}")
        for batches in loader:
            optimizer.zero_grad()
            time.sleep(0.2)
            if rank == ranks - 1 and fault.exists():
                code = int(fault.read_text())
                fault.unlink()
                os._exit(code)
            samples = []
            for numbers, inputs, targets in batches:
                (mse_loss(model(inputs), targets) * loader.loss_scale).backward()
                samples += numbers.tolist()
            optimizer.step()
            if not optimizer.committed:
                continue
            record = {
                "pid": os.getpid(),
                "is_standby": "ftkit.launcher.standby_rank" in sys.modules,
                "gpus": os.environ.get("CUDA_VISIBLE_DEVICES"),
                "step": manager.current_step(),
                "replicas": len(manager.members()),
                "samples": samples,
                "weights": parameters_to_vector(model.parameters()).tolist(),
            }
            with open(f"steps-{manager.replica_id}-{rank}", "a") as file:
                print(json.dumps(record), file=file)
            if manager.current_step() >= int(Path("last-step").read_text()):
                break


if __name__ == "__main__":
    main()
