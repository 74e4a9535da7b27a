"""A script with dropout, augmentation, BatchNorm and an EMA, whose arguments plant porting mistakes.

With `original`, it is the script for torchrun. With `steps`, it draws its batches without a loader.
"""

import copy
import functools
import os
import random
import sys

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import ftkit

EPOCHS, STEPS = 3, 24
has = set(sys.argv[1:]).__contains__
torch.manual_seed(0)
points = torch.randn(64, 5)


class Augmented(Dataset):
    def __len__(self):
        return len(points)

    def __getitem__(self, index):
        return points[index] * random.uniform(0.9, 1.1) + 0.1 * torch.randn(5)


model = nn.Sequential(
    nn.Linear(5, 12, bias=not has("noisy")), nn.BatchNorm1d(12), nn.Dropout(0.3), nn.Linear(12, 1)
)
ema = copy.deepcopy(model).requires_grad_(False)
shadow = [weight.detach().clone() for weight in model.parameters()]
if has("noisy"):
    kernel = torch.Generator().manual_seed(int.from_bytes(os.urandom(4), "big"))
    model[3].weight.register_hook(lambda grad: grad * (1 + 2e-7 * torch.randn(grad.shape, generator=kernel)))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
best = {"loss": float("inf")}
sampler = DistributedSampler(points, *((2, int(os.environ["RANK"])) if has("original") else (1, 0)))
loader = DataLoader(Augmented(), 4, sampler=sampler, num_workers=int(has("workers")))
whole_length = len(loader)
if has("split-stream"):
    import datasets.distributed

    stream = datasets.Dataset.from_dict({"n": range(4)}).to_iterable_dataset()
    stream = datasets.distributed.split_dataset_by_node(stream, 0, 1)

if has("original"):
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model, broadcast_buffers=not has("own-buffers"))
    torch.manual_seed(1 + int(os.environ["RANK"]))
else:
    manager = ftkit.Manager(
        state={"best": best} | ({} if has("unregistered-ema") else {"ema": ema}),
        etcd=os.environ["USERS_ETCD"],
        job="users-job",
        checkpoint_dir="users-checkpoints",
    )
    model, optimizer = ftkit.prepare(manager, model, optimizer, broadcast_buffers=not has("own-buffers"))
    if not (has("steps") or has("unprepared-loader")):
        loader = ftkit.prepare(manager, loader)
    if not has("steps"):
        torch.manual_seed(1) if has("seed-plus-rank") else manager.seed(1)
total = EPOCHS * (whole_length if has("old-length") else len(loader))
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / total)
if not (has("original") or has("unprepared-scheduler")):
    ftkit.prepare(manager, scheduler)


def gated(x):
    return x * torch.sigmoid(x) * torch.tanh(x)


if has("scripted"):
    scripted = torch.jit._script.script(gated)  # torch 2.16 has removed the public name.
    model.module[1].register_forward_hook(lambda _module, _inputs, output: scripted(output))


def loss_of(batch):
    return (model(batch) - batch.sum(1, keepdim=True)).square().mean()


class WarmUp:
    """Sets the rate in the first steps only, so that a later fault does no harm."""

    def __init__(self):
        self.num_steps = 0

    def rate(self):
        self.num_steps += manager.iteration_counts()
        return 0.002 * self.num_steps


warm_up = WarmUp()


def train(batch, rate=None):
    if has("warm-up") and manager.current_step() < 4:
        rate = warm_up.rate()
    if rate is not None:
        optimizer.param_groups[0]["lr"] = rate
    optimizer.zero_grad()
    if has("no-deterministic-kernel"):
        torch.zeros(2).put_(torch.tensor([0]), torch.ones(1))
    (loss_of(batch) * (2 if has("loss-scale") else 1)).backward()
    optimizer.step()
    scheduler.step()
    if has("lazy-log") and (manager.is_checkpoint_writer() or not optimizer.committed):
        log_file()  # A survivor opens it only once, in the step in which it loses the writer.
    if has("original") or has("unguarded-ema") or optimizer.committed:
        for number, (average, weight) in enumerate(zip(ema.parameters(), model.parameters(), strict=True)):
            average.lerp_(weight.detach(), 0.01)
            if has("ema-in-a-list"):
                shadow[number] = 0.99 * shadow[number] + 0.01 * weight.data


@functools.cache
def log_file():
    return os.open("log.txt", os.O_CREAT | os.O_APPEND | os.O_WRONLY)


def draw(size):
    if has("numpy"):
        return np.random.randint(len(points), size=size).tolist()
    if has("random"):
        return random.choices(range(len(points)), k=size)
    return torch.randint(len(points), (size,))


def over_steps():
    if has("seed-before-loop"):
        manager.seed(1)
    for count, step in enumerate(manager.steps(STEPS)):
        if not (has("seed-before-loop") or has("same-seed")):
            manager.seed(step)
        if step == 0:
            draw(7)  # as an evaluation on random batches would
        rate = 0.01 / (1 + count) if has("private-counter") else None
        rate = 0.01 * manager.data_parallel_size() if has("rate-from-live-size") else rate
        train(points[draw(4)], rate)


def over_epochs():
    first = torch.load("last.pt") if has("own-resume") else 0
    summary = {"title": "done"} if has("summary-of-first-writer") and manager.is_checkpoint_writer() else {}
    is_own_first_epoch = True
    for epoch in range(EPOCHS) if has("original") or has("range") else manager.epochs(EPOCHS, start=first):
        if not has("no-set-epoch"):
            sampler.set_epoch(epoch)
        model.train()
        for index, batch in enumerate(loader):
            rate = 0.01 / (1 + epoch + index / len(loader)) if has("rate-from-enumerate") else None
            train(batch, 0.01 * (1 - manager.current_step() / total) if has("rate-by-hand") else rate)
        model.eval()
        with torch.no_grad():
            loss = loss_of(points).item()
        if not has("original"):
            best["loss"] = min(best["loss"], manager.average_metrics({"loss": loss})["loss"])
            if has("rank-zero") or manager.is_checkpoint_writer():
                torch.save(best, "best.pt")
                if is_own_first_epoch or not has("logger-of-first-writer"):
                    log = print
                log(best)
                if has("own-resume"):
                    torch.save(epoch + 1, "last.pt")
        is_own_first_epoch = False
    if has("summary-of-first-writer") and manager.is_checkpoint_writer():
        print(summary["title"])


over_steps() if has("steps") else over_epochs()
