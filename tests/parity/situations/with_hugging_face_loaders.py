"""Loaders of the Trainer that are not divided in the default way, compared with DDP."""

import os

import datasets
from torch.utils.data import DataLoader, DistributedSampler
from transformers import Trainer

from tests.parity.catalog import situation
from tests.parity.situations.with_hugging_face import Regression, arguments, callbacks, fit, rows, train


@situation(kind="loaders", step=2)
def unprepared_loader_with_a_distributed_sampler(run):
    class Sharded(Trainer):
        def get_train_dataloader(self):
            rank = int(os.environ.get("FTKIT_REPLICA_INDEX", os.environ.get("RANK", "0")))
            sampler = DistributedSampler(self.train_dataset, 2, rank, shuffle=False)
            return DataLoader(self.train_dataset, 4, sampler=sampler, collate_fn=self.data_collator)

    return train(Sharded(Regression(), arguments(run), train_dataset=rows(), callbacks=callbacks(run)))


@situation(kind="loaders", step=6)
def stream_without_dispatch(run):
    stream = datasets.Dataset.from_list(rows()).to_iterable_dataset(4)
    return fit(run, Regression(), stream, max_steps=12, accelerator_config={"dispatch_batches": False})
