"""Kill the second of two replicas once, and record what an unchanged script compiles and trains."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

import torch
from torch._dynamo.utils import counters

import ftkit

KILL_AFTER = 5
PAUSE_S = 0.5
"""How long a step without the victim lasts at least, so that a short job outlives the restart."""


def follow(*, kills: bool) -> None:
    """Let each manager of this process log its commits to a file `PID.commits`."""
    create = ftkit.Manager.__init__

    def note(manager: ftkit.Manager) -> None:
        members = len(manager.members())
        entry = {"members": members, "graphs": counters["aot_autograd"]["ok"]}
        with Path(f"{os.getpid()}.commits").open("a") as file:
            print(json.dumps(entry), file=file)
        is_due = kills and manager.current_step() == KILL_AFTER
        if is_due and os.environ["FTKIT_REPLICA_INDEX"] == "1":
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if members == 1:
            Path("absent").touch()
            _await("restarted")
            time.sleep(PAUSE_S)

    def create_and_follow(manager: ftkit.Manager, *arguments: object, **settings: object) -> None:
        if Path("killed").exists():
            _await("absent")
        create(manager, *arguments, **settings)
        manager.on_commit(lambda: note(manager))
        if Path("killed").exists():
            Path("restarted").touch()

    ftkit.Manager.__init__ = create_and_follow


def save(model: torch.nn.Module) -> None:
    """Write the final weights to a file `PID.weights`."""
    torch.save([weight.detach().cpu() for weight in model.parameters()], f"{os.getpid()}.weights")


def _await(name: str) -> None:
    while not Path(name).exists():
        time.sleep(0.01)
