"""Refuse replicas that train on identical batches, or that repeat their data after a restart.

In the first steps of each quorum, a forward hook hashes the inputs of the models. The hashes are added to the
small all-reduce that ends each step, so the check needs no collective of its own. Later steps run without the
hook.

The check cannot see constant inputs, calls that bypass `forward`, or a `forward` that `torch.compile` traces
from outside the wrapper.
"""

from __future__ import annotations

import ctypes
import logging
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, nullcontext, suppress
from itertools import combinations
from typing import Any

import torch

from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.host_copy import HostCopy
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

SLOTS = 8
"""The length of the list of batch hashes that the replicas exchange at the end of a step.

Each replica writes its hash to one slot. In a larger job, several replicas share a slot.
"""

_STEPS = 4
"""How many steps are checked each time the set of replicas changes."""
_REMEMBERED = 256
"""The maximum number of batch hashes that are remembered. The job's earliest hashes are the ones kept."""
_SAMPLE = 1 << 18
"""The minimum number of elements that are sampled from a large input tensor for its hash."""
_DEPTH = 4
"""How deeply tensors may be nested in the arguments of a model."""

IDENTICAL_BATCHES = (
    "two replicas train on identical batches, so one of them is wasted. The likely cause is a "
    "DistributedSampler or a seed that depends on the torch.distributed rank, which is 0 of 1 in every "
    "replica. Let ftkit divide the data, or give each replica its own seed (docs/porting.md). If the inputs "
    "are meant to be equal, digest_every=0 lets the job run without comparing its replicas"
)
_REPEATED = (
    "this replica has started in a running job and repeats batches that the job has already trained on. The "
    "likely cause is a data iterator or a seed that starts from the beginning after each restart. Pass the "
    "loader to ftkit.prepare, or call manager.seed(base + step) in each step. If the "
    "inputs are meant to recur, digest_every=0 lets the job run without comparing its replicas"
)


class BatchCheck(Feature):
    """Detects replicas that train on the same batches, or that repeat old batches after a restart.

    It hashes the model's inputs for a few steps, and compares the hashes with those of the other replicas.
    """

    def __init__(
        self,
        step: TrainingStep,
        models: Callable[[], Iterable[torch.nn.Module]],
        place: Callable[[], int],
        has_loader: Callable[[], bool],
    ) -> None:
        """`place` returns this replica's rank in the step.

        `has_loader` returns whether a data loader restores its position from peers. The check for repeated
        data is then skipped.
        """
        self._step = step
        self._models = models
        self._place = place
        self._has_loader = has_loader
        self.seen: list[int] = []
        """The hashes of the batches that were checked so far, on any replica.

        A replica that joins receives this list. It can then notice that it repeats old data.
        """
        self._before: set[int] = set()
        """The hashes of batches that the job trained on before this process started training.

        A match suggests that the script has restarted its data from the beginning.
        """
        self._has_stepped = False
        self._hooks = ExitStack()
        self._steps_left = 0
        self._hash = 0
        """The hash of the current step's inputs, or 0 if there were none."""
        self._copies: deque[HostCopy] = deque()
        """The inputs that are not in `_hash` yet, because a GPU is still copying them to the host."""
        self._twins: dict[tuple[int, int], int] | None = None
        """The first hash of each pair of slots whose hashes have been equal in all checked steps."""
        self._has_named_twins = self._has_drawn = False
        self._repeated = _Evidence()

    def save_entries(self) -> Mapping[str, object]:
        """Return the hashes of the checked batches."""
        return {"batch_hashes": self.seen}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Store the list of batch hashes that another replica has sent to this one."""
        self.seen = list(entries.get("batch_hashes", ()))
        if not self._has_stepped:
            self._before = set(self.seen)

    def on_quorum(self) -> None:
        """Hook the models, so that their inputs are hashed in the next few steps."""
        self.stop()
        self._steps_left = _STEPS
        self._twins = None
        if self._has_loader():
            self._before = set()
        for model in self._models():
            with suppress(RuntimeError):  # TorchScript modules do not accept hooks.
                handle = model.register_forward_pre_hook(UncopiedHook(self._add), with_kwargs=True)
                self._hooks.enter_context(handle)

    def stop(self) -> None:
        """Remove the hooks."""
        self._hooks.close()
        self._steps_left = 0
        self.on_abort()

    def _add(self, inputs: object) -> None:
        if torch.is_grad_enabled():
            for tensor in tensors_within(inputs):
                with suppress(RuntimeError, TypeError):  # Some tensor subclasses do not expose their memory.
                    self._copies.append(HostCopy(_sample_of(tensor)))
                while self._copies and self._copies[0].is_ready():
                    self._hash_next()

    def _hash_next(self) -> None:
        copy = self._copies.popleft().get()
        data = ctypes.string_at(copy.data_ptr(), copy.nbytes) if copy.data_ptr() else b""
        self._hash = zlib.crc32(data, self._hash) or 1

    def ballot(self) -> Numbers:
        """Return `SLOTS` integers, of which one is this replica's batch hash and the others are 0."""
        while self._copies:
            self._hash_next()
        slots = [0] * SLOTS
        if self._hash:
            slots[self._place() % SLOTS] = self._hash
        self._has_drawn |= self._step.passes.num_batches > 0  # A later update may use the same draw.
        # All ranks must reach one verdict, so they all read the hashes of each replica's first rank.
        is_first_rank = not self._step.quorums.settings.group_rank
        return Numbers(job=[*(slots if is_first_rank else [0] * SLOTS), self._is_excused], plane=slots)

    @property
    def _is_excused(self) -> bool:
        """If ftkit has given the replicas different samples, equal inputs would be equal under DDP too."""
        return self._has_drawn or not self._step.quorums.settings.digest_every

    def approves(self, reduced: Numbers) -> bool:
        """Stop the job if two replicas have had the same inputs in all checked steps.

        One step proves nothing, because a model may get the same constant input in every step.
        """
        *slots, is_excused = reduced.job
        if not (self._steps_left and any(slots)):
            return True
        equal = {(i, j): slots[i] for i, j in combinations(range(SLOTS), 2) if slots[i] == slots[j] != 0}
        before = equal if self._twins is None else self._twins
        self._twins = {pair: first for pair, first in before.items() if pair in equal}
        if all(first == equal[pair] for pair, first in self._twins.items()):
            return True
        if not is_excused:
            return not self._step.refusals.stop(IDENTICAL_BATCHES)
        if not self._has_named_twins:
            self._has_named_twins = True
            logger.warning(IDENTICAL_BATCHES)
        return True

    def read_ballot(self, reduced: Numbers) -> None:
        """Compare this replica's batch hash with the job's earlier hashes after a committed step."""
        self._has_stepped = True
        if not self._steps_left:
            return
        slots = reduced.plane
        place = self._place()
        if self._hash:
            others = [value for slot, value in enumerate(slots) if value and slot != place % SLOTS]
            # If the peers repeat their batches too, the job has begun another epoch in the same order.
            is_new_epoch = bool(others) and self._before.issuperset(others)
            repeats = self._repeated.add(self._hash, matches=self._hash in self._before and not is_new_epoch)
            if repeats and self._step.quorums.settings.digest_every:
                self._step.refusals.add(_REPEATED)
        new = [value for value in dict.fromkeys(slots) if value and value not in self.seen]
        self.seen = [*self.seen, *new][:_REMEMBERED]
        self._steps_left = self._steps_left - 1
        self._hash = 0
        if not self._steps_left:
            self._before = set()
            self.stop()

    def on_abort(self) -> None:
        """Forget the inputs of the step that has ended."""
        self._hash = 0
        self._copies.clear()


