"""Run one situation in this process, as a replica of ftkit or as a rank of the oracle."""

from __future__ import annotations

import atexit
import importlib
import json
import logging
import os
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook

CONNECTING_S = 0.5
"""The pause after each step in which the members may be connecting to a returned replica."""
_GROUPS: list[dist.ProcessGroup] = []


@dataclass
class Run:
    """What a situation knows about the process that runs it."""

    ftkit: bool
    """False in the oracle."""
    size: int
    index: int
    """The oracle's rank, or the rank in the whole job, which is the same after a restart."""
    name: str
    """Names the files of this process."""
    kill: dict | None
    layout: str
    is_planned: bool = False
    """Whether the job has `planned_batch`, and trains on while a replica is absent."""
    follows_advice: bool = False
    """Whether a script that this setting refuses makes the change that the error advises."""

    @property
    def is_sharded(self) -> bool:
        """Whether this process uses FSDP2. An oracle of one process does not."""
        return self.layout == "fsdp" and self.size > 1

    def reached(self, moment: str, step: int) -> None:
        """Record the progress, and send SIGKILL to this process if the test has planned that here."""
        with Path(f"{self.name}.steps").open("a") as file:
            print(step, file=file)
        if self.kill == {"victim": self.index, "moment": moment, "step": step}:
            os.kill(os.getpid(), signal.SIGKILL)

    def record_rate(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Record the learning rate of an update."""
        if type(optimizer).__module__.startswith("torch.optim") and not torch.compiler.is_compiling():
            with Path(f"{self.name}.rates").open("a") as file:
                print(float(optimizer.param_groups[0]["lr"]), file=file)

    def watch_backward(self, model: torch.nn.Module, step: int) -> None:
        """Reach the moment `in_backward` when the first trained parameter gets its gradient."""
        if self.kill == {"victim": self.index, "moment": "in_backward", "step": step}:
            first = next(p for p in model.parameters() if p.requires_grad)
            hook = first.register_post_accumulate_grad_hook if self.is_sharded else first.register_hook
            hook(lambda _: self.reached("in_backward", step))


def follow_commits(run: Run) -> None:
    """Record the members of each step. After a step that has lacked one, give the victim time to return."""
    import ftkit

    create = ftkit.Manager.__init__

    def note(manager: ftkit.Manager) -> None:
        ranks = len(manager.members()) * manager.settings.group_world_size
        with Path(f"{run.name}.commits").open("a") as file:
            print(ranks, file=file)
        if ranks < run.size:
            while not Path("back").exists():
                time.sleep(0.01)
            time.sleep(CONNECTING_S)

    def create_and_follow(manager: ftkit.Manager, *arguments: object, **settings: object) -> None:
        create(manager, *arguments, **settings)
        manager.on_commit(lambda: note(manager))

    ftkit.Manager.__init__ = create_and_follow


def flatten(value: object, name: str = "") -> dict[str, dict]:
    """Turn nested results into lists of numbers by name, which the test can read without torch."""
    if isinstance(value, dict):
        return {k: v for key, part in value.items() for k, v in flatten(part, f"{name}/{key}").items()}
    value = value.full_tensor() if isinstance(value, DTensor) else value
    tensor = torch.as_tensor(value).detach().to_dense().resolve_conj()
    numbers = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    return {name: {"type": f"{tensor.dtype}{[*tensor.shape]}", "values": numbers.double().flatten().tolist()}}


def main(order: dict) -> None:
    os.chdir(order["folder"])
    run = Run(**order["run"])
    warnings = logging.FileHandler(f"{run.name}.warnings")
    warnings.setLevel(logging.WARNING)
    logging.getLogger("ftkit").addHandler(warnings)
    if not run.ftkit and run.size > 1:
        dist.init_process_group("gloo", Path("store").resolve().as_uri(), world_size=run.size, rank=run.index)
        # If a situation destroys the group, DDP's reducer would drop the last reference while it holds the
        # GIL. It would then wait forever for a thread of gloo that needs the GIL to free the last all-reduce.
        _GROUPS.append(dist.group.WORLD)
    elif run.is_sharded:
        dist.init_process_group("gloo")
    if run.is_planned:
        follow_commits(run)
    function = getattr(importlib.import_module(order["module"]), order["function"])
    register_optimizer_step_post_hook(run.record_rate)
    torch.set_default_dtype(torch.float64)
    torch.manual_seed(0)
    result = Path(f"{run.name}.partial")
    result.write_text(json.dumps(flatten(function(run, **order["arguments"]))))
    result.rename(f"{run.name}.json")
    if not run.ftkit:
        time.sleep(
            300
        )  # The other rank may still need this one. The test kills both when it has the results.
    # Unloading the frameworks would take longer than the training did.
    atexit._run_exitfuncs()
    os._exit(0)


if __name__ == "__main__":
    main(json.loads(sys.argv.pop()))  # The arguments that remain describe the experiment.
