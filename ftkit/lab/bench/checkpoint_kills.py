"""The part of `ftkit bench checkpoint` that repeatedly kills a whole job and resumes it from a checkpoint.

One round starts the job with an empty etcd, lets it train briefly, and ends all replicas at a random moment.
Rounds that end with SIGKILL use a random number of replicas. The job writes checkpoints continuously, so most
kills interrupt a checkpoint.

The replicas are forked from a process that has already imported torch. A round therefore takes only seconds.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file

import ftkit
from ftkit.checkpoint.manifest import FOLDER
from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import FtkitError
from ftkit.etcd.embedded import EtcdServer
from ftkit.lab.bench.figures import Row, exit_with_parent, read_flags
from ftkit.lab.job import PATIENCE_S

GLOBAL_BATCH = 24
STEPS_PER_ROUND = 8
"""The job is killed after a random number of steps, from 1 up to this number."""
STEP_S = 0.03
TERMINATE_EVERY = 5
"""After every this many SIGKILL rounds, the benchmark adds a round that stops the job with SIGTERM."""


def train(folder: Path, steps: int, pause_s: float, settings: dict[str, Any]) -> None:
    """Train for one epoch, and log the samples of each committed step."""
    exit_with_parent()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    inputs = torch.randn(steps * GLOBAL_BATCH, 8, dtype=torch.float64)
    data = torch.utils.data.TensorDataset(torch.arange(len(inputs)), inputs)
    layers = [torch.nn.Linear(8, 256), torch.nn.Tanh(), torch.nn.Linear(256, 256), torch.nn.Linear(256, 1)]
    model = torch.nn.Sequential(*layers).double()
    adam = torch.optim.AdamW(model.parameters(), lr=1e-4)
    with ftkit.Manager(state={"model": model, "optimizer": adam}, **settings) as manager:
        loader = ftkit.DataLoader(manager, data, 4, global_batch_size=GLOBAL_BATCH, epochs=1)
        replica = ftkit.DistributedDataParallel(manager, model)
        optimizer = ftkit.Optimizer(manager, adam, [torch.optim.lr_scheduler.CosineAnnealingLR(adam, steps)])
        log = os.open(folder / "log.jsonl", os.O_WRONLY | os.O_APPEND)
        for batches in loader:
            optimizer.zero_grad()
            samples = []
            for indices, x in batches:
                (
                    (replica(x) - x.square().mean(1, keepdim=True)).square().mean() * loader.loss_scale
                ).backward()
                samples += indices.tolist()
            time.sleep(pause_s)
            optimizer.step()
            if optimizer.committed:
                os.write(log, f"{json.dumps([manager.current_step(), samples])}\n".encode())
    save_file(model.state_dict(), folder / f"{settings['replica_id']}.safetensors")


class Job:
    """A training job that is restarted many times, and resumes from the same checkpoint directory."""

    def __init__(self, folder: Path, steps: int) -> None:
        folder.mkdir()
        self._folder, self._steps = folder, steps
        self._directory = folder / "checkpoints"
        self.samples: dict[int, list[int]] = {}
        """Maps each step number to the indices of the samples that the step has trained on.

        A restart repeats the steps after the last checkpoint. Only the last execution of a step is kept here.
        """
        self._processes: list[Any] = []

    @contextmanager
    def running(self, groups: int, *, pause_s: float = 0.0, saves: bool = True) -> Iterator[None]:
        """Start etcd and `groups` replicas, and let them run for the duration of the `with` block.

        Replicas that are still running at the end of the block are killed.
        """
        (self._folder / "log.jsonl").write_bytes(b"")
        etcd = EtcdServer(data_dir=self._folder / "etcd")
        etcd.start()
        settings: dict[str, Any] = {
            "etcd": etcd.url,
            "job": "bench",
            "expected_replicas": groups,
            "lease_ttl": 20,
        }
        if saves:
            settings |= {"checkpoint_dir": str(self._directory), "checkpoint_every": 1}
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["__main__", "ftkit.manager", "torch._dynamo"])
        self._processes = []
        try:
            for number in range(groups):
                own = {**settings, "replica_id": f"trainer-{number}"}
                arguments = (self._folder, self._steps, pause_s, own)
                self._processes.append(context.Process(target=train, args=arguments, daemon=True))
                self._processes[-1].start()
            yield
        finally:
            self.signal(signal.SIGKILL)
            for process in self._processes:
                process.join()
            etcd.wipe()
        trained = self.trained()
        self.samples = {step: used for step, used in self.samples.items() if step < min(trained)} | trained

    def trained(self) -> dict[int, list[int]]:
        """Return the sample indices of each step that was committed since the job was last started."""
        found: dict[int, list[int]] = {}
        for line in (self._folder / "log.jsonl").read_text().split("\n")[:-1]:
            step, samples = json.loads(line)
            found.setdefault(step, []).extend(samples)
        return found

    def signal(self, number: int) -> None:
        """Send a signal to all replicas."""
        for process in self._processes:
            with suppress(ProcessLookupError):
                if process.is_alive():
                    os.kill(process.pid, number)

    def wait(self, condition: Callable[[], bool], limit_s: float = PATIENCE_S) -> None:
        """Wait for a condition. Raise `FtkitError` if a replica fails or `limit_s` seconds pass first."""
        until = time.monotonic() + limit_s
        while not condition():
            codes = [process.exitcode for process in self._processes]
            if any(codes) or time.monotonic() > until:
                raise FtkitError(f"the job failed or made no progress; the replicas' exit codes are {codes}")
            time.sleep(0.002)

    def wait_for_exit(self) -> None:
        """Wait until all replicas have exited successfully."""
        self.wait(lambda: all(process.exitcode == 0 for process in self._processes), PATIENCE_S + self._steps)

    def finish(self, groups: int, *, saves: bool = True) -> dict[str, torch.Tensor]:
        """Train to the end, and return the weights."""
        with self.running(groups, saves=saves):
            self.wait_for_exit()
        return load_file(self._folder / "trainer-0.safetensors")

    def stored(self) -> tuple[int, set[str]]:
        """Return the step of the newest complete checkpoint, and the folder names of newer partial ones."""
        checkpoints = CheckpointStore(self._directory).checkpoints()
        step, names = max((one.step for one in checkpoints), default=0), {one.name for one in checkpoints}
        found = [FOLDER.fullmatch(path.name) for path in self._directory.glob("*")]
        return step, {name[0] for name in found if name and name[0] not in names and int(name[1]) > step}


def measure(args: Any) -> Row:
    """Kill and resume a job many times, and check that the interruptions did not affect its training.

    The final weights are compared with those of an uninterrupted run. The result also tells whether each
    sample was used exactly once.
    """
    rng, folder = random.Random(args.seed), Path(args.out)
    signals = []
    for number in range(1, args.rounds + 1):
        signals += [signal.SIGKILL] + [signal.SIGTERM] * (
            number % TERMINATE_EVERY == 0 or number == args.rounds
        )
    steps = STEPS_PER_ROUND * (len(signals) + 6)
    job, counts = Job(folder / "killed", steps), Counter[str]()
    for how in signals:
        stored, partial = job.stored()
        groups = rng.randint(1, args.groups) if how is signal.SIGKILL else args.groups
        with job.running(groups, pause_s=STEP_S):
            wanted = rng.randint(1, STEPS_PER_ROUND)
            job.wait(lambda: len(job.trained()) >= wanted)  # noqa: B023
            time.sleep(rng.uniform(0, STEP_S))
            job.signal(how)
            if how is signal.SIGTERM:
                job.wait_for_exit()
        counts["failed_resumes"] += min(job.trained()) != stored + 1
        if how is signal.SIGKILL:
            counts["kills_in_mid_write"] += bool(job.stored()[1] - partial)
        else:
            counts["sigterms"] += 1
            counts["steps_lost_to_sigterm"] += max(job.trained()) - job.stored()[0]
    found, expected = job.finish(args.groups), Job(folder / "undisturbed", steps).finish(1, saves=False)
    used = sorted(sample for samples in job.samples.values() for sample in samples)
    return {
        "kills": args.rounds,
        **counts,
        "max_weight_difference": max(float((found[key] - expected[key]).abs().max()) for key in expected),
        "each_sample_used_once": used == list(range(steps * GLOBAL_BATCH)),
    }


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The cleanup must stop etcd.
    print(json.dumps(measure(read_flags())))
