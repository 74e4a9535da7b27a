"""Each rank trains on many kinds of loaders, and prints its batches beside those of plain torch.

Every loader gets its own manager, so that one pair of processes covers them all.
"""

import json
import logging
import random
import sys
from itertools import islice
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler, Subset

import ftkit
from ftkit.data.proxy import length_of
from ftkit.errors import ConfigError
from tests.data.jobs import Crash, Script

SIZE, BATCH, EPOCHS = 48, 4, 3
DATA = torch.arange(SIZE)


def mine(items):
    return items[dist.get_rank() :: 2]


class Strided:
    """Counts its iterations, and shuffles with that count."""

    def __init__(self, choose=mine):
        self.choose = choose
        self.count = 0

    def __len__(self):
        return len(self.choose(range(SIZE)))

    def __iter__(self):
        self.count += 1
        return iter(self.choose(random.Random(self.count).sample(range(SIZE), SIZE)))


class Stream(Strided, IterableDataset):
    pass


class Shuffled(IterableDataset):
    def __init__(self, items, generator=lambda: random):
        self.items = items
        self.generator = generator

    def __iter__(self):
        return iter(self.generator().sample(self.items, len(self.items)))


class Forever:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from self.sampler


class KeepsWorkers(DataLoader):
    """Takes all epochs from one iterator over an endless batch sampler."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        vars(self)["batch_sampler"] = Forever(self.batch_sampler)
        self.running = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.sampler)

    def __iter__(self):
        return islice(self.running, len(self))


class Wrapper:
    def __init__(self, loader):
        self.loader = loader
        self.sampler = loader.sampler

    def __iter__(self):
        return iter(self.loader)


class Precomputed(DistributedSampler):
    def __init__(self):
        super().__init__(DATA)
        self.indices = mine(range(SIZE))

    def __iter__(self):
        return iter(self.indices)


def seeded():
    return torch.Generator().manual_seed(dist.get_rank())


def late_shares():
    yield from DATA[:16].split(BATCH)
    yield from mine(torch.arange(100, 356)).split(BATCH)


SHARES = {
    "sampler": lambda: DataLoader(DATA, BATCH, sampler=Strided()),
    "sliced dataset": lambda: DataLoader(mine(DATA), BATCH, shuffle=True),
    "own generator": lambda: DataLoader(
        mine(DATA), BATCH, sampler=RandomSampler(range(24), generator=seeded())
    ),
    "subset in a worker": lambda: DataLoader(Subset(DATA, mine(range(SIZE))), BATCH, num_workers=1),
    "sampler for one rank": lambda: DataLoader(
        mine(DATA), BATCH, sampler=DistributedSampler(range(24), 1, 0)
    ),
    "subclass": lambda: DataLoader(DATA, BATCH, sampler=Precomputed()),
    "endless batch sampler": lambda: KeepsWorkers(DATA, BATCH, sampler=DistributedSampler(DATA)),
    "endless with a worker": lambda: KeepsWorkers(
        DATA, BATCH, sampler=DistributedSampler(DATA), num_workers=1
    ),
    "wrapper": lambda: Wrapper(DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA))),
    "stream": lambda: DataLoader(Stream(), BATCH),
    "shuffled stream": lambda: DataLoader(Shuffled(mine(range(SIZE))), BATCH),
    "list": lambda: [*mine(DATA).split(BATCH)],
    "generator": lambda: (batch for batch in mine(DATA).split(BATCH)),
    "uneven": lambda: DataLoader(DATA.split(36)[dist.get_rank()], BATCH, shuffle=True),
    "uneven stream": lambda: DataLoader(Shuffled(DATA.split(36)[1 - dist.get_rank()].tolist()), BATCH),
    "declared": lambda: DataLoader(DATA, BATCH, sampler=RandomSampler(DATA, num_samples=24)),
}
COMMON = {
    "shuffle": lambda: DataLoader(DATA, BATCH, shuffle=True),
    "seed by rank": lambda: DataLoader(DATA, BATCH, shuffle=True, generator=seeded()),
    "counting sampler": lambda: DataLoader(DATA, BATCH, sampler=Strided(list)),
    "distributed sampler": lambda: DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA)),
    "common endless": lambda: KeepsWorkers(DATA, BATCH, sampler=DistributedSampler(DATA, 1, 0)),
    "common stream": lambda: DataLoader(Shuffled(range(SIZE)), BATCH),
    "common generator": lambda: (batch for _ in range(EPOCHS) for batch in torch.randperm(SIZE).split(BATCH)),
}
UNKNOWN = {
    "unseeded stream": lambda: DataLoader(Shuffled(range(SIZE), random.SystemRandom), BATCH),
    "random halves": SHARES["declared"],
}
OTHERS = {"late shares": late_shares}


def set_epoch(loader, epoch):
    if isinstance(getattr(loader, "sampler", None), DistributedSampler):
        loader.sampler.set_epoch(epoch)


def create(name):
    torch.manual_seed(dist.get_rank())
    random.seed(dist.get_rank())
    return (SHARES | COMMON | UNKNOWN | OTHERS)[name]()


def plain(name):
    loader, seen = create(name), []
    for epoch in range(EPOCHS):
        set_epoch(loader, epoch)
        seen += [sample for batch in loader for sample in batch.tolist()]
    return seen


class Counted(Script):
    """Records the samples that are in the averaged gradient of a committed step."""

    def train(self, batch):
        self.optimizer.zero_grad()
        self.model(batch.float()[:, None] + 1).sum().backward()
        gradient = self.model.module.weight.grad.item()
        if self.manager.current_step() in self.fails:
            self.fails.remove(self.manager.current_step())
            if dist.get_rank():
                self.manager.report_error(RuntimeError("on purpose"))
        self.optimizer.step()
        if self.optimizer.committed:
            self.seen.append([[] if self.loader.batches.stands_in else batch.tolist(), 2 * gradient])
            if self.manager.current_step() == self.stop:
                assert self.manager.save_checkpoint()
                raise Crash


def ported(name, folder, stops):
    def prepared(manager):
        return ftkit.prepare(manager, create(name), divided=name == "declared" or None)

    steps = []
    for stop in (*stops, None):
        script = Counted(prepared, stop=stop, fails=[0, 5], checkpoint_dir=folder / name)
        length = length_of(script.loader)
        steps += script.run(EPOCHS, head=set_epoch)
    return {"steps": steps, "length": length}


def renewed():
    """Prepare a share in each epoch, and a loader for the evaluation on one rank."""
    script = Script(DataLoader(DATA))
    with script.manager as manager:
        for _ in manager.epochs(2):
            for batch in ftkit.prepare(manager, create("sliced dataset")):
                script.train(batch)
            if dist.get_rank() == 0:
                validation = ftkit.prepare(manager, DataLoader(DATA))
                with torch.no_grad():
                    assert len([*validation]) == SIZE
    return script.seen


def main():
    folder = Path(sys.argv[2]).parent
    dist.init_process_group("gloo")
    lines = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    logging.getLogger("ftkit.data").addHandler(handler)
    logging.getLogger("ftkit.data").setLevel(logging.INFO)
    for name in sys.argv[3:]:
        stops = [4] if name == "generator" else [6, 14]
        try:
            row = ported(name, folder, stops if name in SHARES else [])
        except ConfigError as error:
            row = {"error": str(error)}
        print(json.dumps({"name": name, "plain": plain(name), "log": "\n".join(lines), **row}), flush=True)
        lines.clear()
    try:
        Script(lambda manager: ftkit.DataLoader(manager, mine(DATA), BATCH)).run()
    except ConfigError as error:
        print(json.dumps({"name": "ftkit's loader", "refusal": str(error)}))
    print(json.dumps({"name": "renewed", "seen": renewed()}))
    print(json.dumps({"done": True}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
