"""Copy the tensors that a rank writes to a checkpoint, without stalling training.

Large parameters and optimizer tensors normally change only in the optimizer step. They are copied in the
background during the forward and backward passes. Everything else, such as buffers, is copied immediately.

Some scripts do change parameters within a step, for example those of a teacher model. A background copy of
such a tensor may be inconsistent. This module detects the change, and the checkpoint is retried. The retry
copies that tensor immediately.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Set
from itertools import compress

import torch

from ftkit.checkpoint import buffer
from ftkit.checkpoint.share import Share, dense_parts, storages
from ftkit.runtime.state.digest import sketch
from transport.state.staging import beside_training

logger = logging.getLogger(__name__)

SMALL_BYTES = 64 << 10
"""Tensors of at most this many bytes are copied immediately instead of in the background.

A background copy needs a check that the tensor has not changed. For a small tensor, that check costs as much
as the copy.
"""


class Staging:
    """Copies the tensors that this rank writes to one checkpoint.

    The constructor copies some tensors on the training thread. `finish` copies the rest on a background
    thread.
    """

    def __init__(self, share: Share, trained: Iterable[torch.Tensor], unstable: Set[str]) -> None:
        """Copy the tensors that may change during the step now, and leave the others for `finish`.

        `share` is this rank's part of the checkpoint. `trained` lists the tensors that should change only in
        the optimizer step. Only the large ones among them are left for `finish`.

        `unstable` names tensors that the script has changed in the middle of an earlier step. They are always
        copied now.
        """
        self._share = share
        memory = storages(trained)
        self._later = {
            part.entry.name: (tensor, sketch(tensor))
            for part in share.parts
            if (tensor := part.source) is not None
            and tensor.nbytes > SMALL_BYTES
            and part.entry.name not in unstable
            and tensor.untyped_storage().data_ptr() in memory
        }
        later = {id(tensor) for tensor, _ in self._later.values()}
        share.stage(lambda tensor: id(tensor) not in later)

    def finish(self) -> set[str]:
        """Copy the remaining tensors, and return the names of those that have changed meanwhile."""
        self._share.stage()
        later = self._later
        self._later = {}
        changed = set(self._share.changed)
        for device in {tensor.device for tensor, _ in later.values()}:  # The host waits once for each device.
            pairs = {name: pair for name, pair in later.items() if pair[0].device == device}
            with beside_training(device, own_stream=False):  # The reads must follow training's writes.
                differs = [before.ne(sketch(tensor)).any() for tensor, before in pairs.values()]
                changed.update(compress(pairs, torch.stack(differs).tolist()))
        return changed


def prepare_memory(trained: Iterable[torch.Tensor], writers: int) -> None:
    """Prepare the buffer for this rank's next copy in the background.

    The size is estimated from the tensors in `trained`, which `writers` replicas will divide among
    themselves. The exact size would need the script's `state_dict`, which may run collectives.
    """
    try:
        # GPU tensors are copied to pinned memory instead.
        nbytes = sum(tensor.nbytes for tensor in dense_parts(trained) if not tensor.is_cuda) // writers
        if nbytes > buffer.PIECE_BYTES:
            buffer.prepare(nbytes)
    except Exception as error:  # The checkpoint itself reports an unsupported tensor or a lack of memory.
        logger.debug("could not prepare the memory for the next checkpoint: %r", error)
