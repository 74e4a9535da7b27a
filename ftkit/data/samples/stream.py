"""Order the samples of all epochs as one sequence, the stream.

A position counts samples from the start of training, and the epoch is `position // length`. A draw may span
epochs, so all draws but the last are full for any number of replicas.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import replace
from functools import lru_cache

import msgspec
import torch

from ftkit.core.place import Span, StreamPosition
from ftkit.errors import ConfigError, JobMismatch


def mixed(*numbers: int) -> int:
    """Hash several numbers into one random seed. Unlike a sum, the hash depends on their order."""
    packed = ",".join(map(str, numbers)).encode()
    return int.from_bytes(hashlib.blake2b(packed, digest_size=8).digest(), "big") >> 1


class Stream:
    """The order of the training samples, with all epochs joined into one long sequence.

    Replicas that pass the same arguments get the same order. `length` is the length of the dataset. `epochs`
    is the number of passes, or None for no limit.
    """

    def __init__(
        self, length: int, *, shuffle: bool = True, seed: int = 0, epochs: int | None = None
    ) -> None:
        if length < 1:
            raise ConfigError("the dataset is empty: there is no sample to train on")
        if epochs is not None and epochs < 1:
            raise ConfigError(f"epochs must be at least 1 or None for an endless stream, not {epochs}")
        self.length = length
        self.shuffle = shuffle
        self.seed = seed
        self.total = None if epochs is None else epochs * length
        self._permutation = lru_cache(maxsize=2)(self._permute)  # a global batch may touch two data epochs

    def indices(self, spans: Iterable[Span]) -> list[int]:
        """Return the dataset indices at these positions, in order."""
        found: list[int] = []
        for at, stop in spans:
            while at < stop:
                epoch, offset = divmod(at, self.length)
                end = min(self.length, offset + stop - at)
                if self.shuffle:
                    found += self._permutation(epoch)[offset:end].tolist()
                else:
                    found += range(offset, end)
                at += end - offset
        return found

    def state_dict(self, place: StreamPosition, batch_size: int) -> dict[str, object]:
        """Return the data position `place` and the settings that fix the sample order, for a checkpoint."""
        return {
            **msgspec.to_builtins(place),
            "length": self.length,
            "shuffle": self.shuffle,
            "seed": self.seed,
            "batch_size": batch_size,
        }

    def place_of(self, state: object, name: str, edits: list[str] | None = None) -> StreamPosition:
        """Return the data position that is saved in `state`.

        `JobMismatch` is raised if the state was saved with a different dataset length, `shuffle` or `seed`.
        If `edits` is a list, these differences are added to it instead. The position then keeps its epoch and
        its offset within that epoch.
        """
        if not isinstance(state, dict) or not isinstance(state.get("position"), int):
            raise JobMismatch(
                f"the state loaded for the data loader {name!r} is not a position in the data; pass the "
                f"result of the loader's state_dict(), not {state!r:.200}"
            )
        for key, mine in (("length", self.length), ("shuffle", self.shuffle), ("seed", self.seed)):
            if state.get(key) != mine and edits is not None:
                edits.append(f"the data loader {name!r} has {key} {mine} instead of {state.get(key)}")
            elif state.get(key) != mine:
                raise JobMismatch(
                    f"the data loader {name!r} has {key} {mine} on this replica, but {state.get(key)} in "
                    "the state from a peer or checkpoint, so some samples would be used twice and others "
                    "never; use the same dataset and loader arguments on all replicas and after a restart"
                )
        place = msgspec.convert(state, StreamPosition)

        def moved(position: int) -> int:
            epoch, offset = divmod(position, state["length"])
            return int(epoch * self.length + min(offset, self.length))

        holes = tuple(
            (moved(start), moved(stop)) for start, stop in place.holes if moved(start) < moved(stop)
        )
        return replace(place, position=moved(place.position), holes=holes)

    def _permute(self, epoch: int) -> torch.Tensor:
        generator = torch.Generator().manual_seed(mixed(self.seed, epoch))
        return torch.randperm(self.length, generator=generator, device="cpu")
