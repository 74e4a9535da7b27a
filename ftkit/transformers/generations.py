"""Assign prompts to replicas for TRL's trainers that generate completions (GRPO, RLOO, distillation).

Such a trainer reads each batch of prompts several times in a row. On the first read, the trainer generates
the completions. On every read, it trains on one slice of those completions.

Under DDP, the ranks take consecutive batches of prompts, and each rank repeats its own batch. `PromptBatches`
does the same for the replicas of the quorum. The ranks of a replica divide its batch among themselves.

Only this module uses private parts of TRL (invariant H7). `tests/frameworks/test_private_interfaces.py` shows
which of them a new release has changed.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from itertools import islice
from typing import Any

import torch
from transformers import set_seed

from ftkit import migrations
from ftkit.accelerate.processes import Processes
from ftkit.errors import ConfigError
from ftkit.manager import Manager, loader_interface
from ftkit.preparation.prepared import place_of
from ftkit.transformers.completions import NOTHING, decode, encode

LOCAL_TO_TRL = frozenset({"_buffered_inputs", "_current_train_step_time", "_entropy_window_stats", "_step"})
"""The attributes of TRL's trainers that differ between replicas. A replica that joins keeps its own."""


def generates(trainer: Any) -> bool:
    """Return whether a trainer buffers generated completions between training steps."""
    return hasattr(trainer, "_buffered_inputs") and hasattr(trainer, "_step")


