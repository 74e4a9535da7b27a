"""Count what lanes lose, repeat, read and replay, on Parquet files and WebDataset archives on local disk.

    python scripts/lanes.py                          # all figures for both formats
    python scripts/lanes.py exact --format tar --faults 40 --seed 3

Each job is a set of real processes with an embedded etcd. Their streams shuffle documents, pack the tokens
into rows, and run in two workers. The first token of a document is its number, and each read is counted.

exact    the documents that one epoch loses or repeats through kills, joins and total losses
reads    the documents that four replicas read in one epoch without faults, over those that they train on
replay   the trained documents that are read again after a kill and a join, and after a resume
"""

from __future__ import annotations

import argparse
import io
import json
import multiprocessing
import os
import random
import sys
import tarfile
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any

import datasets
import pyarrow.parquet
import torch
import webdataset
from torch.utils.data import DataLoader

import ftkit
from ftkit.etcd.embedded import EtcdServer

ROW, BATCH, BUFFER, WORKERS, REPLICAS = 4, 2, 32, 2, 4
FILE = (100, 300)
"""The range of the number of documents in a file."""

Figures = tuple[bool, dict[str, float]]
"""Whether a measurement meets its goal, and its numbers."""


def write_files(folder: Path, kind: str, sizes: Iterable[int]) -> list[str]:
    """Write files with these numbers of documents. The documents are numbered consecutively."""
    paths, first = [], 0
    for index, size in enumerate(sizes):
        paths.append(str(folder / f"part-{index:04}.{kind}"))
        numbers = range(first, first := first + size)
        if kind == "parquet":
            pyarrow.parquet.write_table(pyarrow.table({"cls": numbers}), paths[-1], row_group_size=50)
            continue
        with tarfile.open(paths[-1], "w") as archive:
            for number in numbers:
                entry = tarfile.TarInfo(f"{number}.cls")
                entry.size = len(str(number))
                archive.addfile(entry, io.BytesIO(str(number).encode()))
    return paths


def stream_of(paths: list[str], on_read: Callable[[Any], Any] = dict) -> Any:
    """Return the library's stream over the files, with a shuffle buffer."""
    if paths[0].endswith(".parquet"):
        stream = datasets.IterableDataset.from_parquet(paths)
        return stream.map(on_read).shuffle(seed=0, buffer_size=BUFFER)
    return webdataset.WebDataset(paths, shardshuffle=100).decode().map(on_read).shuffle(BUFFER)


def pack(documents: Iterable[Any]) -> Iterator[torch.Tensor]:
    """Cut the documents' tokens into rows. A document may span rows, and the last row is padded."""
    tokens: list[int] = []
    for document in documents:
        tokens += [document["cls"]] + [-1] * (document["cls"] % 7)
        while len(tokens) >= ROW:
            yield torch.tensor(tokens[:ROW])
            del tokens[:ROW]
    if tokens:
        yield torch.tensor(tokens + [-1] * (ROW - len(tokens)))


def note_read(log: int, document: Any) -> Any:
    """Append a document's number to the job's log of reads."""
    os.write(log, b"%d\n" % document["cls"])
    return document


