"""One rank that trains the benchmark's model with FSDP2, and resumes from the newest `dcp.async_save`."""

from __future__ import annotations

import fcntl
import itertools
import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import async_save
from torch.utils.data import DistributedSampler

from ftkit.lab.bench.comparison.storage import URL
from ftkit.lab.bench.comparison.workload import Workload


def wait_for_place() -> None:
    """Block a torchrun agent until it holds one of two locks, which a host keeps until it is lost.

    A spare that waits in torchrun's own rendezvous causes a restart whenever a heartbeat is late.
    """
    for place in itertools.cycle([os.open(f"../place-{node}", os.O_CREAT) for node in range(2)]):
        with suppress(BlockingIOError):
            fcntl.flock(place, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        time.sleep(0.05)


def state_of(work: Workload) -> dict[str, Any]:
    """Return the sharded state, under the names of the arguments of `set_state_dict`."""
    names = "model_state_dict", "optim_state_dict"
    return dict(zip(names, get_state_dict(work.model, work.optimizer), strict=True))


def main() -> None:
    """Train, and log each step. Two folders take turns, and an empty file marks each complete checkpoint."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The agent's handler would not end a blocked collective.
    work = Workload()
    every, folder = work.flags["checkpoint_every_steps"], Path(work.flags["journal"]).parent
    savers = dist.new_group()
    if step := max((int(mark.stem) for mark in folder.glob("*.saved")), default=0):
        load(state := state_of(work), checkpoint_id=f"{URL}/{step // every % 2}")
        set_state_dict(work.model, work.optimizer, **state)
    saving: Any = None
    for batch in work.batches(DistributedSampler(work.dataset), first_epoch=step):
        loss = work.train(work.model, work.optimizer, batch)
        step += 1
        work.log(step, dist.get_world_size(), loss)
        if step % every == 0:
            if saving is not None:
                saving.result()
            url, mark = f"{URL}/{step // every % 2}", folder / f"{step}.saved"
            saving = async_save(state_of(work), checkpoint_id=url, process_group=savers)
            saving.add_done_callback(lambda done, mark=mark: done.exception() or mark.touch())


if __name__ == "__main__":
    main()
