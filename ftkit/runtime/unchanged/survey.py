"""Find the large tensors that training does not change, and offer them to replicas that want to join.

The survey runs on the training thread after a step, but it only compares a few bytes of each tensor with
those of the previous survey. A background thread then hashes the tensors that look unchanged. A wrong guess
costs time and nothing else, because a heal compares complete checksums.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from ftkit.runtime.digest import plain_tensors
from ftkit.runtime.state import StateRegistry
from ftkit.runtime.unchanged.checksums import Checksums
from ftkit.runtime.unchanged.region import Region
from transport import HTTPTransport
from transport.state.tree import flatten

logger = logging.getLogger(__name__)

MIN_TOTAL = 16 << 20
"""The size in bytes that a rank's large tensors must have together. Less is not worth copying ahead."""

SURVEY_S = 10.0
"""The seconds between two surveys. The first two follow the first two steps."""


@dataclass(slots=True)
class _Candidate:
    """What the surveys have seen of one tensor."""

    sample: bytes = b""
    surprises: int = 0
    """How often the tensor was written to although its sample looked unchanged."""
    skips: int = 0
    """The number of surveys for which the tensor still counts as changing after a surprise."""


@dataclass(frozen=True, slots=True)
class _Offered:
    """A tensor that the transport serves while training continues."""

    region: Region
    known: Checksums

    @property
    def nbytes(self) -> int:
        return self.region.nbytes

    def read(self, low: int, high: int) -> Iterator[memoryview]:
        return self.region.read(low, high)

    def checksums(self, chunk: int) -> Sequence[bytes] | None:
        return self.known.likely(self.region)


class Survey:
    """Keeps track of which large tensors of one rank do not change."""

    def __init__(self, state: StateRegistry, transport: HTTPTransport) -> None:
        self._state, self.transport = state, transport
        self.checksums = state.checksums = Checksums(transport.chunk_bytes)
        transport.known = self.checksums.pieces
        self.regions: dict[str, Region] = {}
        """The large tensors of the state that was last saved, by name."""
        self.frozen: list[Region] = []
        """The large parameters that required no gradient at the start. The state may not include them."""
        self._has_saved = False
        self._candidates: dict[object, _Candidate] = {}
        self._offered: dict[str, object] = {}
        self._num_surveys, self._next = 0, 0.0
        self._thread: threading.Thread | None = None

    def begin(self) -> None:
        """Find out which tensors the state has. All ranks call this before they first request a quorum."""
        if self._has_saved or self._state.beside_training:  # local training does not pause for a heal
            return
        self._has_saved = True
        try:
            self.frozen = _if_large([r for p, r in self._parameters() if not p.requires_grad])
            self._note(self._state.save())
        except Exception as error:  # a heal reports the error if it persists
            logger.debug("could not save the state before joining, so nothing is copied ahead: %r", error)

    def saved(self, state: object) -> None:
        """Take the tensors from a state that was just saved, if the script has replaced earlier ones."""
        if not all(region.exists for region in self.regions.values()):
            self._note(state)

    def _note(self, state: object) -> None:
        found = ((leaf.path, Region.of(leaf.tensor)) for leaf in flatten(state)[1])
        regions = {name: region for name, region in found if region is not None}
        self.regions = regions if _if_large(list(regions.values())) else {}

    def step_ended(self) -> None:
        """Run a survey if one is due. Call this on the training thread after a committed step."""
        is_due = time.monotonic() >= self._next
        if not self._has_saved or not (is_due or self.checksums.has_served_digest):
            return
        if self._thread is not None and self._thread.is_alive():
            return
        try:
            self._survey() if is_due else self._start(self.checksums.reread)
        except Exception as error:  # an unusual kind of tensor must not end training
            logger.warning("could not look for tensors that do not change, so joins may be slow: %r", error)
            self._next = math.inf

    def _survey(self) -> None:
        self._num_surveys += 1
        self._next = time.monotonic() + SURVEY_S * (self._num_surveys > 1)
        before, self._candidates = self._candidates, {}
        unchanged, written = {}, []
        for region in _if_large(self._without_gradients()):
            candidate = self._candidates[region.key] = before.get(region.key) or _Candidate()
            memory = region.memory()
            if memory is not None and self.checksums.pieces(memory, self.transport.chunk_bytes):
                unchanged[region.key] = region
                continue
            if self.checksums.has(region):
                written.append(region)
                candidate.skips, candidate.surprises = 2**candidate.surprises - 1, candidate.surprises + 1
            previous, candidate.sample = candidate.sample, region.sample()
            if previous == candidate.sample and not candidate.skips:
                unchanged[region.key] = region
            candidate.skips = max(0, candidate.skips - 1)
        self._offer(
            {name: r for name, r in self.regions.items() if r.key in unchanged and r.exists},
            anew=bool(written),
        )
        if written or not all(map(self.checksums.has, unchanged.values())):
            self._start(partial(self.checksums.learn, unchanged.values(), written))

    def _without_gradients(self) -> list[Region]:
        """Return the large tensors of the state and of the models, except parameters that are in training."""
        found = {region.key: region for region in self.regions.values() if region.exists}
        trained = set()
        for parameter, region in self._parameters():
            found[region.key] = region
            if parameter.grad is not None:
                trained.add(region.key)
        return [region for key, region in found.items() if key not in trained and region.exists]

    def _parameters(self) -> Iterator[tuple[torch.Tensor, Region]]:
        for parameter in self._state.declared_parameters():
            if parameter.layout is torch.strided and not parameter.is_quantized:  # others would be copied
                for region in filter(None, map(Region.of, plain_tensors([parameter]))):
                    yield parameter, region

    def _offer(self, regions: dict[str, Region], *, anew: bool) -> None:
        """Replace the offer if it has changed. That makes spares compare their copies again."""
        names = {region.key: name for name, region in reversed(regions.items())}  # tied weights count once
        offered: dict[str, object] = {name: key for key, name in names.items()}
        if anew or offered != self._offered:
            self._offered = offered
            self.transport.offer({name: _Offered(regions[name], self.checksums) for name in sorted(offered)})

    def _start(self, work: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=work, name="ftkit-checksums", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop offering and hashing tensors."""
        self.transport.offer({})
        self.checksums.close()
        if self._thread is not None:
            self._thread.join()


def _if_large(regions: list[Region]) -> list[Region]:
    return regions if sum(region.nbytes for region in regions) >= MIN_TOTAL else []
