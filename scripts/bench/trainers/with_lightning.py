"""One replica of `bench lightning`, which alternates between Lightning's strategy and ftkit's."""

from __future__ import annotations

import itertools
import statistics
import time
from typing import Any

import lightning
import torch
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.strategies import DDPStrategy

from ftkit.lightning import FtkitStrategy
from scripts.bench.trainers.base import Trainer, read_flags

WARM = 20
"""The number of warm-up steps at the start of a fit, which are not measured."""


class _Place(LightningEnvironment):  # type: ignore[misc]  # mypy cannot see Lightning's types
    """Tells Lightning the rank of this process and the port for the rendezvous.

    The benchmark starts the processes itself, so Lightning must not start any.
    """

    creates_processes_externally = True

    def __init__(self, rank: int, port: int) -> None:
        super().__init__()
        self._node = rank
        self._main_port = port

    def node_rank(self) -> int:
        return self._node


class _Model(lightning.LightningModule):  # type: ignore[misc]  # as above
    """A model with about 100,000 parameters."""

    def __init__(self) -> None:
        super().__init__()
        sizes = itertools.pairwise((64, 256, 256, 1))
        layers = [layer for a, b in sizes for layer in (torch.nn.Linear(a, b), torch.nn.ReLU())]
        self.net = torch.nn.Sequential(*layers[:-1])
        self.ended: list[tuple[float, float]] = []
        """The wall-clock time and the CPU time of this process at the end of each batch."""

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        loss: torch.Tensor = (self.net(batch[0]) - batch[1]).square().mean()
        return loss

    def on_train_batch_end(self, *_: object) -> None:
        self.ended.append((time.perf_counter(), time.process_time()))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters())


def fit(strategy: Any, *, groups: int, steps: int) -> tuple[float, float]:
    """Fit the model, and return the median wall-clock time and mean CPU time per step, in milliseconds."""
    steps += WARM
    inputs = torch.rand(32 * groups * steps, 64)
    targets = torch.rand(32 * groups * steps, 1)
    data = torch.utils.data.TensorDataset(inputs, targets)
    trainer = lightning.Trainer(
        strategy=strategy,
        accelerator="cpu",
        devices=1,
        num_nodes=groups if isinstance(strategy, DDPStrategy) else 1,
        max_steps=steps,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model = _Model()
    trainer.fit(model, torch.utils.data.DataLoader(data, 32, shuffle=True))
    ended = model.ended[WARM - 1 :]
    times = [(b[0] - a[0]) * 1e3 for a, b in itertools.pairwise(ended)]
    return statistics.median(times), (ended[-1][1] - ended[0][1]) * 1e3 / len(times)


class WithLightning(Trainer):
    """A replica that only answers calls, because the loop to be measured is Lightning's."""

    def fit_both(self, job: str, port: int, steps: int) -> list[tuple[float, float]]:
        """Fit with Lightning's strategy, and then with ftkit's as a new job of that name."""
        # All DDP fits share the first one's process group. ftkit does not use it in a replica of one rank.
        plain = DDPStrategy(cluster_environment=_Place(self.flags.number, port), process_group_backend="gloo")
        planned = FtkitStrategy(job=job, planned_world_size=self.flags.groups)
        return [fit(one, groups=self.flags.groups, steps=steps) for one in (plain, planned)]


if __name__ == "__main__":
    WithLightning(read_flags()).run()
