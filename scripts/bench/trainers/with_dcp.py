"""One rank that trains with FSDP2, and resumes from the newest `dcp.async_save`."""

from __future__ import annotations

import fcntl
import itertools
import os
import signal
import time
from contextlib import suppress
from typing import Any

import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import async_save

from scripts.bench.comparison.storage import URL
from scripts.bench.trainers.base import Trainer, read_flags


def wait_for_place() -> None:
    """Block a torchrun agent until it holds one of two locks, which a host keeps until it is lost.

    A spare that waits in torchrun's own rendezvous causes a restart whenever a heartbeat is late.
    """
    for place in itertools.cycle([os.open(f"../place-{node}", os.O_CREAT) for node in range(2)]):
        with suppress(BlockingIOError):
            fcntl.flock(place, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        time.sleep(0.05)


class WithDcp(Trainer):
    """A rank that saves into two folders in turn. An empty file marks each complete checkpoint."""

    def __init__(self, flags: Any) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The agent's handler cannot end a blocked collective.
        super().__init__(flags)
        self._savers: Any = dist.new_group()
        self._saving: Any = None
        self.steps = max((int(mark.stem) for mark in flags.journal.parent.glob("*.saved")), default=0)
        if self.steps:
            load(state := self.state(), checkpoint_id=self._url())
            set_state_dict(self.model, self.optimizer, **state)
            self.position = self.steps * flags.ranks * flags.batch_size

    def state(self) -> dict[str, Any]:
        """Return the sharded state, under the names of the arguments of `set_state_dict`."""
        names = "model_state_dict", "optim_state_dict"
        return dict(zip(names, get_state_dict(self.model, self.optimizer), strict=True))

    def save(self) -> None:
        """Begin a checkpoint once the previous one is complete."""
        if self._saving is not None:
            self._saving.result()
        mark = self.flags.journal.with_name(f"{self.steps}.saved")
        self._saving = async_save(self.state(), checkpoint_id=self._url(), process_group=self._savers)
        self._saving.add_done_callback(lambda done: done.exception() or mark.touch())

    def _url(self) -> str:
        return f"{URL}/{self.steps // self.flags.checkpoint_every_steps % 2}"


if __name__ == "__main__":
    WithDcp(read_flags()).run()
