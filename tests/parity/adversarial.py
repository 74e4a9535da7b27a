"""A small GAN, for the situations in which two optimizers take turns on each batch."""

import torch
from torch import nn

import ftkit
from tests.parity.parts import X, Y, mlp, sgd


class Adversaries(nn.Module):
    """The generator is trained first. The critic is registered first, so that `watch_backward` picks it."""

    def __init__(self):
        super().__init__()
        self.critic, self.generator = mlp(), mlp()

    def optimizers_and_schedules(self):
        optimizers = [torch.optim.Adam(self.generator.parameters(), 0.02), sgd(self.critic.parameters())]
        return optimizers, [torch.optim.lr_scheduler.ExponentialLR(each, 0.97) for each in optimizers]

    def generator_loss(self, rows):
        return self.critic(self.generator(X[rows])).sigmoid().mean()

    def critic_loss(self, rows):
        return self.critic(torch.cat([Y[rows], -self.generator(X[rows]).detach()])).sigmoid().mean()

    def train_on(self, run, batch, backward, optimizers, schedules, schedule_steps=1):
        """Make both updates of a batch in a script's own loop."""
        step = schedules[0].state_dict()["last_epoch"] // schedule_steps
        run.reached("before_forward", step)
        losses = (self.generator_loss, self.critic_loss)
        for optimizer, schedule, loss in zip(optimizers, schedules, losses, strict=True):
            if optimizer is optimizers[1]:
                run.reached("between_optimizers", step)
                run.watch_backward(self, step)
            optimizer.zero_grad()
            for rows in ftkit.parts(batch):
                backward(loss(rows))
            optimizer.step()
            schedule.step()
