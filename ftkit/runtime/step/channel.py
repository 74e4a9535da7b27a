"""Exchange small values, such as metrics, among the replicas, within a step or between two steps."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar
from zlib import crc32

import msgspec
import torch

from ftkit.groups.ballots import BallotBox
from ftkit.runtime.step.survivors import Survivors
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

T = TypeVar("T")

BARRIER = {"barrier": 1.0}
"""The metrics whose average serves as a barrier."""

_REMEMBERED = 1024
"""How many averages are kept for a replica that rehearses. A script may use new names in every step."""


class Channel:
    """Sums and all-gathers over the connections that carry the votes.

    Between steps, a call covers all ranks of all replica groups, and the survivors repeat it if a replica
    dies. Within a step, it covers this rank's plane, because the salvager may be using the connections inside
    the group. If the ranks hold copies of the model, that plane has all ranks too.

    All replicas must make the same calls in the same order. The result is None if a call gets no answer.
    """

    def __init__(self, step: TrainingStep, survivors: Survivors) -> None:
        self._survivors = survivors
        self._step = step
        self._connections = step.quorums.connections
        self.withholding = step.questions.withholding
        """Returns a context in which the script's calls reach no peer."""
        self.settle = step.head_answers.settle
        """Replaces the answer to one of the script's own calls with the job's, if the job has made it."""

    def _ask(
        self,
        across: Callable[[BallotBox, float | None], T],
        within: Callable[[BallotBox, T], T],
        *,
        by_all_ranks: bool = True,
        binds: bool = False,
    ) -> T | None:
        """Run `across` among the replica groups. Between steps, `within` then combines a group's results."""
        if self._step.questions.withhold() or not self._step.rank.role.may_decide:
            return None  # The peers make no such call now.
        step = self._step
        group = self._connections.group_votes
        has_copies = self._connections.copies > 1
        limit = None if step.started else step.quorums.settings.heal_timeout
        if step.started or step.committing or not (by_all_ranks or has_copies or group is None):
            return step.ask(lambda votes: across(votes, limit), binds=binds)
        found = self._survivors.ask(lambda votes: across(votes, limit))
        if found is None or group is None or has_copies or self._connections.shard_table is not None:
            return found  # `across` has already covered all ranks.
        return step.in_group(lambda: within(group, found))

    def totals(self, values: Sequence[float], *, by_all_ranks: bool = True) -> list[float] | None:
        """Return the element-wise sums. Without `by_all_ranks`, a group's other ranks need not call this.

        The script may keep the sums, so the step is repeated if a replica dies afterwards. Otherwise that
        replica's batch would count now, and again when a survivor trains on it.
        """
        self._step.passes.planned.note_sum()
        return self._ask(
            lambda votes, limit: votes.totals(values, timeout_s=limit),
            BallotBox.totals,
            by_all_ranks=by_all_ranks,
            binds=True,
        )

    def sum(self, values: Sequence[float]) -> list[float] | None:
        """Return the sums over all ranks, also within a step of a sharded model. All ranks must call this."""
        planned = self._step.passes.planned
        planned.refuse_in_part("PlannedSum.total()")
        with planned.own_collectives():
            totals = self.totals(values)
        return (
            self._add_planes(totals, len(values)) if self._step.started or self._step.committing else totals
        )

    def _add_planes(self, totals: list[float] | None, length: int) -> list[float] | None:
        """Add up the planes' totals within this group, over a connection that the salvager does not use."""
        connections = self._connections
        if connections.group_votes is None or connections.copies > 1 or connections.shard_table is not None:
            return totals
        sums = torch.tensor([totals is None, *(totals or [0.0] * length)], dtype=torch.float64, device="cpu")
        self._step.in_group(lambda: connections.sum_in_group([sums]))
        return None if sums[0] else sums[1:].tolist()

    def all_gather(self, payload: bytes, *, binds: bool = False) -> list[bytes] | None:
        """Return each rank's payload, ordered by replica and then by rank. The lengths may differ.

        Set `binds` if the step's computation depends on the result; see `TrainingStep.ask`.
        """

        def within(group: BallotBox, plane: list[bytes]) -> list[bytes]:
            planes = [
                msgspec.msgpack.decode(part) for part in group.all_gather(msgspec.msgpack.encode(plane))
            ]
            return [part for ranks in zip(*planes, strict=True) for part in ranks]

        if binds:
            self._step.passes.planned.note_sum()
        return self._ask(lambda votes, limit: votes.all_gather(payload, timeout_s=limit), within, binds=binds)

    def exchange(self, payload: bytes) -> list[bytes] | None:
        """Within a step, return the payloads of all ranks of all replicas, in the same order on each rank.

        If the ranks of a group hold parts of the model, either all of them get an answer, or none does.
        """
        found = self.all_gather(payload)
        connections = self._connections
        if connections.group_votes is None or connections.copies > 1:
            return found
        settings = self._step.quorums.settings
        is_repeated = found and connections.shard_table is not None and settings.group_rank
        own = bytearray(msgspec.msgpack.encode([] if is_repeated else found))
        sizes = torch.zeros(settings.group_world_size, dtype=torch.int64, device="cpu")
        sizes[settings.group_rank] = len(own)
        self._step.in_group(lambda: connections.sum_in_group([sizes]))
        whole = sizes.new_zeros(int(sizes.sum()), dtype=torch.uint8)
        parts = torch.split(whole, sizes.tolist())
        parts[settings.group_rank].copy_(torch.frombuffer(own, dtype=torch.uint8))
        self._step.in_group(lambda: connections.sum_in_group([whole]))
        planes = [msgspec.msgpack.decode(part.numpy().tobytes()) for part in parts]
        return None if None in planes else [part for plane in planes for part in plane]

    def average(self, metrics: Mapping[str, float], weight: float, *, by_all_ranks: bool) -> dict[str, float]:
        """Average `metrics` over the replicas.

        Return this replica's own values if the collective fails, or if the replicas pass different names.
        """
        names = sorted(metrics)
        tag = float(crc32("\n".join(names).encode()))
        # A replica without samples may report NaN.
        values = [1.0, tag, weight, *(weight * metrics[name] if weight else 0.0 for name in names)]
        totals = self.totals(values, by_all_ranks=by_all_ranks)
        if by_all_ranks and (self._step.started or self._step.committing):
            totals = self._add_planes(totals, len(values))
        totals = self.settle(f"average {tag:.0f}", totals)
        if totals is None:
            if not self._step.rank.role.may_decide:  # The script should act as its peers have.
                return {name: self._step.averages.get(name, own) for name, own in metrics.items()}
            self._step.lacks_averages |= self._step.started
            # A barrier has no result. The peers are past it, as when a joiner repeats an epoch's head.
            if not self._step.started and metrics != BARRIER:
                logger.warning(
                    "could not average the metrics %s, because the other replicas are not averaging them "
                    "now; the result is this replica's own values",
                    names,
                )
            return dict(metrics)
        if totals[1] != tag * totals[0]:
            self._step.refusals.add(
                "the metrics were not averaged, because the replicas passed different metrics; this replica "
                f"has {', '.join(names)}. Pass the same metric names on all replicas"
            )
            return dict(metrics)
        sums = dict(zip(names, totals[3:], strict=True))
        averages = {name: sums[name] / totals[2] if totals[2] else math.nan for name in metrics}
        if len(self._step.averages) > _REMEMBERED:
            self._step.averages.clear()
        self._step.averages.update(averages)
        return averages
