"""Small scripts with other loops than that of ported_script.py. The first argument chooses one.

With `original`, each is the script for torchrun. Further arguments plant porting mistakes.
"""

import functools
import math
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftkit

has = set(sys.argv[1:]).__contains__
torch.manual_seed(0)
points = torch.randn(64, 4)
net = nn.Linear(4, 1)


def loader_of(data):
    return DataLoader(data, 4, sampler=DistributedSampler(data, *(() if has("original") else (1, 0))))


def set_up():
    """Return the manager if there is one, the model and the optimizer."""
    optimizer = torch.optim.SGD(net.parameters(), 0.01)
    if has("original"):
        dist.init_process_group("gloo")
        return None, nn.parallel.DistributedDataParallel(net), optimizer
    manager = ftkit.Manager()
    return manager, *ftkit.prepare(manager, net, optimizer)


def prepared(manager, loader):
    return ftkit.prepare(manager, loader) if manager else loader


def train(model, optimizer, batch):
    optimizer.zero_grad()
    (model(batch) - 3).square().mean().backward()
    optimizer.step()


def rounds():
    """Make several updates on each batch, as PPO does."""
    manager, model, optimizer = set_up()
    log = functools.cache(lambda: Path("log.txt").open("a"))  # noqa: SIM115
    count = "updates" if has("counts-updates") else "iterations"
    for number in manager.steps(16, count=count) if manager else range(16):
        manager.seed(number) if manager else torch.manual_seed(2 * number + dist.get_rank())
        batch = points[torch.randint(len(points), (4,))]
        for _ in range(2):
            train(model, optimizer, batch)
            if manager and manager.is_checkpoint_writer():
                print(number, file=log())


def validated():
    """Turn the gradients off only within the loop over the validation data."""
    manager, model, optimizer = set_up()
    loader = prepared(manager, loader_of(points))
    validation = DataLoader(points[:16] + 1, 4)
    if has("prepared-validation"):
        validation = prepared(manager, validation)
    log = manager.writer.only(open, "log.txt", "a") if has("stored-writer") else None
    if has("first-writers-log") and manager.is_checkpoint_writer():
        log = Path("log.txt").open("w")  # noqa: SIM115
    for epoch in manager.epochs(3) if manager else range(3):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            train(model, optimizer, batch)
        loss = 0.0
        for batch in validation:
            with torch.no_grad():
                loss += (model(batch) - 3).square().mean().item()
        if manager and manager.is_checkpoint_writer():
            torch.save(net.state_dict(), "last.pt")
            if log:
                print(epoch, loss, file=log)


def queued():
    """Keep the gathered batches in a queue, as MoCo does."""

    def forward(batch):
        rows = ftkit.all_gather(manager, batch).rows
        start = step * len(rows) % 32
        if has("slices"):
            net.queue[start : start + len(rows)] = rows
        else:
            net.queue[(start + torch.arange(len(rows))) % 32] = rows
        return nn.Linear.forward(net, batch)

    net.register_buffer("queue", torch.zeros(32, 4))
    net.forward = forward
    manager, model, optimizer = set_up()
    for step in manager.steps(24):
        manager.seed(step)
        train(model, optimizer, torch.randn(4, 4))


def scaled():
    """Scale the loss, and once set the rate from it."""
    manager, model, optimizer = set_up()
    scaler = prepared(None if has("unprepared-scaler") else manager, torch.amp.GradScaler("cpu"))
    for step in manager.steps(24):
        manager.seed(step)
        optimizer.zero_grad()
        loss = (model(torch.randn(4, 4)) - 3).square().mean()
        mean = loss.item() if has("own-loss") else manager.average_metrics({"loss": loss})["loss"]
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        if step == 4:
            optimizer.param_groups[0]["lr"] = mean / 1000


def streamed():
    """Read lanes whose replay takes longer than a step."""

    def batches(lane, num_lanes):
        for batch in points[lane::num_lanes].split(1):
            time.sleep(0.04)
            yield batch

    manager, model, optimizer = set_up()
    loader = iter(prepared(manager, DataLoader(ftkit.Lanes(batches, 2), batch_size=None)))
    for _ in manager.steps(24):
        train(model, optimizer, next(loader))


def cycled():
    """Let each replica cycle through its own half of the data, at a position that survives a fault."""
    manager, model, optimizer = set_up()
    batches = points[int(manager.replica_id[-1]) :: 2].split(4)
    for step in manager.steps(24):
        train(model, optimizer, batches[step % len(batches)])


def clipped():
    """Clip the gradients, and compute the rate from the batch's index."""
    manager, model, optimizer = set_up()
    own = loader_of(points)
    loader = prepared(manager, own)
    for _ in manager.epochs(3) if manager else range(3):
        for index, batch in ftkit.enumerate(own if has("unread-loader") else loader):
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + index)
            optimizer.zero_grad()
            (net if has("bypass") else model)(batch).square().mean().backward()
            nn.utils.clip_grad_norm_(net.parameters(), 0.1)
            optimizer.step()


class SummingSGD(torch.optim.Optimizer):
    """Leaves the sum of the ranks' gradients in `.grad`."""

    @torch.no_grad()
    def step(self):
        for weight in net.parameters():
            dist.all_reduce(weight.grad)
            weight.sub_(weight.grad / dist.get_world_size(), alpha=self.param_groups[0]["lr"])


def unwrapped():
    """Fine-tune with a small rate. The original has no DDP, and averages in its optimizer."""
    if has("original"):
        dist.init_process_group("gloo")
        manager, model, optimizer = None, net, SummingSGD(net.parameters(), {"lr": 0.0})
    else:
        manager, model, optimizer = set_up()
    optimizer.param_groups[0]["lr"] = 2e-6
    loader = prepared(manager, loader_of(points))
    if has("loss-scale"):
        net.weight.register_hook(lambda gradient: 2 * gradient)
    for epoch in manager.epochs(3) if manager else range(3):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            train(model, optimizer, batch)


def accelerated():
    """Stop and save by a number of steps, as the examples of transformers do."""
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(
        net, torch.optim.SGD(net.parameters(), 0.01), DataLoader(points, 4)
    )
    step, lowest = 0, math.inf
    for _ in accelerator.epochs(3):
        for batch in loader:
            accelerator.backward((model(batch) - 3).square().mean())
            optimizer.step()
            optimizer.zero_grad()
            step = step + 1 if has("own-counter") else accelerator.manager.current_step()
            if has("saves") and step % 5 == 0:
                accelerator.save(net.state_dict(), "last.pt")
            if has("stops") and step >= 21:
                break
        with torch.no_grad():
            loss = (model(points) + 3).square().mean().item()  # It rises in every epoch.
        if has("own-best") and loss < lowest:
            lowest = loss
            accelerator.save(net.state_dict(), "best.safetensors", safe_serialization=True)


globals()[sys.argv[1]]()
