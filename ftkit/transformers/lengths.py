"""Even out the ranks' work by the lengths of the Trainer's samples."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator
from typing import Any

from torch.utils.data import Sampler
from transformers import trainer_pt_utils

from ftkit.data.costs import Lengths
from ftkit.data.proxy import inner_loader
from ftkit.data.sources.ranks import in_turn
from ftkit.data.sources.sharding import samplers_of, sharder_of, world_size_of
from ftkit.errors import ConfigError
from ftkit.transformers.trainer_inside import rebalance_for_all

logger = logging.getLogger(__name__)


def lengths_of(trainer: Any, loader: Any) -> Lengths | None:
    """Return the training set's column of lengths. A script may have meant something else by that name."""
    datasets = sys.modules.get("datasets")
    data = trainer.train_dataset
    name = trainer.args.length_column_name
    if datasets is None or not isinstance(data, datasets.Dataset) or name not in data.column_names:
        return None
    try:  # The format keeps the script's transform from running on all samples.
        return Lengths(data.with_format("arrow")[name].to_numpy(), loader, is_required=False)
    except ConfigError as error:
        logger.info("the column %r is not used to even out the ranks' work: %s", name, error)
        return None


def rebalance_as_planned(loader: Any) -> None:
    """If the loader has the sampler of `batch_rebalance`, let it yield the batches of all planned ranks."""
    kind = getattr(trainer_pt_utils, "BatchRebalanceSampler", ())  # Older releases lack it.
    inner = inner_loader(loader)
    if not any(isinstance(sampler, kind) for sampler in samplers_of(inner)):
        return
    if inner is loader or not isinstance(inner.batch_sampler, kind):
        raise ConfigError(
            "batch_rebalance needs a training loader that Accelerate has prepared, and whose `batch_sampler` "
            "is the Trainer's sampler. Change `get_train_dataloader`, or use 'group_by_length'"
        )
    vars(inner)["batch_sampler"] = _OfAllRanks(inner)


class _OfAllRanks(Sampler[list[int]]):
    """Yields the rebalanced batches of all ranks in turn, which the loader's sharder then divides again."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self.sampler = loader.batch_sampler

    def set_epoch(self, epoch: int) -> None:
        self.sampler.set_epoch(epoch)

    def _resized(self) -> Any:
        """Return the sampler that the Trainer would build for the sharder's number of ranks."""
        own = self.sampler
        sharder = sharder_of(self._loader)
        size = 1 if sharder is None else world_size_of(sharder)
        samples = own.effective_batch_size // own.dp_size * size
        resized = type(own)(
            own.lengths, samples, size, own.grad_accum, own.shuffle, own.seed, 0, own.drop_last
        )
        resized.set_epoch(own.epoch)
        return resized

    def __len__(self) -> int:
        resized = self._resized()
        return len(resized) * int(resized.dp_size)

    def __iter__(self) -> Iterator[list[int]]:
        return (batch for ranks in rebalance_for_all(self._resized()) for batch in in_turn(ranks))