class _Evidence:
    """Collects matches with the job's earlier batches, until they are convincing.

    That needs matches for at least two distinct batches, and no batch without a match. A single
    matching hash proves nothing, because a model may get the same constant input in every step.
    """

    def __init__(self) -> None:
        self._matched: set[int] = set()
        self._refuted = False

    def add(self, value: int, *, matches: bool) -> bool:
        """Count a batch, and return whether the script repeats its data."""
        self._refuted = self._refuted or not matches
        self._matched.add(value)
        return len(self._matched) > 1 and not self._refuted


class UncopiedHook:
    """A hook of a module that reports its arguments, except under `torch.compile`.

    If the module is copied, the hook of the copy does nothing.
    """

    def __init__(self, report: Callable[[object], None]) -> None:
        self._report = report

    def __call__(self, module: torch.nn.Module, args: Any, kwargs: Any = None) -> None:
        """Report the arguments."""
        if not torch.compiler.is_compiling():
            self._report((args, kwargs))

    def __reduce__(self) -> tuple[Any, ...]:
        # The copy is a no-op from the standard library, so that a saved module loads without ftkit.
        return getattr, (nullcontext(), "__exit__")


def tensors_within(value: object, depth: int = _DEPTH) -> Iterator[torch.Tensor]:
    """Yield the tensors in nested containers and in the attributes of batch objects."""
    if isinstance(value, torch.Tensor):
        yield value
    elif depth >= 0 and not isinstance(value, torch.nn.Module | type):
        if not isinstance(value, Mapping | list | tuple):
            value = getattr(value, "__dict__", ())
        items: Any = value.values() if isinstance(value, Mapping) else value
        for item in items:
            yield from tensors_within(item, depth - 1)


def _sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the elements of a tensor, or evenly spaced elements if it is large."""
    flat = tensor.detach().reshape(-1)
    # An odd stride does not select the same column of every row.
    return flat[:: (flat.numel() // _SAMPLE - 1) | 1] if flat.numel() > 2 * _SAMPLE else flat
