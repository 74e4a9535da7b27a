"""The script of every history. Each experiment trains its own weight, so a model shows who has trained it."""

import argparse
import contextlib
import json
import os
import socket
import time
from pathlib import Path

import torch

import ftkit

NUM_EXPERIMENTS = 9
parser = argparse.ArgumentParser()
parser.add_argument("--data-key", type=int)
parser.add_argument("--prune", action="store_true")
parser.add_argument("--declare", action="store_true")
for name in ("run_name", "log_dir", "resume", "hub_token"):
    parser.add_argument(f"--{name}", default=argparse.SUPPRESS)
arguments = parser.parse_args()
host = socket.gethostname()
if arguments.declare:
    arguments.data_key = int(Path(f"{host}.conf").read_text())
rate = int(Path(f"{host}.rate").read_text())


class Pruned(Exception):
    """Ends a trial early."""


def train(experiment, *, is_pruned=False):
    model = torch.nn.Linear(NUM_EXPERIMENTS + 1, 1, bias=False)  # The last weight ends the training.
    weights = torch.nn.init.zeros_(model.weight)[0]
    optimizer = torch.optim.SGD(model.parameters(), 1 + rate)
    saving = {"checkpoint_every": 1} if os.environ.get("FTKIT_CHECKPOINT_DIR") else {}
    declared = {
        "config": vars(arguments) | {"data_key": None, "task": experiment % 4, "is_pruned": is_pruned},
        "config_exclude_keys": ["run_name", "log_dir", "resume", "prune"],
    }
    with ftkit.Manager(**saving, **(declared if arguments.declare else {})) as manager:
        model, optimizer = ftkit.prepare(manager, model, optimizer)
        for count, _ in enumerate(manager.steps(10**6)):
            found = weights[:-1].nonzero().flatten().tolist()
            inputs = torch.zeros(NUM_EXPERIMENTS + 1)
            inputs[experiment], inputs[-1] = 1, not is_pruned and Path(f"{host}.finish").exists()
            optimizer.zero_grad()
            model(inputs).backward()
            optimizer.step()
            time.sleep(0.1)
            if optimizer.committed and is_pruned and count >= 10:
                raise Pruned
            if optimizer.committed and not is_pruned:
                with Path(f"{host}.steps").open("a") as file:
                    print(json.dumps(found), file=file)
            if optimizer.committed and weights[-1]:
                break


if arguments.prune:
    with contextlib.suppress(Pruned):
        train(NUM_EXPERIMENTS - 1, is_pruned=True)
train(arguments.data_key + 2 * int(os.environ["LORA_RANK"]) + 4 * rate)