def train(folder: Path, paths: list[str], total: int, settings: dict[str, Any], fast_until: int) -> None:
    """Run one replica. The weights count how often each document was trained, so they are the evidence.

    Until step `fast_until`, a step accumulates 50 batches. Later steps are slow while the file `slow` exists.
    """
    name = settings["replica_id"]
    os.dup2(os.open(folder / f"{name}.log", os.O_WRONLY | os.O_APPEND | os.O_CREAT), 2)
    torch.set_num_threads(1)
    log = os.open(folder / "reads", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    lanes = ftkit.Lanes(stream_of(paths, partial(note_read, log)), transform=pack)
    loader = DataLoader(lanes, BATCH, num_workers=WORKERS, multiprocessing_context="fork")
    model = torch.nn.Embedding.from_pretrained(torch.zeros(total, 1), freeze=False)
    with ftkit.Manager(planned_batch=False, **settings) as manager:
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        wrapped, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
        for _ in manager.epochs(1):
            batches = []
            for batch in loader:
                batches.append(batch[batch >= 0])
                if manager.current_step() < fast_until and len(batches) < 50:
                    continue
                optimizer.zero_grad()
                (-wrapped(torch.cat(batches)).sum()).backward()
                if (gradient := model.weight.grad).any():  # Undo the division by the number of replicas.
                    gradient.div_(-gradient[gradient < 0].max()).round_()
                optimizer.step()
                if optimizer.committed and not loader.batches.stands_in:
                    with (folder / f"{name}.steps").open("a") as steps:
                        print(json.dumps([manager.current_step(), torch.cat(batches).tolist()]), file=steps)
                batches = []
                time.sleep(0.05 * (manager.current_step() >= fast_until and (folder / "slow").exists()))
        (folder / f"{name}.uses").write_text(json.dumps(model.weight.flatten().tolist()))


class Job:
    """The processes and the files of one job."""

    def __init__(self, etcd: str, kind: str, num_files: int, fast_until: int = 0) -> None:
        self._temporary = tempfile.TemporaryDirectory(prefix="ftkit-lanes-")
        self.folder = Path(self._temporary.name)
        sizes = [random.Random(index).randint(*FILE) for index in range(num_files)]
        self.total = sum(sizes)
        self._paths, self._fast_until = write_files(self.folder, kind, sizes), fast_until
        self._settings = {"etcd": etcd, "job": self.folder.name, "min_replicas": 1}
        self.running: dict[int, Any] = {}

    def start(self, *replicas: int) -> None:
        """Start replicas, and wait until each has trained on some batches of its own."""
        settings = self._settings | {"checkpoint_dir": str(self.folder / "checkpoints")}
        settings["checkpoint_every"] = 5 if (self.folder / "slow").exists() else 1000
        settings["expected_replicas"] = len(self.running) + len(replicas)
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(
            ["torch._dynamo", "datasets", "webdataset", "ftkit.preparation.prepare"]
        )
        for replica in replicas:
            own = settings | {"replica_id": f"replica-{replica}"}
            arguments = (self.folder, self._paths, self.total, own, self._fast_until)
            self.running[replica] = context.Process(target=train, args=arguments)
            self.running[replica].start()
        self.advance(7)

    def kill(self, *replicas: int) -> None:
        """Send SIGKILL to replicas."""
        for replica in replicas:
            self.running[replica].kill()
        for replica in replicas:
            self.running.pop(replica).join()

    def lines(self, pattern: str) -> list[Any]:
        """Return the complete lines of the matching logs."""
        texts = (path.read_text() for path in self.folder.glob(pattern))
        return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]

    def advance(self, steps: int) -> None:
        """Wait until each replica has committed so many more steps."""
        goals = {replica: len(self.lines(f"*-{replica}.steps")) + steps for replica in self.running}
        for replica, goal in goals.items():
            while len(self.lines(f"*-{replica}.steps")) < goal:
                if not self.running[replica].is_alive():
                    self._fail(replica)
                time.sleep(0.1)

    def _fail(self, replica: int) -> None:
        sys.exit(
            f"replica {replica} has ended early:\n{(self.folder / f'replica-{replica}.log').read_text()}"
        )

    def finish(self) -> Counter[float]:
        """Wait for the end of the epoch, and return how many documents were trained how often."""
        (self.folder / "slow").unlink(missing_ok=True)
        for replica, process in self.running.items():
            process.join()
            if process.exitcode:
                self._fail(replica)
        return Counter(json.loads(next(self.folder.glob("*.uses")).read_text()))

    def close(self) -> None:
        """Stop all replicas, and remove the files."""
        self.kill(*self.running)
        self._temporary.cleanup()


