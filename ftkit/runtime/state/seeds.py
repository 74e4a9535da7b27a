"""Derive the random numbers of a job with `planned_batch` from the place in its data.

A *key* is a text that names the job's seed, a batch and a use. It gives each generator a seed of its own,
because torch, Python and NumPy would draw related numbers from a common one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
import xxhash
from torch.distributed.tensor import DTensor

from ftkit.runtime.state.generators import RandomGenerator, find_generators
from ftkit.runtime.state.torch_inside import keep_generators_apart

Generators = Mapping[str, RandomGenerator]

_VARIANT = "seed_variant_"
_EQUAL_DRAWS = (
    "the script draws random numbers between its loader and the forward pass. With planned_batch, all "
    "replicas get the same numbers there, although their seeds differ. If each batch needs its own, as for "
    "noise or mixup, draw them within `ftkit.parts` or a framework's training_step. Otherwise give all "
    "replicas the same seed"
)


def global_generators(gpus: Sequence[int] = ()) -> Generators:
    """Return the generators of torch, Python and NumPy, and those of `gpus` or else of the current GPU."""
    found = find_generators({}, lambda: torch.device("cuda", gpus[0]) if gpus else None)
    for number, gpu in enumerate(gpus[1:], 1):
        found[f"cuda+{number}"] = RandomGenerator(torch.cuda.default_generators[gpu])
    return found


def seed(key: str, generators: Generators) -> None:
    """Begin the streams of a key. For a GPU's generator, this does not wait for the device."""
    for name, generator in generators.items():
        generator.seed(xxhash.xxh32_intdigest(f"{key}/{name}".encode()))


@contextmanager
def restored(generators: Generators) -> Iterator[None]:
    """Let the present streams continue after the block, whatever it draws or seeds."""
    before = {name: generator.get() for name, generator in generators.items()}
    try:
        yield
    finally:
        for name, generator in generators.items():
            generator.set(before[name])


@contextmanager
def seeded(key: str, generators: Generators) -> Iterator[None]:
    """Use the streams of a key within the block, and then let the earlier streams continue."""
    with restored(generators):
        seed(key, generators)
        yield


class JobSeed:
    """The seed that the first member of the job's first step had given to torch."""

    def __init__(self, group_rank: int) -> None:
        self._group_rank = group_rank
        self._own: str | None = None
        self._names: dict[int, str] = {}
        self._seed = 0
        self._is_per_rank = False
        """Whether that member's ranks had different seeds."""
        self._variants: dict[int, int] = {}
        """For ranks that share a batch, the first of them with the same seed. A value of 0 is left out."""
        self._differs = False
        """Whether the script has given the replicas different seeds."""
        self._after_draw: tuple[Generators, list[int]] | None = None
        self._has_warned = False
        self.gpus: Sequence[int] = ()
        """The GPUs that hold the models, in the order of their parameters."""
        self.is_settled = False
        """Whether a step has been committed with the seed."""

    def name(self, seed: int, base: int) -> None:
        """Let `base` stand for the seed that `Manager.seed` has derived from it and from the replica's id."""
        self._names = {seed: f"{base}/{self._group_rank}"}

    def cover(self, parameters: Iterable[torch.Tensor]) -> None:
        """Seed the generator of each GPU that holds one of these parameters."""
        on_gpus = [one for one in parameters if one.is_cuda]
        self.gpus = [*dict.fromkeys(one.get_device() for one in on_gpus)]
        for mesh in {one.device_mesh for one in on_gpus if isinstance(one, DTensor)}:
            keep_generators_apart(mesh)  # A restarted replica would otherwise draw other numbers once.

    def own(self) -> bytes:
        """Return this process's proposal, which is the script's last seed before the first batch."""
        if self._own is None:
            self._own = self._names.get(torch.initial_seed(), str(torch.initial_seed()))
        return self._own.encode()

    def adopt(self, proposals: Sequence[Sequence[bytes]], sharing: int) -> None:
        """Use the first member's proposals. Each `sharing` consecutive ranks of a member read one batch."""
        first = [*proposals[0]]
        self._seed = xxhash.xxh64_intdigest(first[0]) >> 11
        self._is_per_rank = len(set(first)) > 1
        self._variants = {at: first.index(one) for at, one in enumerate(first[:sharing]) if one != first[0]}
        self._differs = self._own in self._names.values() or any(one[0] != first[0] for one in proposals)

    @property
    def differs(self) -> bool:
        """Whether the script has given any two ranks different seeds."""
        return self._differs or self._is_per_rank

    def variant(self, sharing: int) -> str:
        """Return the ending that tells this rank's keys from those of the other ranks with its batch."""
        found = self._variants.get(self._group_rank % sharing)
        return f"/{found}" if found else ""

    def begin_step(self, key: str, generators: Generators, *, is_common: bool) -> None:
        """Seed the code that follows a draw. `is_common` means that all replicas pass the same key."""
        seed(key, generators)
        self._after_draw = None
        if is_common and self._differs and not self._has_warned:
            self._after_draw = generators, [one.hash(0) for one in generators.values()]

    def check_draws(self, object_to: Callable[[str], None]) -> None:
        """Report it if the script has drawn numbers since `begin_step` that differ between DDP's ranks."""
        if self._after_draw is not None:
            generators, hashes = self._after_draw
            self._after_draw = None
            if hashes != [one.hash(0) for one in generators.values()]:
                self._has_warned = True
                object_to(_EQUAL_DRAWS)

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
            seed(self.key("head", epoch, follows_script=True), global_generators(self.gpus))

    def begin_body(self, number: int) -> None:
        """Seed an iteration of a loop over steps. The first one has the script's own seed."""
        if self.is_settled and number:
            self.begin_step(self.key("body", number), global_generators(self.gpus), is_common=False)

    def state_dict(self) -> dict[str, int]:
        """Return the seed once it is settled."""
        if not self.is_settled:
            return {}
        variants = {f"{_VARIANT}{rank}": variant for rank, variant in self._variants.items()}
        flags = {"seed_per_rank": int(self._is_per_rank), "seed_per_replica": int(self._differs)}
        return {"seed": self._seed, **flags, **variants}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Adopt the seed of a peer or a checkpoint. A job may turn the setting on when it resumes."""
        self.is_settled = "seed" in state
        if not self.is_settled:  # A later update of the running iteration may settle the seed of its draw.
            return
        self._seed = int(state["seed"])
        self._is_per_rank = bool(state.get("seed_per_rank"))
        self._differs = bool(state.get("seed_per_replica"))
        names = [name for name in state if name.startswith(_VARIANT)]
        self._variants = {int(name.removeprefix(_VARIANT)): int(state[name]) for name in names}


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
