"""Derive the random numbers of a job with `planned_batch` from the place in its data.

A *key* is a text that names the job's seed, a batch and a use. It gives each generator a seed of its own,
because torch, Python and NumPy would draw related numbers from a common one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import xxhash

from ftkit.runtime.state.generators import RandomGenerator, find_generators

Generators = Mapping[str, RandomGenerator]


def global_generators() -> Generators:
    """Return the generators of torch, Python and NumPy, and that of the current GPU if it is in use."""
    return find_generators({}, lambda: None)


def seed(key: str, generators: Generators) -> None:
    """Begin the streams of a key. For a GPU's generator, this does not wait for the device."""
    for name, generator in generators.items():
        generator.seed(xxhash.xxh32_intdigest(f"{key}/{name}".encode()))


@contextmanager
def seeded(key: str, generators: Generators, reached: dict[str, Any] | None = None) -> Iterator[None]:
    """Use the streams of a key within the block, and then let the earlier streams continue.

    `reached` receives the generators' states at the end of the block. A later block continues from them.
    """
    before = {name: generator.get() for name, generator in generators.items()}
    seed(key, generators)
    for name, state in (reached or {}).items():
        generators[name].set(state)
    try:
        yield
    finally:
        for name, generator in generators.items():
            if reached is not None:
                reached[name] = generator.get()
            generator.set(before[name])


class JobSeed:
    """The seed that the first member of the job's first step had given to torch."""

    def __init__(self, group_rank: int) -> None:
        self._group_rank = group_rank
        self._own: str | None = None
        self._names: dict[int, str] = {}
        self._seed = 0
        self._is_per_rank = False
        """Whether that member's ranks had different seeds."""
        self.is_settled = False
        """Whether a step has been committed with the seed."""

    def name(self, seed: int, base: int) -> None:
        """Let `base` stand for the seed that `Manager.seed` has derived from it and from the replica's id."""
        self._names = {seed: f"{base}/{self._group_rank}"}

    def own(self) -> bytes:
        """Return this process's proposal, which is the script's last seed before the first batch."""
        if self._own is None:
            self._own = self._names.get(torch.initial_seed(), str(torch.initial_seed()))
        return self._own.encode()

    def adopt(self, proposals: Sequence[bytes]) -> None:
        """Use the proposals of the first member's ranks."""
        self._seed = xxhash.xxh64_intdigest(proposals[0]) >> 11
        self._is_per_rank = len(set(proposals)) > 1

    def settle(self) -> None:
        """Keep the seed for the rest of the job."""
        self.is_settled = True

    def key(self, *place: object, follows_script: bool = False) -> str:
        """Return the key for a place. With `follows_script`, the ranks' keys differ if their seeds did."""
        rank = self._group_rank if follows_script and self._is_per_rank else 0
        return "/".join(map(str, (self._seed, rank, *place)))

    def begin_head(self, epoch: int) -> None:
        """Seed the code at the start of an epoch. That of the first epoch has the script's own seed."""
        if self.is_settled and epoch:
            seed(self.key("head", epoch, follows_script=True), global_generators())

    def state_dict(self) -> dict[str, int]:
        """Return the seed once it is settled."""
        return {"seed": self._seed, "seed_per_rank": int(self._is_per_rank)} if self.is_settled else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Adopt the seed of a peer or a checkpoint. A job may turn the setting on when it resumes."""
        self.is_settled = "seed" in state
        self._seed, self._is_per_rank = int(state.get("seed", 0)), bool(state.get("seed_per_rank"))


class SeedingIndices:
    """A batch's indices for a loader's worker.

    torch's queue rebuilds this object in the worker just before that loads the batch. The worker then gets
    the plain indices, and its generators are seeded, so the dataset needs no wrapper.
    """

    def __init__(self, key: str, indices: object) -> None:
        self._arguments = key, indices

    def __reduce__(self) -> tuple[Any, ...]:
        return _seed_worker, self._arguments


def _seed_worker(key: str, indices: object) -> object:
    seed(key, global_generators())
    return indices
