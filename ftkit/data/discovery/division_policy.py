"""Stop a job, warn or inform the user, depending on who divides a loader's data.

`division.py` measures that. Errors wait for the first draw, because the loader may serve only for evaluation.
"""

from __future__ import annotations

import logging
from typing import Any

import torch.distributed as dist
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler

from ftkit.data.dealer import Dealer
from ftkit.data.discovery import probe, replicas
from ftkit.data.discovery.division import Division, unwrapped
from ftkit.data.discovery.fingerprints import ALIKE, DATASET, FLOATS, Fingerprint, agreement, differing_parts
from ftkit.data.discovery.undo import can_repeat
from ftkit.data.discovery.verdict import DataKind, Reading, are_alike, judge
from ftkit.data.proxy import length_of
from ftkit.data.sources import sharding
from ftkit.data.sources.indexed import batch_size_of, has_order
from ftkit.errors import ConfigError
from ftkit.manager import Manager, loader_interface, passes_of, refusals_of
from ftkit.runtime.reporting import remark

logger = logging.getLogger(__name__)

_PAGE = "docs/data.md#who-divides-the-data"
_UNDECIDED = (
    "ftkit cannot tell whether the script has already divided {loader} among the ranks, because {evidence}. "
    "Pass divided=True to ftkit.prepare if each rank has its own share, or divided=False if all have the "
    f"same data ({_PAGE})"
)
_NEEDS_ONE_GROUP = (
    "the script has already divided {loader} among the ranks ({evidence}), but a job with several replicas "
    "needs ftkit to divide the data. Give each rank all data, as if it were rank 0 of 1, or run a single "
    f"replica. If the ranks differ only by chance, pass divided=False to ftkit.prepare ({_PAGE})"
)
_WRONG_LENGTH = (
    "the script has already divided {loader} among the ranks ({evidence}), but that was unknown when "
    f"len(loader) was read, which was therefore too small. Pass divided=True to ftkit.prepare ({_PAGE})"
)
_NEEDS_ALL = (
    "the script has already divided its {dataset} among the ranks ({evidence}), and ftkit.DataLoader would "
    "divide it again. Give each rank all data, or run one replica and pass torch's DataLoader to "
    "ftkit.prepare. If the ranks differ only by chance, pass group_rank and group_world_size to "
    f"ftkit.DataLoader ({_PAGE})"
)
_BY_GROUP = (
    "the script divides {loader} only among the ranks of one replica, so all replicas would train on "
    "the same samples. torch.distributed covers only this replica. Give the loader torch's "
    f"DistributedSampler over all data, or give a stream to ftkit.Lanes ({_PAGE})"
)
_REPEATED = (
    "all replicas have read the same first batch from %s, which ftkit does not divide, so they seem to TRAIN "
    "ON THE SAME SAMPLES. torch.distributed covers only one replica. Give the loader torch's "
    f"DistributedSampler over all data, or give a stream to ftkit.Lanes ({_PAGE}). If the data is meant to "
    "be equal, digest_every=0 lets the job run without comparing its replicas"
)
_OTHER_ORDER = (
    "the replicas divide %s among themselves, but read it in different orders, so they would repeat some "
    "samples and lose others. Give each of its shuffles the same seed on all replicas. If its samples are "
    f"drawn at random, pass divided=False to ftkit.prepare ({_PAGE})"
)
_TWICE = (
    "%s seems to be divided twice, because %s. Each rank trains only on a part of its own batches. Give each "
    f"rank all data, or prepare the loader with divided=True in a plain script ({_PAGE})"
)
_IF_RANDOM = ". If the batches are drawn at random, pass divided=False"
_SHORT = (
    "a whole pass over %s has covered %d %s, but the script's own %d loaders would yield %d, which may be "
    f"other samples, because %s. In a plain script, pass divided=True or False to ftkit.prepare ({_PAGE})"
)


