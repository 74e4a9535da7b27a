"""A plain script on one replica, which records the samples of its committed steps."""

from contextlib import suppress

import torch

import ftkit


class Crash(Exception):
    pass


class Script:
    """Prepares a model and a loader, and crashes after a checkpoint at step `stop`."""

    def __init__(self, loader, *, stop=None, fails=(), **settings):
        self.manager = settings.get("manager") or ftkit.Manager(alone=True, **settings)
        model = torch.nn.Linear(1, 1)
        parts = model, torch.optim.SGD(model.parameters(), lr=0.0)
        self.model, self.optimizer = ftkit.prepare(self.manager, *parts)
        self.loader = ftkit.prepare(self.manager, loader(self.manager) if callable(loader) else loader)
        self.stop, self.fails = stop, set(fails)
        self.seen = []

    def train(self, batch):
        self.optimizer.zero_grad()
        self.model(batch.float()[:, None]).mean().backward()
        if self.manager.current_step() in self.fails:
            self.fails.remove(self.manager.current_step())
            self.manager.report_error(RuntimeError("on purpose"))
        self.optimizer.step()
        if self.optimizer.committed:
            self.seen += batch.tolist()
            if self.manager.current_step() == self.stop:
                assert self.manager.save_checkpoint()
                raise Crash

    def run(self, epochs=2, *, before=lambda loader: None, head=lambda loader, epoch: None, wrap=iter):
        with suppress(Crash), self.manager:
            before(self.loader)
            for epoch in self.manager.epochs(epochs):
                head(self.loader, epoch)
                for batch in wrap(self.loader):
                    self.train(batch)
        return self.seen
