"""DiLoCo, written out with torch's all-reduce or with `ftkit.DiLoCo`."""

from __future__ import annotations

import copy

import torch
import torch.distributed as dist
from torch.nn.utils import parameters_to_vector

import ftkit
from scripts.bench.interfaces.loop import Loop
from scripts.bench.interfaces.plan import EVALUATE_EVERY
from scripts.bench.interfaces.task import PLAN, WITH_FTKIT, WORKERS, Model, datasets, loaders, new_optimizer

SYNC_EVERY = PLAN.epoch_steps // 2


class ByHand(Loop):
    """A loop that averages the updates after every `SYNC_EVERY` steps, under torchrun."""

    def __init__(self) -> None:
        dist.init_process_group("gloo")
        self.model = Model()
        self.optimizer = new_optimizer(self.model)
        self.loader, self.validation = loaders(num_replicas=PLAN.ranks, rank=dist.get_rank())
        self.shared = copy.deepcopy(self.model)
        self.outer = torch.optim.SGD(self.shared.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        self.state = {name: getattr(self, name) for name in ("model", "optimizer", "shared", "outer")}
        self.steps = 0
        # As a hook, the round belongs to the same step in the journal as ftkit's.
        self.optimizer.register_step_post_hook(self._average)

    @torch.no_grad()
    def _average(self, *_: object) -> None:
        self.steps += 1
        if self.steps % SYNC_EVERY:
            return
        shared = [*self.shared.parameters()]
        change = parameters_to_vector(shared).sub_(parameters_to_vector(self.model.parameters()))
        dist.all_reduce(change.div_(PLAN.ranks))
        for weight, piece in zip(shared, torch.split(change, [one.numel() for one in shared]), strict=True):
            weight.grad = piece.view_as(weight)
        self.outer.step()
        self.outer.zero_grad()
        self.model.load_state_dict(self.shared.state_dict())


def with_ftkit() -> None:
    """Train with ftkit's loader. Local training cannot divide an evaluation, so each replica runs all."""
    model = Model()
    optimizer = new_optimizer(model)
    training, _ = datasets()
    _, validation = loaders()
    progress = {"steps": 0}
    manager = ftkit.Manager(
        state={"optimizer": optimizer, "progress": progress}, checkpoint_every=PLAN.save_every // SYNC_EVERY
    )
    with manager, ftkit.DiLoCo(manager, model, optimizer, sync_every=SYNC_EVERY) as local:
        loader = ftkit.DataLoader(manager, training, PLAN.batch_size, epochs=PLAN.epochs, num_workers=WORKERS)
        for batch in loader:
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
            progress["steps"] += 1
            if progress["steps"] % (EVALUATE_EVERY * PLAN.epoch_steps) == 0:
                model.eval()
                with local.global_parameters(), torch.no_grad():
                    sum(model(**one)["loss"] for one in validation)
                model.train()


if __name__ == "__main__":
    if WITH_FTKIT:
        with_ftkit()
    else:
        ByHand().run()