class DivisionPolicy:
    """Acts on what a `Division` has measured, and changes none of it."""

    def __init__(self, manager: Manager, dealer: Dealer, division: Division) -> None:
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._dealer = dealer
        self._division = division
        self._is_first = not (self._runtime.joined and self._runtime.current_step())
        """False for a loader of a later epoch, which gets no line of its own."""
        self._label = f"the loader {dealer.name!r} ({_parts_named(division.loader)})"
        self._has_early_length = self._has_checked_split = self._has_seen_seeds = self._is_suspect = False
        self._doubt = ""
        """Why a pass may cover less than the script's own loaders."""
        if division.has_shares and division.is_ours:
            raise ConfigError(f"ftkit always divides {self._label} itself; remove divided=True")

    @property
    def _compares(self) -> bool:
        """Whether the ranks still look for shares. One warning about them is enough."""
        return self._division.compares and not self._is_suspect

    # -- refusing --------------------------------------------------------------------------------------

    def note_length(self) -> None:
        """Record that the script has read the loader's length, which depends on the verdict."""
        self._has_early_length |= self._division.verdict is None

    def check(self) -> None:
        """Raise `ConfigError` unless the job can train on each sample once. A step is drawing its batches."""
        verdict = self._division.verdict
        if verdict is None or verdict.kind is DataKind.COMMON:
            return
        is_joining = len(self._runtime.step_members()) > 1 and not self._dealer.has_committed
        causes = (
            (verdict.kind is DataKind.UNKNOWN, _UNDECIDED),
            (is_joining or self._manager.planned_replicas() > 1, _NEEDS_ONE_GROUP),
            (self._has_early_length, _WRONG_LENGTH),
        )
        if text := next((text for applies, text in causes if applies), ""):
            raise ConfigError(text.format(loader=self._label, evidence=verdict.evidence))

    def refuse_parts(self, differing: list[str]) -> None:
        """Refuse replicas with their own parts of the data, or their own orders. All must call this.

        `differing` has the fields of their first batches if none of those agrees.
        """
        orders_differ = bool(differing)
        loader = unwrapped(self._division.loader)
        planned = self._manager.planned_replicas()
        sharder = sharding.sharder_of(loader)
        is_as_under_ddp = self._division.is_split or (
            sharder is not None and sharding.world_size_of(sharder) > self._division.num_ranks
        )
        if is_as_under_ddp or not self._division.may_measure:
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
        is_exact = not all(name.endswith(FLOATS) for name in differing)  # An augmentation changes floats.
        if is_exact and not passes_of(self._manager).has_framework:
            refusals_of(self._manager).add(_OTHER_ORDER % self._label)

    def refuse_repeats(self, batch: object) -> None:
        """Check that the replicas differ in data that ftkit does not divide. All pass their first batches.

        If all ranks read the same data on purpose, `digest_every=0` lets the job run with a warning.
        """
        loader = unwrapped(self._division.loader)
        drawn = Reading(probe.fields_of([batch]))
        seeded = probe.read(loader, is_seeded=True) if self._compares and can_repeat(loader) else drawn
        own = self._manager.settings.group_rank, drawn, seeded
        found = replicas.gather(self._dealer.exchange, own, tuple[int, Reading, Reading])
        if are_alike([one for _, one, _ in found]):
            report = refusals_of(self._manager).add if self._manager.settings.digest_every else self._warn
            report(_REPEATED % self._label)
        elif are_alike([one for rank, _, one in found if not rank]) and not are_alike(
            [one for *_, one in found]
        ):
            raise ConfigError(_BY_GROUP.format(loader=self._label))

    # -- telling the user ------------------------------------------------------------------------------

    def announce(self, *, is_dealt: bool) -> None:
        """Say who divides the data, after this process's first step on it."""
        verdict = self._division.verdict
        num_ranks = self._division.num_ranks
        if verdict and verdict.kind is DataKind.SHARES:
            who = f"the script divides {self._label} among {num_ranks} rank(s) ({verdict.evidence})"
        elif is_dealt:
            who = f"ftkit divides {self._label} among {self._manager.planned_replicas() * num_ranks} rank(s)"
        else:
            who = f"ftkit does not divide {self._label}, so the script must do that"
        if self._is_first:
            tell(self._manager, who)

    def check_split(self) -> None:
        """Warn if a framework divides shares again, as it does under DDP. The job is about to begin."""
        if self._compares and not self._has_checked_split:
            self._has_checked_split = True
            verdict = self._division.judge_split()
            if verdict and verdict.kind is DataKind.SHARES:
                self._suspect(verdict.evidence)

    def _suspect(self, evidence: str) -> None:
        self._doubt = evidence
        self._is_suspect = True
        may_be_random = self._division.verdict is None or self._division.verdict.may_differ
        if may_be_random or passes_of(self._manager).has_framework:
            self._warn(_TWICE % (self._label, evidence))
        else:
            refusals_of(self._manager).add(_TWICE % (self._label, evidence) + _IF_RANDOM)

    def _warn(self, text: str) -> None:
        if not self._manager.settings.group_rank:
            logger.warning(text)

    def watch(self, fingerprint: Fingerprint, total: int | None) -> None:
        """Compare later batches of common data. `total` is the number of batches if the pass has ended."""
        if self._compares:
            first, *others = self._division.gather(fingerprint, Fingerprint)
            scores = [agreement(first, other) for other in others]
            if any(max(one.values(), default=1) < ALIKE or DATASET in differing_parts(one) for one in scores):
                self._suspect("the ranks read different batches")
        may_differ = self._division.verdict and self._division.verdict.may_differ
        if may_differ and dist.is_initialized() and not self._has_seen_seeds:  # The script keeps its ranks.
            self._has_seen_seeds = True
            self._doubt = self._doubt or "the ranks have different seeds"
        if total and self._doubt:
            size = batch_size_of(self._division.loader)
            covered, unit = (total * size, "samples at most") if size else (total, "batches")
            num_ranks = self._division.num_ranks
            self._warn(_SHORT % (self._label, covered, unit, num_ranks, covered * num_ranks, self._doubt))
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
        if verdict and verdict.kind is DataKind.SHARES:
            raise ConfigError(_NEEDS_ALL.format(dataset=name, evidence=verdict.evidence))
    elif replicas.have_shares(manager, loader, f"their {name}"):
        raise ConfigError(_NEEDS_ALL.format(dataset=name, evidence=replicas.EVIDENCE))


def _parts_named(loader: Any) -> str:
    """Return the names by which a user recognizes a loader."""
    usual = (BatchSampler, RandomSampler, SequentialSampler)
    samplers = sharding.samplers_of(loader) if sharding.has_indices(loader) else []
    parts = [getattr(loader, "dataset", loader), *(one for one in samplers if type(one) not in usual)]
    return ", ".join(getattr(part, "__name__", type(part).__name__) for part in parts)
