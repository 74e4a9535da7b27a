"""Measure the CPU time of a step, a checkpoint and a heal for a model with many small tensors.

python scripts/many_tensors.py
python scripts/many_tensors.py --tensors 500,5000,20000

The model has layers of 50 experts, each with one weight of 256 bytes, and trains with AdamW. Its state has
four tensors per weight. The figures therefore show the cost per tensor, and hardly any cost per byte. The
job has the shrinking batch, `planned_batch=False`.

  heal        Two replicas start, and one receives the other's state through sockets. Both times are added.
  step        Both replicas take turns between ftkit and torch's DDP.
  checkpoint  One replica is left, and takes turns between torch.save, a blocking save_checkpoint, and a
              checkpoint in the background. These figures are means, which include garbage collections.
  join        A new replica joins with the default settings. This figure is in wall time: the longest step of
              the old replica over its usual step after the join.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue
from statistics import mean
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch
import torch.distributed as dist

import ftkit
from ftkit.etcd.embedded import Embedded
from ftkit.lab.job import PATIENCE_S
from scripts.bench.figures import Row, as_text, exit_with_parent, median
from scripts.bench.harness import scratch

EXPERTS = 50
STEPS_AFTER_JOIN = 5


class Experts(torch.nn.Module):
    """A mixture of experts in which every expert sees every sample."""

    def __init__(self, tensors: int) -> None:
        super().__init__()
        self.layers: Any = torch.nn.ModuleList(
            torch.nn.ModuleList(torch.nn.Linear(8, 8, bias=False) for _ in range(EXPERTS))
            for _ in range(tensors // EXPERTS)
        )

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        """Return the loss."""
        outputs = [expert(batch) for layer in self.layers for expert in layer]
        return torch.stack(outputs).square().mean()


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Train one step."""
    optimizer.zero_grad()
    model(torch.randn(2, 8)).backward()
    optimizer.step()


def cpu_s(action: Callable[..., object], *args: object) -> float:
    """Run the action, and return the CPU time that all threads of this process have used meanwhile."""
    began = time.process_time()
    action(*args)
    return time.process_time() - began


class Replica:
    """A replica, whose methods run in a process of its own."""

    def start(self, number: int, tensors: int, etcd: str, folder: Path) -> None:
        """Create the model and the manager. Only the first replica starts with an optimizer state."""
        torch.set_num_threads(1)
        torch.manual_seed(number)
        self._number = number
        self._tensors = tensors
        self._folder = folder
        self._model = Experts(tensors)
        self._optimizer = torch.optim.AdamW(self._model.parameters(), fused=True)
        if number == 0:
            train(self._model, self._optimizer)
        self._manager = ftkit.Manager(
            etcd=etcd,
            job="bench",
            replica_id=f"replica-{number}",
            expected_replicas=2,
            planned_batch=False,
            checkpoint_dir=str(folder / "checkpoints"),
            same_host=False,
            keeper_log="ERROR",
        )
        self._prepared = ftkit.prepare(self._manager, self._model, self._optimizer)

    def heal(self) -> float:
        """Form the first quorum, in which the second replica heals from the first."""
        spent = cpu_s(self._manager.join)
        assert len(self._optimizer.state) == self._tensors, "the first replica has sent its state"
        return spent

    def steps(self, count: int) -> list[tuple[float, float]]:
        """Return the CPU times of steps with DDP and with ftkit, in pairs."""
        dist.init_process_group("gloo", f"file://{self._folder}/store", world_size=2, rank=self._number)
        model = torch.nn.parallel.DistributedDataParallel(Experts(self._tensors))
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        pairs = [(cpu_s(train, model, optimizer), cpu_s(train, *self._prepared)) for _ in range(3 + count)]
        dist.destroy_process_group()
        return pairs[3:]  # The first steps arrange the buckets and check the state.

    def checkpoints(self, count: int) -> list[float]:
        """Return the mean CPU times of `torch.save`, a blocking checkpoint, and one in the background."""
        events: SimpleQueue[str] = SimpleQueue()
        self._manager.on_event(lambda event: events.put(event.kind))

        def with_torch() -> None:
            state = {"model": self._model.state_dict(), "optimizer": self._optimizer.state_dict()}
            torch.save(state, self._folder / "state.pt")

        def with_ftkit(begin: Callable[[], object]) -> None:
            begin()
            while (kind := events.get(timeout=PATIENCE_S)) != "checkpoint":
                if kind == "checkpoint_failed":
                    raise ftkit.FtkitError("the benchmark could not write a checkpoint")

        while self._manager.num_participants() > 1:
            train(*self._prepared)
        trials = []
        for _ in range(count):
            train(*self._prepared)
            plain_s = cpu_s(with_torch)
            blocking_s = cpu_s(with_ftkit, self._manager.save_checkpoint)
            self._manager.save_checkpoint(wait=False)
            train(*self._prepared)
            trials.append((plain_s, blocking_s, cpu_s(with_ftkit, self._manager.start_step)))
        return [mean(times) for times in zip(*trials, strict=True)]

    def join(self) -> float:
        """Train until two replicas contribute, and return the longest step over the usual one."""
        times = []
        together = 0
        while together <= STEPS_AFTER_JOIN:
            began = time.perf_counter()
            train(*self._prepared)
            times.append(time.perf_counter() - began)
            is_shared = self._manager.is_participating() and self._manager.num_participants() == 2
            together += is_shared and self._prepared[1].committed
        return max(times) / median(times[-STEPS_AFTER_JOIN:])


