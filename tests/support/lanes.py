"""A rank that reads lanes, and an endless lane."""

import random

import numpy as np
import torch
from torch.utils.data import DataLoader

from ftkit.core.place import Place
from ftkit.data.lanes.source import LanedSource

ME = ("a", 0)


class Rank:
    """The only rank of a job, which may continue from the state of an earlier one."""

    def __init__(self, lanes, size=2, after=None, resumes=False, **options):
        self.source = LanedSource(DataLoader(lanes, size, **options), lambda own: [own], lambda *_: None)
        if after is not None:
            self.source.load(after.source.save(), is_resume=resumes)
        self.trained = [*after.trained] if after else []

    def train(self, steps=10**6, epoch=0):
        try:
            for _ in range(steps):
                _, served, is_last, batches, *_ = self.source.deal(Place(epoch), [ME], ME)
                assert served == [0]
                batch = batches[0]
                self.source.settle(Place(epoch, index=1), {"a"})
                self.trained += (batch["cls"] if isinstance(batch, dict) else batch).tolist()
                if is_last:
                    break
        finally:
            self.source.close()
        return self


class Counting:
    """An endless lane that can seek. With `ahead`, its state leaves out a buffer."""

    reads = 0

    def __init__(self, lane, num_lanes, ahead=0, extra=None):
        self.at, self.ahead, self.extra = 0, ahead, extra

    def state_dict(self):
        return {"at": self.at + self.ahead, "extra": self.extra}

    def load_state_dict(self, state):
        self.at = state["at"]

    def __iter__(self):
        while True:
            Counting.reads += 1
            self.at += 1
            yield torch.tensor([self.at, random.random(), np.random.rand(), torch.rand(())])
