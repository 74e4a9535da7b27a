"""Let an unchanged script log its commits and its final weights. This runs in the script's process."""

import faulthandler
import json
import os
import time
from pathlib import Path

import torch
from torch.distributed.tensor import DTensor

HANG_S = 75
"""A process that commits no step for this long writes the stacks of its threads to a file `PID.stacks`."""
SLOW = Path("slow")
"""While this file exists, the job trains slowly enough to outlive its faults."""


def follow():
    """Let each manager of this process log its commits to a file `PID.commits`."""
    import ftkit

    create = ftkit.Manager.__init__
    stacks = os.open(f"{os.getpid()}.stacks", os.O_WRONLY | os.O_CREAT)
    faulthandler.enable(stacks)
    faulthandler.dump_traceback_later(HANG_S, file=stacks)

    def note(manager):
        faulthandler.dump_traceback_later(HANG_S, file=stacks)
        members = len(manager.members())
        entry = {"replica": manager.replica_id, "step": manager.current_step(), "members": members}
        with Path(f"{os.getpid()}.commits").open("a") as file:
            print(json.dumps(entry | {"at": time.monotonic()}), file=file)
        if SLOW.exists():
            time.sleep(0.1 if members == manager.settings.expected_replicas else 1)

    def create_and_follow(manager, *arguments, **settings):
        create(manager, *arguments, **settings)
        manager.on_commit(lambda: note(manager))

    ftkit.Manager.__init__ = create_and_follow


def save_weights(model):
    """Write the whole weights to a file `PID.weights`."""
    weights = (one.full_tensor() if isinstance(one, DTensor) else one for one in model.parameters())
    torch.save([weight.detach().cpu() for weight in weights], f"{os.getpid()}.weights")