class PromptBatches:
    """Yields this replica's batches of prompts. The data position advances when a step is committed.

    A joining replica receives the position from its peers.

    Args:
        manager: the manager of this replica.
        trainer: a trainer for which `generates` is true.
        loader: the trainer's loader for a single process.
        processes: exchanges completions with the other replicas.
    """

    def __init__(self, manager: Manager, trainer: Any, loader: Any, processes: Processes) -> None:
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._trainer = trainer
        self._loader = loader
        self._processes = processes
        args = trainer.args
        self._rank = manager.settings.group_rank
        self._ranks = manager.settings.group_world_size
        per_generation = getattr(args, "steps_per_generation", args.gradient_accumulation_steps)
        self._repeats: int = per_generation * getattr(trainer, "num_iterations", 1)
        self._committed = {"epoch": 0, "first": 0, "count": 0}
        """The data position after the last committed step. A failed step is repeated from here.

        `epoch` is the epoch number. `first` is the index of the batch of prompts that rank 0 reads. `count`
        is the number of micro-batches so far.
        """
        self._position = dict(self._committed)
        self._reader: Iterator[Any] = iter(())
        self._reader_epoch = -1
        self._num_read = 0
        self._read: dict[tuple[int, int], Any] = {}
        """A cache of the batches that were read from the loader, keyed by epoch and index.

        A step that fails is repeated, and takes its batches from this cache again.
        """
        self._is_seeded = False
        self._completions: list[bytes] = []
        """The completions that each rank has generated, serialized as bytes.

        TRL may train on the same completions for several steps. The list is empty if the next step does not
        reuse them.
        """
        self._new_completions: list[bytes] | None = None
        """The serialized completions that each rank has generated in the current step, or None.

        This list replaces `_completions` if the step succeeds.
        """
        self._must_restore = self._has_generated = False
        manager.register_state_dict_fn("data", self._load_live_state, self._live_state)
        manager.on_vote(self._share_completions)
        manager.on_commit(self._commit)
        manager.on_abort(self._rewind)
        self._runtime.on_quorum(self._begin_quorum)

    def __len__(self) -> int:
        """Return the number of micro-batches in an epoch, assuming the expected number of replicas."""
        replicas = self._manager.planned_replicas()
        return len(self._loader) // (self._repeats * self._ranks * replicas) * self._repeats

    def __iter__(self) -> PromptBatches:
        """Return this object, which continues from the job's current data position."""
        return self

    def __next__(self) -> Any:
        """Begin the step if necessary, and return this replica's prompts for the next micro-batch.

        Raises:
            ConfigError: the dataset has too few prompts for the replicas.
        """
        self._manager.start_step()
        members = self._runtime.step_members()
        position = self._position
        if position == self._committed:
            self._trainer._step = position["count"]
        if self._must_restore:
            self._restore_completions()
        self._has_generated |= position["count"] % self._repeats == 0
        # TRL drops the last prompts of an epoch if they are not enough for all ranks.
        if self._batch(position["epoch"], position["first"] + len(members) - 1) is None:
            position.update(epoch=position["epoch"] + 1, first=0)
            if self._batch(position["epoch"], len(members) - 1) is None:
                raise ConfigError(f"train_dataset has too few prompts for {len(members)} replicas")
        batch = self._batch(position["epoch"], position["first"] + members.index(self._manager.replica_id))
        position["count"] += 1
        if position["count"] % self._repeats == 0:
            position["first"] += len(members)
        return copy.deepcopy(batch)  # the trainer adds fields to the rows

    def _batch(self, epoch: int, index: int) -> Any:
        """Return the prompt batch at `index` in `epoch`, or None if the epoch ends before that index."""
        while self._reader_epoch < epoch:
            self._reader_epoch = self._reader_epoch + 1
            self._num_read = 0
            if hasattr(self._loader, "set_epoch"):
                self._loader.set_epoch(self._reader_epoch)
            self._reader = islice(self._loader, self._rank, None, self._repeats * self._ranks)
            if self._reader_epoch < epoch:
                next(self._reader, None)  # the sampler draws one permutation from its generator per epoch
        while self._reader_epoch == epoch and self._num_read <= index:
            batch = next(self._reader, None)
            if batch is None:
                break
            if self._is_needed(epoch, self._num_read):
                self._read[epoch, self._num_read] = batch
            self._num_read += 1
        return self._read.get((epoch, index))

    def _is_needed(self, epoch: int, index: int) -> bool:
        return (epoch, index) >= (self._committed["epoch"], self._committed["first"])

    def _begin_quorum(self) -> None:
        """Prepare for a step after replicas may have joined or left.

        The trainer's completions are reloaded before the next batch. On the first call, each rank outside
        the first replica also gets its own random seed.
        """
        self._must_restore = True
        rank, size = place_of(self._manager)
        if rank != self._rank and not self._is_seeded:
            # TRL adds the rank to the seed, but it knew only the rank within the replica.
            set_seed((self._trainer.args.seed + rank + size * self._committed["count"]) % 2**32)
        self._is_seeded = True

    def _share_completions(self) -> None:
        """Send newly generated completions to all replicas, if later steps will train on the completions.

        The completions then survive a failure of this replica.
        """
        if self._has_generated and self._position["count"] % self._repeats:
            self._new_completions = self._processes.exchange(encode(self._trainer._buffered_inputs))

    def _restore_completions(self) -> None:
        """Put the stored completions of this rank back into the trainer's buffer.

        If the number of ranks has changed, the buffer is cleared, so that the trainer generates new
        completions.
        """
        rank, size = place_of(self._manager)
        usable = len(self._completions) == size and NOTHING not in self._completions
        own = self._completions[rank] if usable else None
        self._trainer._buffered_inputs = own and decode(own, self._trainer.args.device)
        self._must_restore = False
        self._has_generated = not usable

    def _commit(self) -> None:
        if self._has_generated or self._position["count"] % self._repeats == 0:
            self._completions = self._new_completions or []
        self._new_completions = None
        self._has_generated = False
        self._committed = dict(self._position)
        self._read = {key: batch for key, batch in self._read.items() if self._is_needed(*key)}

    def _rewind(self) -> None:
        self._position = dict(self._committed)
        self._new_completions = None
        self._must_restore = True

    def _live_state(self) -> dict[str, Any]:
        completions = [torch.frombuffer(bytearray(each), dtype=torch.uint8) for each in self._completions]
        return {"position": self.state_dict(), "completions": completions}

    def _load_live_state(self, state: Any) -> None:
        self.load_state_dict(state["position"])
        self._completions = [each.numpy().tobytes() for each in state["completions"]]

    def state_dict(self) -> dict[str, int]:
        """Return the position in the prompt data after the last committed step."""
        return migrations.PROMPTS.stamp(self._committed)

    def load_state_dict(self, state: Any) -> None:
        """Continue from a data position that `state_dict` has returned."""
        count = self._trainer.state.global_step * self._trainer.args.gradient_accumulation_steps
        state = migrations.PROMPTS.read(state, self._repeats, count)
        self._committed = {name: int(state[name]) for name in self._committed}
        self._rewind()
