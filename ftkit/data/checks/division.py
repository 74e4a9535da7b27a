"""Find out whether ftkit or the script divides a loader's data among the ranks, and tell the user.

A script may need `len(loader)` at once, so the ranks of a group compare their loaders as soon as they have
prepared them. An iterator can be read only once, so they compare its first batches in the first draw. Errors
wait for that draw too, because the loader may serve only for evaluation. `verdict.py` makes the decisions.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, TypeVar

import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from ftkit.data import ranks, sharding
from ftkit.data.checks import probe, replicas
from ftkit.data.checks.fingerprints import ALIKE, DATASET, Fingerprint, agreement, differing_parts
from ftkit.data.checks.undo import can_repeat
from ftkit.data.checks.verdict import Kind, Reading, Verdict, are_alike, judge, judge_once
from ftkit.data.dealer import Dealer
from ftkit.data.indexed import IndexedEpoch, batch_size_of, has_order
from ftkit.data.lanes.source import laned_loader
from ftkit.data.positions import parts_of
from ftkit.data.proxy import inner_loader, length_of
from ftkit.data.randomness import Randomness, encode
from ftkit.data.streamed import StreamedEpoch
from ftkit.data.streaming_libraries import library_of
from ftkit.errors import ConfigError
from ftkit.manager import Manager, loader_interface
from ftkit.runtime.reporting import remark
from ftkit.telemetry.audible import AboutResult

logger = logging.getLogger(__name__)

T = TypeVar("T")

_PAGE = "docs/data.md#who-divides-the-data"
_UNDECIDED = (
    "ftkit cannot tell whether the script has already divided {loader} among the ranks, because {evidence}. "
    "Pass divided=True to ftkit.prepare if each rank has its own share, or divided=False if all have the "
    f"same data ({_PAGE})"
)
_NEEDS_ONE_GROUP = (
    "the script has already divided {loader} among the ranks ({evidence}), but a job with several replicas "
    "needs ftkit to divide the data. Give each rank all data, as if it were rank 0 of 1, or run one replica "
    f"group. If the ranks differ only by chance, pass divided=False to ftkit.prepare ({_PAGE})"
)
_WRONG_LENGTH = (
    "the script has already divided {loader} among the ranks ({evidence}), but that was unknown when "
    f"len(loader) was read, which was therefore too small. Pass divided=True to ftkit.prepare ({_PAGE})"
)
_NEEDS_ALL = (
    "the script has already divided its {dataset} among the ranks ({evidence}), and ftkit.DataLoader would "
    "divide it again. Give each rank all data, or run one replica group and pass torch's DataLoader to "
    "ftkit.prepare. If the ranks differ only by chance, pass group_rank and group_world_size to "
    f"ftkit.DataLoader ({_PAGE})"
)
_BY_GROUP = (
    "the script divides {loader} only among the ranks of one replica group, so all replicas would train on "
    "the same samples. torch.distributed covers only this group. Give the loader torch's DistributedSampler "
    f"over all data, or give a stream to ftkit.Lanes ({_PAGE})"
)
_REPEATED = (
    "all replicas have read the same first batch from %s, which ftkit does not divide, so they seem to TRAIN "
    "ON THE SAME SAMPLES. torch.distributed covers only one replica group. Give the loader torch's "
    f"DistributedSampler over all data, or give a stream to ftkit.Lanes ({_PAGE})"
)
_TWICE = (
    "%s seems to be divided twice, because %s. Each rank trains only on a part of its own batches. Give each "
    f"rank all data, or prepare the loader with divided=True in a plain script ({_PAGE})"
)
_SHORT = (
    "a whole pass over %s has covered %d %s, but the script's own %d loaders would yield %d, which may be "
    f"other samples, because %s. In a plain script, pass divided=True or False to ftkit.prepare ({_PAGE})"
)


class Division:
    """Knows whether the ranks of this group have common data or their own shares in one loader.

    Args:
        manager: the manager of this replica.
        dealer: the loader's dealer.
        loader: the loader that the script or its framework has built.
        is_plain: whether the script has no framework, so that it can declare the answer.
        is_split: whether a framework divides the loader under DDP, whatever it holds. So does ftkit then.
        declared: the script's argument `divided`.
    """

    def __init__(
        self,
        manager: Manager,
        dealer: Dealer,
        loader: Any,
        *,
        is_plain: bool,
        is_split: bool,
        declared: bool | None,
    ) -> None:
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._dealer = dealer
        self._loader = loader = inner_loader(loader)
        self._is_plain = is_plain
        self._is_split = is_split
        self._is_first = not (self._runtime.joined and self._runtime.current_step())
        """False for a loader of a later epoch, which gets no line of its own."""
        self._label = f"the loader {dealer.name!r} ({_parts_named(loader)})"
        self.num_ranks = dealer.num_ranks
        self._has_told_length = self._has_checked_split = False
        self.verdict: Verdict | None = Verdict(Kind.COMMON, "")
        """The result, or None if it needs the first batches."""
        self._of_inner: Verdict | None = None
        """The verdict on the loader inside a wrapper, which may still divide that loader's common data."""
        self._doubt = ""
        """Why a pass may cover less than the script's own loaders."""
        is_ours = laned_loader(loader) is not None or any(map(library_of, parts_of(loader, in_workers=True)))
        self._may_measure = declared is None and not is_ours
        self._compares = self.num_ranks > 1 and self._may_measure
        if declared and is_ours:
            raise ConfigError(f"ftkit always divides {self._label} itself; remove divided=True")
        if declared:
            self.verdict = Verdict(Kind.SHARES, "divided=True")
        elif self._compares and not is_split:
            self.verdict = None

    @property
    def has_shares(self) -> bool:
        """Whether each rank trains on all batches of its own loader."""
        return self.verdict is not None and self.verdict.kind is Kind.SHARES

    def note_length(self) -> None:
        """Record that the script has read the loader's length, which depends on the verdict."""
        self._has_told_length = True

    def gather(self, own: T, kind: type[T]) -> list[T]:
        """Return the values of the group's ranks, without the further ranks of tensor parallelism."""
        values = replicas.gather(self._runtime.gather_in_group, own, kind)
        return values[:: len(values) // self.num_ranks]

    # -- measuring -------------------------------------------------------------------------------------

    def measure(self) -> None:
        """Compare the ranks' loaders, unless the verdict is known. All ranks must call this together."""
        self._conclude(self.verdict or self._measure())

    def _conclude(self, verdict: Verdict | None) -> None:
        if verdict and verdict.kind is Kind.SHARES and self.verdict is None and self._has_told_length:
            raise ConfigError(_WRONG_LENGTH.format(loader=self._label, evidence=verdict.evidence))
        self.verdict = verdict

    def _measure(self) -> Verdict | None:
        loader, sharder = self._loader, sharding.sharder_of(self._loader)
        if has_order(loader):
            if sharder is None or sharding.world_size_of(sharder) < self.num_ranks:
                return self._judge(loader, sharder)
            spans_replicas = sharding.world_size_of(sharder) > self.num_ranks
            if spans_replicas or ranks.is_strided(sharding.samplers_of(loader)[0], sharder):
                self._compares = False
                return Verdict(Kind.COMMON, "")
            return self._judge(
                loader, sharder, loads=False
            )  # A subclass may have chosen its indices already.
        inner = _unwrapped(loader)
        verdict = self._judge(inner, None)
        is_wrapped = inner is not loader or sharding.has_indices(loader)
        if verdict and verdict.kind is Kind.COMMON and is_wrapped and self._is_plain:
            self._of_inner = verdict
            return None
        return verdict

    def _judge(self, loader: Any, sharder: Any, *, loads: bool = True) -> Verdict | None:
        """Compare the ranks' loaders, apart from the work of `sharder`, which ftkit runs for all ranks."""

        def read(is_seeded: bool) -> list[Reading]:
            size = 0 if sharder is None else sharding.world_size_of(sharder)
            with sharding.as_rank(sharder, 0, size) if size else nullcontext():
                return self.gather(probe.read(loader, is_seeded=is_seeded, loads=loads), Reading)

        verdict = judge(read) if all(self.gather(can_repeat(loader), bool)) else None
        return verdict if self._is_plain or self._is_split else self._settled(verdict)

    def _settled(self, verdict: Verdict | None) -> Verdict:
        """Resolve an open verdict where a script cannot declare one. One group then behaves as DDP does."""
        if verdict is not None and verdict.kind is not Kind.UNKNOWN:
            return verdict
        return Verdict(Kind.SHARES if self._manager.planned_replicas() == 1 else Kind.COMMON, "as under DDP")

    def judge_first(self, epoch: IndexedEpoch | StreamedEpoch, first: int) -> None:
        """Compare the batches from the position `first` on, if the ranks have agreed on their seeds."""
        if not all(self.gather(self._runtime.counts and not self._manager.errored(), bool)):
            return
        positions = range(first + probe.BATCHES)[first : epoch.length(first + probe.BATCHES)]
        batches = [
            epoch.order.indices(at) if isinstance(epoch, IndexedEpoch) else epoch.get(at, 1)
            for at in positions
        ]
        verdict = judge_once(self.gather(Reading(probe.fields_of(batches or ["empty"])), Reading))
        if self._of_inner and verdict.kind is not Kind.SHARES:
            verdict = self._of_inner
        elif isinstance(epoch, StreamedEpoch):
            states = Randomness(()).get()  # These are still the rank's own, because the stream uses a copy.
            used = encode({name: states[name] for name in sorted(epoch.used_generators())})
            seeds = set(self.gather(zlib.crc32(used.encode()), int))
            verdict = verdict._replace(may_differ=len(seeds) > 1)
        self._conclude(verdict)

    def check(self) -> None:
        """Raise `ConfigError` unless the job can train on each sample once. A step is drawing its batches."""
        if self.verdict is None or self.verdict.kind is Kind.COMMON:
            return
        is_joining = len(self._runtime.step_members()) > 1 and not self._dealer.has_committed
        if not self.has_shares or is_joining or self._manager.planned_replicas() > 1:
            text = _NEEDS_ONE_GROUP if self.has_shares else _UNDECIDED
            raise ConfigError(text.format(loader=self._label, evidence=self.verdict.evidence))

    def refuse_parts(self, orders_differ: bool) -> None:
        """Raise `ConfigError` if each replica has its own part of the data. All must call this together."""
        loader, planned = _unwrapped(self._loader), self._manager.planned_replicas()
        sharder = sharding.sharder_of(loader)
        is_as_under_ddp = self._is_split or (
            sharder is not None and sharding.world_size_of(sharder) > self.num_ranks
        )
        if is_as_under_ddp or not self._may_measure:
            return
        if orders_differ and planned > 1 and has_order(loader) and sharder is None:
            per_step = (batch_size_of(loader) or 0) * planned
            if abs((length_of(loader.dataset) or 0) - len(loader) * per_step) < per_step:
                evidence = "each replica's sampler yields another part of the dataset"
                raise ConfigError(_NEEDS_ONE_GROUP.format(loader=self._label, evidence=evidence))
        if self._dealer.compares_replicas and replicas.have_shares(
            self._manager, loader, self._label, orders_differ=orders_differ
        ):
            raise ConfigError(_NEEDS_ONE_GROUP.format(loader=self._label, evidence=replicas.EVIDENCE))

    def refuse_repeats(self, batch: object) -> None:
        """Check that the replicas differ in data that ftkit does not divide. All pass their first batches.

        If all ranks read the same data, they may do so under DDP too, so that gets only a warning.
        """
        loader = _unwrapped(self._loader)
        drawn = Reading(probe.fields_of([batch]))
        seeded = probe.read(loader, is_seeded=True) if self._compares and can_repeat(loader) else drawn
        own = self._manager.settings.group_rank, drawn, seeded
        found = replicas.gather(self._dealer.exchange, own, tuple[int, Reading, Reading])
        if are_alike([one for _, one, _ in found]):
            self._warn(_REPEATED % self._label)
        elif are_alike([one for rank, _, one in found if not rank]) and not are_alike(
            [one for *_, one in found]
        ):
            raise ConfigError(_BY_GROUP.format(loader=self._label))

    # -- the account -----------------------------------------------------------------------------------

    def announce(self, num_steps: Callable[[], int], *, is_dealt: bool) -> None:
        """Say who divides the data, after this process's first step on it."""
        if self.verdict and self.has_shares:
            who = f"the script divides {self._label} among {self.num_ranks} rank(s) ({self.verdict.evidence})"
        elif is_dealt:
            planned = self._manager.planned_replicas() * self.num_ranks
            who = f"ftkit divides {self._label} among {planned} rank(s)"
        else:
            who = f"ftkit does not divide {self._label}, so the script must do that"
        length = "ends with the data"
        with suppress(TypeError, NotImplementedError, OverflowError):  # The loader has no length.
            length = f"has {num_steps()} steps of one batch per rank"
        if self._is_first:
            tell(self._manager, f"{who}; an epoch {length}")

    def check_split(self) -> None:
        """Warn if a framework divides shares again, as it does under DDP. The job is about to begin."""
        if self._compares and self._is_split and not self._has_checked_split and has_order(self._loader):
            self._has_checked_split = True
            verdict = self._judge(self._loader, sharding.sharder_of(self._loader))
            if verdict and verdict.kind is Kind.SHARES:
                self._suspect(verdict.evidence)

    def _suspect(self, evidence: str) -> None:
        self._doubt = evidence
        self._compares = False
        self._warn(_TWICE % (self._label, evidence))

    def _warn(self, text: str) -> None:
        if not self._manager.settings.group_rank:
            logger.warning(AboutResult(text))

    def watch(self, fingerprint: Fingerprint, total: int | None) -> None:
        """Compare later batches of common data. `total` is the number of batches if the pass has ended."""
        if self._compares:
            first, *others = self.gather(fingerprint, Fingerprint)
            scores = [agreement(first, other) for other in others]
            if any(max(one.values(), default=1) < ALIKE or DATASET in differing_parts(one) for one in scores):
                self._suspect("the ranks read different batches")
        if self.verdict and self.verdict.may_differ and dist.is_initialized():  # The script keeps its ranks.
            self.verdict = self.verdict._replace(may_differ=False)
            self._doubt = self._doubt or "the ranks have different seeds"
        if total and self._doubt:
            size = batch_size_of(self._loader)
            covered, unit = (total * size, "samples at most") if size else (total, "batches")
            self._warn(
                _SHORT % (self._label, covered, unit, self.num_ranks, covered * self.num_ranks, self._doubt)
            )
            self._doubt = ""


def tell(manager: Manager, line: str) -> None:
    """Show a line about the division of the data, once per group."""
    if not manager.settings.group_rank:
        logger.info("%s", line)
        remark(line)


def refuse_shares(manager: Manager, loader: Any, *, in_group: bool) -> None:
    """Raise `ConfigError` if a group's ranks, or else the replicas, have given shares to `ftkit.DataLoader`.

    All of them must call this together. `loader` is the one of torch that loads the samples.
    """
    name = type(loader.dataset).__name__
    if in_group:
        exchange = loader_interface(manager).gather_in_group
        verdict = judge(
            lambda is_seeded: replicas.gather(
                exchange, probe.read_dataset(loader, is_seeded=is_seeded), Reading
            )
        )
        if verdict and verdict.kind is Kind.SHARES:
            raise ConfigError(_NEEDS_ALL.format(dataset=name, evidence=verdict.evidence))
    elif replicas.have_shares(manager, loader, f"their {name}"):
        raise ConfigError(_NEEDS_ALL.format(dataset=name, evidence=replicas.EVIDENCE))


def _unwrapped(loader: Any) -> Any:
    """Return the loader to read for a trial. A wrapper around it may start threads or keep an iterator."""
    inner = [] if has_order(loader) else parts_of(loader)[1:]
    return next((part for part in inner if isinstance(part, DataLoader)), loader)


def _parts_named(loader: Any) -> str:
    """Return the names by which a user recognizes a loader."""
    usual = (BatchSampler, RandomSampler, SequentialSampler)
    samplers = sharding.samplers_of(loader) if sharding.has_indices(loader) else []
    parts = [getattr(loader, "dataset", loader), *(one for one in samplers if type(one) not in usual)]
    return ", ".join(getattr(part, "__name__", type(part).__name__) for part in parts)
