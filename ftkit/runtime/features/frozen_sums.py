"""Compare a slice of the large frozen CPU parameters in each vote, instead of all of them in one step.

Every byte is still compared once in `digest_every` steps, but no step takes much longer than the others.

A join would read these parameters three times while the job waits: to compare the sources, to find what the
joiner lacks, and to check its first update. Only the second reading must happen in the pause, because the
script may write through `.data` until then. The sources therefore hash them while they still train. The third
reading is omitted if the second has verified the joiner's parameters.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

import numpy as np
import torch

from ftkit.core.drift import digest_of
from ftkit.core.model import Quorum, Record
from ftkit.core.rank import Phase
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.digest import large_frozen, plain_tensors, sums_of
from ftkit.runtime.state.region import Region
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.stacks import Stacks
from ftkit.runtime.step.training_step import TrainingStep
from transport.state.manifest import checksum
from transport.state.tensors import is_ordinary, memory_of, memory_view


class _Ahead(NamedTuple):
    """A hash of parameters that was taken shortly before a planned quorum."""

    quorum_id: int = 0
    parameters: Sequence[torch.Tensor] = ()
    digest: int = 0


class FrozenSums(Feature):
    """Takes the large frozen parameters out of the periodic digest, and hashes them in slices."""

    in_local_training = False

    def __init__(self, state: StateRegistry, step: TrainingStep) -> None:
        self._state, self._step, self._rank = state, step, step.rank
        self._frozen: list[torch.Tensor] | None = None
        """The parameters, which all members look up in the same steps."""
        self._ahead = _Ahead()
        self._replaced: Sequence[torch.Tensor] = ()
        """The parameters for which the running comparison uses the hash in `_ahead`."""
        self._is_verified = False
        """Whether the quorum's heal has verified the parameters of all members that it has healed."""
        state.compared_in_slices = self._omitted
        step.quorums.healer.hashed_ahead = self._hashed_ahead

    def before_entering(self, quorum: Quorum) -> None:
        """Hash the parameters for the comparison that precedes a heal from several sources."""
        if self._rank.must_meet(quorum) or self._step.num_replicas() < 2:
            return
        exempt = self._state.divergence.exempt
        parameters = [p for p in self._frozen or () if p not in exempt and _is_dense(p)]
        with suppress(OSError, RuntimeError):  # The comparison then reads them.
            parts = plain_tensors(parameters)
            self._ahead = _Ahead(quorum.id, parameters, digest_of(map(_hash_in_use, parts)))

    @contextmanager
    def _hashed_ahead(self) -> Iterator[int]:
        ahead, self._ahead, quorum = self._ahead, _Ahead(), self._rank.quorum
        is_recent = quorum is not None and quorum.id == ahead.quorum_id and not self._rank.drift.found
        self._replaced = ahead.parameters if is_recent else ()
        try:
            yield ahead.digest if self._replaced else 0
        finally:
            self._replaced = ()

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Look the parameters up again in the next vote, as a new member does."""
        self._frozen = None
        self._is_verified = False

    def heal_ballot(self) -> Sequence[int]:
        """Return whether this member has healed, and its parameters may still differ from those received."""
        plan = self._rank.plan
        if plan is None or not plan.heals:
            return [False]
        frozen = large_frozen(self._state.stored_parameters())
        return [bool(plan.drifted) or not (frozen and self._step.quorums.healer.has_verified(frozen))]

    def read_heal_ballot(self, reduced: Sequence[int]) -> None:
        """Learn whether the vote on the next update must compare all of the parameters."""
        self._is_verified = not reduced[0]

    def on_heal(self) -> None:
        """Forget the parameters, because loading a state may have replaced them."""
        self._frozen = None

    def ballot(self) -> Numbers | None:
        """Return the hash of this step's slice."""
        state, count = self._state, self._rank.drift.every
        index = self._rank.version.step % count
        if self._frozen is None or not index:
            self._frozen = [] if self._step.shardings_differ else large_frozen(state.stored_parameters())
            free = state.unshared_parameters()
            self._frozen = [one for one in self._frozen if one not in free]
        if not self._frozen or self._step.num_copies() < 2:
            return None
        tensors = plain_tensors(p for p in self._frozen if p not in state.divergence.exempt)
        return Numbers(digest=digest_of(filter(None, (_sum_slice(one, index, count) for one in tensors))))

    def _omitted(self) -> list[torch.Tensor]:
        """Return the parameters that a digest omits. A vote omits them unless it has a reason for doubt."""
        rank = self._rank
        if rank.phase is not Phase.COMPUTING or not self._step.collectives.finite or rank.plan is None:
            return [*self._replaced]
        is_doubtful = rank.drift.follows_heal(rank.version.step, rank.plan) and not self._is_verified
        return [] if is_doubtful else self._frozen or []


def _is_dense(parameter: torch.Tensor) -> bool:
    return all(
        is_ordinary(part) and part.is_cpu and part.is_contiguous() for part in plain_tensors([parameter])
    )


def _hash_in_use(tensor: torch.Tensor) -> int:
    """Hash a tensor that the script may change or free meanwhile."""
    found = checksum(Region.of(memory_of(tensor)).read(0, tensor.nbytes))
    return int.from_bytes(found[:8], "little", signed=True)


def _sum_slice(tensor: torch.Tensor, index: int, count: int) -> int:
    """Sum one of `count` slices as `checksum` does. torch would have to copy a slice that is not aligned."""
    length = tensor.numel() if tensor.is_contiguous() else len(tensor)
    start, stop = length * index // count, length * (index + 1) // count
    if not (is_ordinary(tensor) and tensor.is_cpu and tensor.is_contiguous()):
        part = (tensor.view(-1) if tensor.is_contiguous() else tensor)[start:stop]
        return sum(sums_of(Stacks([part]))[id(part)])
    data = memory_view(tensor)[start * tensor.itemsize : stop * tensor.itemsize]
    words = np.frombuffer(data, np.int64, len(data) // 8)
    return (int(words.sum()) + sum(data[words.nbytes :]) + 2**63) % 2**64 - 2**63
