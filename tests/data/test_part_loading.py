"""A rank with many parts loads each batch once, and its loader's workers keep working during the parts."""

from itertools import pairwise

import pytest
import torch
from torch.utils.data import DataLoader

import ftkit
from ftkit.data.sources.prefetch import Prefetcher
from tests.support.planned import ROWS, loss_of, network

PLAN = 8


@pytest.fixture
def taken(monkeypatch):
    """Has one entry for each batch that is taken from a loader, even if it is then discarded."""
    found, take = [], Prefetcher._take
    monkeypatch.setattr(Prefetcher, "_take", lambda self: found.append(1) or take(self))
    return found


@pytest.mark.parametrize("draws_ahead", [False, True])
def test_a_part_takes_its_batch_from_the_workers_only_when_it_runs(taken, draws_ahead):
    """That gives the workers their next batch. Neither a second loop nor an early draw loads twice."""
    net, counts, seen = network(), [], []
    with ftkit.Manager(alone=True, planned_world_size=PLAN, handle_sigterm=False) as manager:
        loader = DataLoader(ROWS.repeat(2, 1), 1, num_workers=1)
        model, optimizer, loader = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1), loader)
        items = iter(loader)
        for _ in range(3):
            counts.clear()
            seen.clear()
            taken.clear()
            for item in [next(items) for _ in range(1 + draws_ahead)]:
                for batch in ftkit.parts(item):
                    counts.append(len(taken))
                    loss_of(model, batch).backward()
                seen += ftkit.parts(item)
            optimizer.step()
    assert len(taken) == len(seen) == PLAN * (1 + draws_ahead)
    assert sorted(torch.cat(seen).tolist()) == sorted(ROWS[2 * len(seen) : 3 * len(seen)].tolist())
    assert [b - a for a, b in pairwise(counts[-PLAN:])] == [1] * (PLAN - 2) + [0]  # The own batch is loaded.


class Images(torch.utils.data.Dataset):
    def __len__(self):
        return 1000

    def __getitem__(self, index):
        return {"image": torch.zeros(1 << 19), "labels": torch.ones(4)}


class Net(torch.nn.Linear):
    def forward(self, image, labels, num_items_in_batch=None, **_):
        return {"loss": (super().forward(image[:, :8]) - labels).square().sum() / num_items_in_batch}


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "accumulate"), [(0, 1), (1, 2)])
def test_the_trainer_loads_a_large_batch_once_although_it_counts_the_labels_first(
    taken, tmp_path, workers, accumulate
):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from ftkit.transformers import FtkitCallback

    class Counting(TrainerCallback):
        def on_step_end(self, *_, **__):
            counts.append(len(taken))

    counts = []
    arguments = TrainingArguments(
        tmp_path,
        max_steps=3,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=accumulate,
        dataloader_num_workers=workers,
        use_cpu=True,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
    )
    callbacks = [FtkitCallback(alone=True, planned_world_size=PLAN), Counting()]
    Trainer(Net(8, 4), arguments, train_dataset=Images(), callbacks=callbacks).train()
    assert [b - a for a, b in pairwise(counts)] == [PLAN * accumulate] * 2
