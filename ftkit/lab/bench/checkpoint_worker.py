"""One process of `ftkit bench checkpoint`, which saves and loads a state with torch or with ftkit."""

from __future__ import annotations

import json
import os
import shutil
import statistics
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

import ftkit
from ftkit.lab.bench.figures import Row, median, read_flags, write_result
from ftkit.lab.bench.transfer_side import NUM_TENSORS, Spent, Stopwatch
from ftkit.runtime.telemetry import TimelineEvent

QUIET_STEPS = 3
"""How many training steps the benchmark runs after one checkpoint before it requests the next."""


def _tensors(mib: int) -> dict[str, torch.Tensor]:
    return {f"tensor{i}": torch.full(((mib << 18) // NUM_TENSORS,), i + 0.5) for i in range(NUM_TENSORS)}


def _change(tensors: dict[str, torch.Tensor]) -> None:
    """Modify one element in every MiB of each tensor.

    A checkpoint can reuse data that has not changed since the previous checkpoint. The modification prevents
    that, so every checkpoint has to write the whole state.
    """
    for tensor in tensors.values():
        tensor[:: 1 << 18].add_(1)


def _mib(spent: Spent) -> float | None:
    return None if spent.extra_bytes is None else round(spent.extra_bytes / 2**20, 1)


def with_torch(args: Any) -> Row:
    """Measure saving and loading with `torch.save`, `dcp.save` and `dcp.async_save`.

    The methods take turns, `args.reps` times each. Only one runs at a time, so it can use all CPU cores.
    """
    import torch.distributed.checkpoint as dcp

    state, folder = _tensors(args.mib), Path(args.out) / "torch"
    api: Any = dcp
    methods: dict[str, Callable[[], Any]] = {
        "torch.save": lambda: torch.save(state, folder / "state.pt"),
        "dcp.save": lambda: api.save(state, checkpoint_id=folder),
        "dcp.async_save": lambda: api.async_save(state, checkpoint_id=folder),
    }
    trials: dict[str, list[Row]] = {name: [] for name in methods}
    for name, save in [*methods.items()] * args.reps:
        folder.mkdir()
        watch = Stopwatch()
        pending = save()
        stall_s = watch.read().seconds
        if name == "dcp.async_save":
            pending.result()
        for path in folder.iterdir():
            with path.open("rb") as file:
                os.fsync(file.fileno())
        saved, began = watch.read(), time.perf_counter()
        del pending
        if name == "torch.save":
            torch.load(folder / "state.pt")
        else:
            api.load(state, checkpoint_id=folder)
        resume_s = time.perf_counter() - began
        trials[name].append(
            {"stall_s": stall_s, "durable_s": saved.seconds, "extra_mib": _mib(saved), "resume_s": resume_s}
        )
        shutil.rmtree(folder)
    return {
        name: {key: None if rows[0][key] is None else median([row[key] for row in rows]) for key in rows[0]}
        for name, rows in trials.items()
    }


class Replica:
    """A replica with a large training state and almost no computation.

    The model is tiny. The large tensors are stored in the optimizer's state. Each step sleeps to imitate the
    time that a GPU would spend computing.
    """

    def __init__(self, args: Any) -> None:
        torch.set_num_threads(1)
        self._args = args
        model = torch.nn.Linear(8, 8)
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
        optimizer.state[model.weight] = _tensors(args.mib)
        self._inner, self._weight = optimizer, model.weight
        self.manager = ftkit.Manager(state={"model": model, "optimizer": optimizer})
        self._events: list[TimelineEvent] = []
        self.manager.on_event(self._events.append)
        self._model = ftkit.DistributedDataParallel(self.manager, model)
        self._optimizer = ftkit.Optimizer(self.manager, optimizer)

    def step(self) -> tuple[float, float]:
        """Train one step, and return the times of its start and end."""
        began = time.time()
        self._optimizer.zero_grad()
        time.sleep(self._args.period_ms / 1e3)
        self._model(torch.ones(8)).sum().backward()
        self._optimizer.step()
        if self._optimizer.committed:
            _change(self._inner.state[self._weight])
        if failed := self._details("checkpoint_failed"):
            raise SystemExit(f"a checkpoint failed: {failed[0]['why']}")
        return began, time.time()

    def _details(self, kind: str) -> list[Any]:
        return [event.detail for event in self._events if event.kind == kind]

    def save(self) -> Row:
        """Train while `args.reps` checkpoints are written in the background, and return their cost.

        `stall_s` is the training time that each checkpoint has cost. For example, three steps may run during
        a checkpoint and each take 10 ms longer than usual. The stall is then 30 ms.
        """
        self.step()
        watch = Stopwatch()  # The next step begins to prepare the memory for the first checkpoint.
        for _ in range(QUIET_STEPS - 1):
            self.step()
        steps: dict[int, tuple[float, float]] = {}
        during: list[range] = []
        done: list[float] = []
        directory, quiet = Path(str(self.manager.settings.checkpoint_dir)), 0
        while len(during) < self._args.reps:
            quiet += 1
            if quiet == QUIET_STEPS and self.manager.replica_id.endswith("-0"):
                self.manager.save_checkpoint(wait=False)
            number = self.manager.current_step()
            steps[number] = self.step()
            if new := self._details("checkpoint")[len(during) :]:
                during.append(range(new[0]["saved"], number + 1))
                # A folder changes for the last time when its commit removes the temporary files.
                done.append(max(p.stat().st_mtime for p in directory.glob(f"step-{new[0]['saved']:09}-*")))
                quiet = 0
        took = {number: end - began for number, (began, end) in steps.items()}
        usual = statistics.median(s for n, s in took.items() if not any(n in span for span in during))
        return {
            "stall_s": [max(0.0, sum(took[number] - usual for number in span)) for span in during],
            "durable_s": [end - steps[span.start][0] for span, end in zip(during, done, strict=True)],
            "extra_mib": _mib(watch.read()),
        }

    def resume(self) -> Row:
        """Return how long it took to find, read, verify and load the newest checkpoint."""
        self.step()
        return {"resume_s": self._details("resumed")[0]["seconds"]}


def main() -> None:
    """Measure checkpoints with torch and print the results, or with ftkit and write them to a file."""
    args = read_flags()
    if args.kind == "torch":
        print(json.dumps(with_torch(args)))
        return
    replica, out = Replica(args), Path(args.out)
    result = replica.save() if args.kind == "save" else replica.resume()
    write_result(args, f"{args.kind}.{replica.manager.replica_id}", result)

    def exit_with_the_others() -> None:
        while len([*out.glob(f"{args.kind}.*.json")]) < args.groups:
            time.sleep(0.05)
        os._exit(0)  # An orderly exit would write a final checkpoint.

    threading.Thread(target=exit_with_the_others, daemon=True).start()
    while True:
        replica.step()


if __name__ == "__main__":
    main()
