"""Find the large tensors that training does not change, and let new replicas download them.

The search is called a survey. It runs on the training thread after a step, so it has to be cheap. It takes a
few bytes from each tensor, and compares them with the bytes from the previous survey. A background thread
then hashes the tensors that look unchanged.

A tensor may look unchanged although it has changed. That mistake costs only time, because a replica that
joins compares the checksums of whole tensors.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.unchanged.checksums import Checksums
from ftkit.runtime.state.region import Region
from transport import HTTPTransport
from transport.state.tree import flatten
from transport.threadpool import Task, ThreadPool

logger = logging.getLogger(__name__)

MIN_TOTAL = 16 << 20
"""ftkit looks for unchanged tensors only if a rank's large tensors add up to this many bytes.

A smaller amount is not worth copying before a replica joins.
"""

SURVEY_S = 10.0
"""The seconds between two searches for unchanged tensors.

At the start of training there is no such pause: a search runs after each of the first two steps.
"""


@dataclass(slots=True)
class _Candidate:
    """The history of one tensor that may be unchanged.

    `sample` has a few of the tensor's bytes from an earlier check.
    """

    sample: bytes = b""
    surprises: int = 0
    """How often the tensor looked unchanged and was hashed, but was then written to."""
    skips: int = 0
    """How many more searches for unchanged tensors skip this tensor, even if it looks unchanged.

    This number grows with `surprises`. A tensor that changes now and then is therefore not hashed over and
    over.
    """


@dataclass(frozen=True, slots=True)
class _Offered:
    """An unchanged tensor that new replicas can download while this replica keeps training."""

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
        self.state, self.transport = state, transport
        self.checksums = state.checksums = Checksums(transport.chunk_bytes)
        transport.known = self.checksums.pieces
        self.regions: dict[str, Region] = {}
        """The memory of each large tensor in the training state, by the tensor's name."""
        self.frozen: list[Region] = []
        """The large parameters that had `requires_grad=False` at the start.

        They may be missing from `regions`, because a script may leave frozen parameters out of its saved
        state.
        """
        self.skips_step = False
        """Whether to skip the search for unchanged tensors after the next step.

        The first step after a replica joins is already slow, and the search would add to that.
        """
        self._has_saved = False
        self._candidates: dict[object, _Candidate] = {}
        self._offered: dict[str, object] = {}
        self._num_surveys, self._next = 0, 0.0
        self._pool = ThreadPool()
        """A reusable thread for hashing. Starting a new thread each time would block the training thread."""
        self._task: Task | None = None

    def begin(self) -> None:
        """Collect the training state once, to find its large tensors.

        Every rank calls this method before it first asks to join the job.
        """
        if self._has_saved or self.state.beside_training:  # local training does not pause for a heal
            return
        self._has_saved = True
        try:
            self.frozen = _if_large([r for p, r in self._parameters() if not p.requires_grad])
            self._note(self.state.save())
        except Exception as error:  # a heal reports the error if it persists
            logger.debug(
                "could not collect the training state, so this replica downloads no tensors before it "
                "joins: %r",
                error,
            )

    def saved(self, state: object) -> None:
        """Look for large tensors in a training state that was just saved, and update `regions`.

        This is done only if a known tensor has been freed or moved, for example because the script replaced
        it.
        """
        if not all(region.exists for region in self.regions.values()):
            self._note(state)

    def _note(self, state: object) -> None:
        found = ((leaf.path, Region.of(leaf.tensor)) for leaf in flatten(state)[1])
        regions = {name: region for name, region in found if region is not None}
        self.regions = regions if _if_large(list(regions.values())) else {}

    def step_ended(self) -> None:
        """Search for unchanged tensors if a search is due.

        Call this on the training thread after a committed step.
        """
        if self.skips_step:
            self.skips_step = False
            return
        is_due = time.monotonic() >= self._next
        if not self._has_saved or not (is_due or self.checksums.has_served_digest):
            return
        if self._task is not None and not self._task.wait(0):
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
        copies = {region: region.sample() for region in _if_large(self._without_gradients())}
        for region in reversed(copies):  # the host waits for a GPU only once, for the last copy
            candidate = self._candidates[region.key] = before.get(region.key) or _Candidate()
            memory = region.memory()
            if memory is not None and self.checksums.pieces(memory, self.transport.chunk_bytes):
                unchanged[region.key] = region
                continue
            if self.checksums.has(region):
                written.append(region)
                candidate.skips, candidate.surprises = 2**candidate.surprises - 1, candidate.surprises + 1
            previous, candidate.sample = candidate.sample, bytes(copies[region].get().tolist())
            if previous == candidate.sample and not candidate.skips:
                unchanged[region.key] = region
            candidate.skips = max(0, candidate.skips - 1)
        self._offer(
            {name: r for name, r in self.regions.items() if r.key in unchanged and r.exists},
            force=bool(written),
        )
        if written or not all(map(self.checksums.has, unchanged.values())):
            self._start(partial(self.checksums.learn, unchanged.values(), written))

    def _without_gradients(self) -> list[Region]:
        """Return the large tensors that may be unchanged.

        These are the tensors in the training state and the parameters of the models. A parameter that has a
        gradient is being trained, so it is left out.
        """
        found = {region.key: region for region in self.regions.values() if region.exists}
        trained = set()
        for parameter, region in self._parameters():
            found[region.key] = region
            if parameter.grad is not None:
                trained.add(region.key)
        return [region for key, region in found.items() if key not in trained and region.exists]

    def _parameters(self) -> Iterator[tuple[torch.Tensor, Region]]:
        for parameter in self.state.declared_parameters():
            if parameter.layout is torch.strided and not parameter.is_quantized:  # others would be copied
                for region in filter(None, map(Region.of, plain_tensors([parameter]))):
                    yield parameter, region

    def _offer(self, regions: dict[str, Region], *, force: bool) -> None:
        """Tell the transport which tensors new replicas may download.

        Every update makes the waiting spare replicas check their copies again. The same list is therefore not
        sent twice. Set `force` to send it anyway, after a write to one of the listed tensors.
        """
        names = {region.key: name for name, region in reversed(regions.items())}  # tied weights count once
        offered: dict[str, object] = {name: key for key, name in names.items()}
        if force or offered != self._offered:
            self._offered = offered
            self.transport.offer({name: _Offered(regions[name], self.checksums) for name in sorted(offered)})

    def _start(self, work: Callable[[], None]) -> None:
        self._task = self._pool.start(work, "ftkit-checksums")

    def wait(self) -> None:
        """Wait until the background thread has finished hashing."""
        if self._task is not None:
            self._task.wait()

    def close(self) -> None:
        """Stop offering and hashing tensors."""
        self.transport.offer({})
        self.checksums.close()
        self.wait()
        self._pool.close()


def _if_large(regions: list[Region]) -> list[Region]:
    return regions if sum(region.nbytes for region in regions) >= MIN_TOTAL else []
