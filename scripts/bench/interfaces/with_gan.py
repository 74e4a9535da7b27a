"""A GAN, whose generator is the model of the other scripts."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.nn.functional import softplus
from torch.nn.parallel import DistributedDataParallel

import ftkit
from scripts.bench.interfaces.loop import parts
from scripts.bench.interfaces.task import WIDTH, WITH_FTKIT
from scripts.bench.interfaces.with_plain import Plain


class Gan(Plain):
    """A loop that updates a small critic and then the generator. Both updates together count as a step."""

    def __init__(self) -> None:
        super().__init__()
        self.critic = nn.Sequential(nn.Linear(WIDTH, 256), nn.ReLU(), nn.Linear(256, 1))
        optimizer = torch.optim.Adam(self.critic.parameters(), lr=1e-5)
        self.state |= {"critic": self.critic, "critic_optimizer": optimizer}
        if WITH_FTKIT:
            self.shared_critic, self.critic_optimizer = ftkit.prepare(self.manager, self.critic, optimizer)
        else:
            self.shared_critic = DistributedDataParallel(self.critic)
            self.critic_optimizer = optimizer

    def update(self, batch: Any) -> None:
        """Train the critic and the generator on the same batch."""
        self.critic.requires_grad_(True)
        self.critic_optimizer.zero_grad()
        for part in parts(batch):
            with torch.no_grad():
                fakes = self.model(**part)["vectors"]
            real, fake = self.shared_critic(torch.stack([part["labels"], fakes]))
            self.backward((softplus(-real) + softplus(fake)).mean())
        self.critic_optimizer.step()

        self.critic.requires_grad_(False)
        self.optimizer.zero_grad()
        for part in parts(batch):
            self.backward(softplus(-self.critic(self.model(**part)["vectors"])).mean())
        self.optimizer.step()


if __name__ == "__main__":
    Gan().run()
