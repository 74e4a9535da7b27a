"""Two models that take turns on each batch, with each kind of loader."""

import torch

import ftkit

SAMPLES = torch.arange(1.0, 7.0)[:, None]
LOADERS = {
    "prepared": lambda manager: ftkit.prepare(manager, torch.utils.data.DataLoader(SAMPLES)),
    "ftkit": lambda manager: ftkit.DataLoader(manager, SAMPLES, shuffle=False),
}


class Turns:
    """Two models that take turns. Each one's weight is the sum of the samples on which it has trained."""

    def __init__(self, manager, fails_at=None, num_models=2):
        self.manager, self.fails_at, self.num_updates = manager, fails_at, 0
        self.nets = [torch.nn.Linear(1, 1, bias=False) for _ in range(num_models)]
        for net in self.nets:
            torch.nn.init.zeros_(net.weight)
        self.pairs = [ftkit.prepare(manager, n, torch.optim.SGD(n.parameters(), lr=1)) for n in self.nets]

    def update(self, turn, batch):
        model, optimizer = self.pairs[turn]
        optimizer.zero_grad()
        (-model(batch)).sum().backward()
        if self.num_updates == self.fails_at:
            self.manager.report_error(RuntimeError("on purpose"))
        optimizer.step()
        self.num_updates += 1
        assert self.num_updates < 300, "the loop repeats a batch forever"

    def sums(self):
        return [net.weight.item() for net in self.nets]


def by_epochs(manager, loader):
    for _ in manager.epochs(2):
        yield from loader