REPLICA = Replica()


def _call(method: Callable[..., Any], *args: object) -> Any:
    return method(REPLICA, *args)


def measure(tensors: int, trials: int) -> Row:
    """Run one job with this many weights, and return its figures."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch._dynamo", "ftkit.manager"])
    with scratch() as folder, Embedded() as etcd, ExitStack() as opened:
        pools = [opened.enter_context(ProcessPoolExecutor(1, context, exit_with_parent)) for _ in range(3)]

        @opened.callback
        def stop() -> None:
            for process in multiprocessing.active_children():
                process.kill()

        def run(numbers: list[int], method: Callable[..., Any], *args: object) -> list[Any]:
            print(f"{tensors} tensors: {method.__name__}", file=sys.stderr)
            calls = [pools[number].submit(_call, method, *args) for number in numbers]
            for call in as_completed(calls):  # After an error, the other replica might wait forever.
                call.result()
            return [call.result() for call in calls]

        for number in (0, 1):
            run([number], Replica.start, number, tensors, etcd.endpoints[0], folder)
        heal_s = sum(run([0, 1], Replica.heal))
        steps = [pair for pairs in run([0, 1], Replica.steps, 2 * trials) for pair in pairs]
        pools[1].submit(os._exit, 1)
        plain_s, blocking_s, background_s = run([0], Replica.checkpoints, trials)[0]
        run([2], Replica.start, 2, tensors, etcd.endpoints[0], folder)
        pause = run([0, 2], Replica.join)[0]
    return {
        "tensors": tensors,
        "step_s": median([kit for _, kit in steps]),
        "over_ddp": median([kit / plain for plain, kit in steps]),
        "checkpoint_s": round(blocking_s, 4),
        "over_torch_save": round(blocking_s / plain_s, 4),
        "background_s": round(background_s, 4),
        "background_over_save": round(background_s / plain_s, 4),
        "heal_s": round(heal_s, 4),
        "join_over_step": round(pause, 4),
    }


def sizes(text: str) -> list[int]:
    """Parse the numbers of tensors."""
    numbers = [int(word) for word in text.split(",")]
    if any(number < 1 or number % EXPERTS for number in numbers):
        raise argparse.ArgumentTypeError(f"each number must be a positive multiple of {EXPERTS}")
    return numbers


def main() -> None:
    """Print one row for each model, and the growth from the first model to the last."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--tensors", type=sizes, default="500,5000", help="weights (default: 500,5000)")
    parser.add_argument("--trials", type=int, default=7, help="checkpoints, and half the steps (default: 7)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    args = parser.parse_args()
    if args.trials < 1:
        parser.error("--trials must be at least 1")
    if foreign := sorted(name for name in os.environ if name.startswith(("FTKIT_", "ETCDCTL_"))):
        parser.error(f"unset {', '.join(foreign)}, because the benchmark runs a job of its own")
    rows = [measure(tensors, args.trials) for tensors in args.tensors]
    results: Row = {"rows": rows}
    for name in ("step", "checkpoint", "background", "heal"):
        results[f"{name}_growth"] = round(rows[-1][f"{name}_s"] / rows[0][f"{name}_s"], 2)
    print(json.dumps(results) if args.json else as_text(results))


if __name__ == "__main__":
    main()