def exact(etcd: str, kind: str, options: argparse.Namespace) -> Figures:
    """Count the lost and the repeated documents. A total loss resumes with a random number of replicas."""
    choose, faults = random.Random(options.seed), Counter[str]()
    with closing(Job(etcd, kind, 12 + options.faults)) as job:
        (job.folder / "slow").touch()
        job.start(0, 1, 2)
        for number in range(options.faults):
            absent = sorted({*range(REPLICAS)} - job.running.keys())
            if number % 5 == 2:
                faults["total losses"] += 1
                job.kill(*job.running)
                job.start(*range(choose.randint(1, REPLICAS)))
            elif len(job.running) == 1 or (absent and number % 2):
                faults["joins"] += 1
                job.start(choose.choice(absent))
            else:
                faults["kills"] += 1
                job.kill(choose.choice([*job.running]))
                job.advance(choose.randint(1, 8))
            print(f"  fault {number + 1} of {options.faults}", end="\r", file=sys.stderr)
        uses = job.finish()
    repeated = job.total - uses[0] - uses[1]
    print(f"{kind}: {uses[0]} of {job.total} lost, {repeated} repeated; {dict(faults)}")
    return uses[1] == job.total, {"documents": job.total, "lost": uses[0], "repeated": repeated}


def reads(etcd: str, kind: str, options: argparse.Namespace) -> Figures:
    """Count the reads of an undisturbed epoch."""
    with closing(Job(etcd, kind, 21)) as job:
        job.start(*range(REPLICAS))
        trained, read = job.finish()[1], len(job.lines("reads"))
    print(f"{kind}: {REPLICAS} replicas read {read} and trained on {trained}: {read / trained:.3f}")
    return trained == job.total and read <= 1.1 * trained, {"read_over_trained": read / trained}


def replay(etcd: str, kind: str, options: argparse.Namespace) -> Figures:
    """Count the replayed documents of two replicas. The bound is one file for each of their open lanes."""
    bound, found = 2 * (WORKERS + 1) * FILE[1], []
    for batches in options.at:
        with closing(Job(etcd, kind, batches // 90 + 20, fast_until=batches // 100)) as job:
            (job.folder / "slow").touch()
            job.start(0, 1)
            job.advance(batches // 100 - len(job.lines("*-0.steps")))
            for victims in ((1,), (0, 1)):
                job.kill(*victims)
                trained = {number for _, numbers in job.lines("*.steps") for number in numbers}
                before = len(job.lines("reads"))
                job.start(*victims)
                job.advance(20)
                found.append(sum(number in trained for number in job.lines("reads")[before:]))
        print(
            f"{kind}: at batch {batches}, a join replays {found[-2]} and a resume {found[-1]}; bound {bound}"
        )
    return max(found) <= bound, {"join_replays": max(found[::2]), "resume_replays": max(found[1::2])}


def main() -> int:
    """Print the figures, and return 1 if one of them misses its goal."""
    figures = {figure.__name__: figure for figure in (exact, reads, replay)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("figure", nargs="?", choices=figures)
    parser.add_argument("--format", choices=("parquet", "tar"))
    parser.add_argument("--faults", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0, help="the seed of the faults")
    parser.add_argument("--at", type=int, nargs="+", default=(2000, 20000), help="the batches for `replay`")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    rows = {kind: {"format": kind} for kind in ([options.format] if options.format else ("parquet", "tar"))}
    all_met = True
    with (
        tempfile.TemporaryDirectory() as folder,
        EtcdServer(data_dir=Path(folder) / "etcd") as etcd,
        redirect_stdout(sys.stderr if options.json else sys.stdout),
    ):
        for name in [options.figure] if options.figure else figures:
            for kind, row in rows.items():
                is_met, numbers = figures[name](etcd.url, kind, options)
                all_met &= is_met
                row.update(numbers)
    if options.json:
        print(json.dumps({"rows": [*rows.values()]}))
    return int(not all_met)


if __name__ == "__main__":
    sys.exit(main())
