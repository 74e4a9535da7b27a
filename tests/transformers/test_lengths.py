"""The Trainer evens out the ranks' work by its column of lengths, or with `batch_rebalance`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from tests.support.planned import ROWS, assert_equal

pytestmark = pytest.mark.slow

LENGTHS = [100 if at % 8 == 0 else 1 + at % 5 for at in range(43)]


class Model(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(3, 1, dtype=torch.float64)
        self.register_forward_hook(lambda *_: PASSES.append(1))

    def forward(self, x, length=None):  # `batch_rebalance` sees only the columns that the model takes.
        return {"loss": (super().forward(x.double()) - 1).square().mean()}


PASSES = []


def make_trainer(folder, lengths, settings, **options):
    import datasets
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    data = datasets.Dataset.from_dict({"x": ROWS[: len(lengths)].tolist(), "length": lengths})
    plain = {"optim": "sgd", "learning_rate": 0.1, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    quiet = {"report_to": "none", "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
    arguments = TrainingArguments(str(folder), **plain | quiet | options)
    return Trainer(Model(), arguments, train_dataset=data, callbacks=[FtkitCallback(**settings)])


def plain_torch(steps):
    """Train on the mean loss of each step's batches of indices."""
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for batches in steps:
        torch.stack([model(ROWS[batch].float())["loss"] for batch in batches]).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize("drops", [False, True])
def test_batch_rebalance_trains_on_the_batches_of_all_planned_ranks(tmp_path, drops):
    utils = pytest.importorskip("transformers.trainer_pt_utils")
    if not hasattr(utils, "BatchRebalanceSampler"):
        pytest.skip("needs a newer transformers")
    sizes = {"per_device_train_batch_size": 3, "gradient_accumulation_steps": 2, "num_train_epochs": 2}
    options = sizes | {"train_sampling_strategy": "batch_rebalance", "dataloader_drop_last": drops}
    trainer = make_trainer(tmp_path, LENGTHS, {"alone": True, "planned_world_size": 3}, **options)
    trainer.train()
    samplers = [
        utils.BatchRebalanceSampler(LENGTHS, 18, 3, 2, rank=rank, drop_last=drops) for rank in range(3)
    ]
    batches = []
    for epoch in range(2):
        for sampler in samplers:
            sampler.set_epoch(epoch)
        batches += [batch for turn in zip(*samplers, strict=True) for batch in turn]
    assert len({*map(len, batches)}) > 1
    assert_equal(
        trainer.model.state_dict(), plain_torch(batches[at : at + 6] for at in range(0, len(batches), 6))
    )


def test_a_column_that_holds_no_lengths_is_not_an_error(tmp_path):
    trainer = make_trainer(
        tmp_path, ["short", "long"] * 8, {"alone": True, "planned_world_size": 2}, max_steps=1
    )
    assert trainer.train().global_step == 1


def test_a_transform_does_not_hide_the_column(tmp_path):
    from ftkit.transformers.lengths import lengths_of

    trainer = make_trainer(tmp_path, LENGTHS, {"alone": True})
    trainer.train_dataset = data = trainer.train_dataset.select([2, 8]).with_transform(
        lambda rows: rows["no"]
    )
    assert lengths_of(trainer, torch.utils.data.DataLoader(data)).cost_of([1]) == 100


def test_the_trainer_deals_its_batches_by_the_column_of_lengths(tmp_path, etcd_url, job):
    command = [sys.executable, "-m", "ftkit", "launch", "--groups=2", f"--etcd={etcd_url}", f"--job={job}"]
    command += ["--max-restarts=0", "--", __file__, str(tmp_path)]
    root = {"PYTHONPATH": str(Path(__file__).parents[2])}
    done = subprocess.run(command, env=os.environ | root, capture_output=True, text=True, timeout=200)
    found = [torch.load(path) for path in tmp_path.glob("*.pt")]
    # The rank with the long sample runs only that one. The first step adds a trial, and a rehearsal may too.
    fewest, most = sorted(passes for _, passes in found) or pytest.fail(done.stdout + done.stderr)
    assert fewest <= 4 + 2 < 4 * 7 <= most
    for state, _ in found:
        assert_equal(
            state, plain_torch([[at] for at in range(first, first + 8)] for first in range(0, 32, 8))
        )


if __name__ == "__main__":
    in_order = {"train_sampling_strategy": "sequential", "per_device_train_batch_size": 1, "max_steps": 4}
    trainer = make_trainer(sys.argv[1], LENGTHS, {"planned_world_size": 8}, **in_order)
    trainer.train()
    torch.save((trainer.model.state_dict(), len(PASSES)), Path(sys.argv[1], f"{os.getpid()}.pt"))
