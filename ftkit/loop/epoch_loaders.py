"""Replicate the positions of loaders that the script prepares within an epoch, as in a curriculum.

A replica receives its state before it runs the head of the epoch, so such a loader does not exist then. It
gets its position when the script first trains on it, and the order of these first uses gives it its name.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol
from zlib import crc32

from ftkit.core.script import Script
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.generators import find_generators
from ftkit.runtime.state.objects import Stateful
from ftkit.runtime.step.training_step import TrainingStep


class _Loader(Stateful, Protocol):
    @property
    def num_untrained(self) -> int:
        """How many batches the loop has left untrained, because replicas were absent."""


class EpochLoaders:
    """The loaders that last for one epoch."""

    def __init__(self, script: Script, step: TrainingStep) -> None:
        self._script = script
        self._step = step
        self.in_use: dict[str, _Loader] = {}
        """The loaders that this script has trained on in its epoch, by name."""
        self._received: dict[str, Any] = {}
        """The positions in the job's epoch that came from a peer or a checkpoint, by name."""
        self._are_stale = False
        self.were_used = False
        """Whether the job has trained on such a loader. This is replicated."""
        self.num_untrained = 0
        """How many batches of such loaders the job has left untrained. This is replicated."""
        self._next_epoch = 0
        self._attached: list[Feature] = []
        """The loaders' features that take part in the steps of `_period`, which is an epoch and a quorum."""
        self._period: object = None

    def begin_epoch(self, followed: Container[str]) -> None:
        """Forget the loaders, but not their positions if the job's epoch has already begun.

        A new loader takes its seed from the global generators. These get new seeds if the script has missed
        epochs, because a restarted process would otherwise shuffle as in the job's first epochs again. The
        generators in `followed` keep their states, because they are in the job's epoch already.
        """
        epoch = self._script.epoch
        if self.were_used and epoch > self._next_epoch:
            for name, generator in find_generators({}, lambda: None).items():
                if name not in followed:
                    generator.seed(generator.hash(crc32(b"%d" % epoch)))
        self._next_epoch = epoch + 1
        self._received = self.state_dict()
        self.in_use = {}
        self._are_stale = False

    def end_epoch(self) -> None:
        """Forget the loaders and their positions."""
        self.num_untrained += sum(loader.num_untrained for loader in self.in_use.values())
        self.in_use = {}
        self._received = {}

    @contextmanager
    def collecting(self, *, has_joined: bool) -> Iterator[list[Feature]]:
        """Yield a list, which takes the block's new features out of the step if the job was joined."""
        features = self._step.quorums.features
        before = [*features]
        found: list[Feature] = []
        try:
            yield found
        finally:
            found += [feature for feature in features if has_joined and feature not in before]
            for feature in found:
                features.remove(feature)

    def name_of(self, loader: _Loader) -> str:
        """Return the name of a loader on which the script trains. At first, give it the job's position."""
        name = next((name for name, one in self.in_use.items() if one is loader), f"new{len(self.in_use)}")
        if name not in self.in_use:
            self.in_use[name] = loader
            self.were_used = True
            self._load(name)
        return name

    def attach(self, features: Sequence[Feature]) -> None:
        """Let a loader's features take part in the running step, and in later ones with the same members.

        All replicas draw from the same loaders in a step, so they run these collectives at the same point.
        """
        if new := [feature for feature in features if feature not in self._attached]:
            self._attached += new
            self._step.quorums.features.add(*new)
            self._step.introduce(new)

    def detach_outdated(self) -> None:
        """Remove the features of an earlier epoch or quorum, which a joiner lacks. A step is beginning."""
        quorum = self._step.quorums.quorum
        before = self._period
        self._period = (self._script.epoch, quorum and quorum.id, self._step.begun_by)
        while self._attached and before != self._period:
            self._step.quorums.features.remove(self._attached.pop())

    def state_dict(self) -> dict[str, Any]:
        """Return the positions in the job's epoch."""
        return self._received | {
            name: one.state_dict() for name, one in self.in_use.items() if not self._are_stale
        }

    def load_state_dict(self, positions: dict[str, Any]) -> None:
        """Continue at the job's positions."""
        self._received = positions
        self._are_stale = self._script.is_stale
        for name in self.in_use:
            self._load(name)

    def _load(self, name: str) -> None:
        if name in self._received and not self._are_stale:
            self.in_use[name].load_state_dict(self._received[name])
