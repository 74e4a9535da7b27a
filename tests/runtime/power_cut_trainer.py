"""A plain loop with a fixed global batch size, which test_power_cuts kills again and again.

It prints the samples of each attempt at a step before the commit vote, so a kill cannot hide a step.
"""

from __future__ import annotations

import argparse

import torch
from trainer import run, say

import ftkit

SAMPLES, BATCH = 120, 12


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until")
    parser.add_argument("--steps", type=int, default=10**9)
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    # The weights are large enough to be copied in the background.
    model = torch.nn.Sequential(torch.nn.Linear(8, 2048), torch.nn.Tanh(), torch.nn.Linear(2048, 8)).double()
    data = torch.randn(SAMPLES, 8).double()
    inner = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    with ftkit.Manager(state={"model": model, "optimizer": inner}) as manager:
        manager.on_event(lambda event: say(event=event.kind, step=event.step))
        net = ftkit.DistributedDataParallel(manager, model)
        optimizer = ftkit.Optimizer(manager, inner, [torch.optim.lr_scheduler.ExponentialLR(inner, 0.999)])
        dataset = torch.utils.data.TensorDataset(torch.arange(SAMPLES), data)
        loader = ftkit.DataLoader(manager, dataset, BATCH, global_batch_size=BATCH)
        for batches in loader:
            optimizer.zero_grad()
            samples = []
            for indices, batch in batches:
                samples += indices.tolist()
                ((net(batch) - batch.sin()).square().mean() * loader.loss_scale).backward()
            say(attempt=manager.current_step() + 1, samples=samples)
            optimizer.step()
            if manager.current_step() >= args.steps:
                break
        say(done=True, weights=torch.cat([p.detach().flatten()[:64] for p in model.parameters()]).tolist())


if __name__ == "__main__":
    run(main)
