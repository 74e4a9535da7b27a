"""Keep the batch of a job that has set neither `planned_batch` nor `planned_world_size`.

Such a job is planned for the replicas of its first start. It trains without one of them only if the others
can take over its batches, and otherwise it waits. The script has not asked for the rules of `PlannedBatch`,
so breaking one is no error here. It is an *obstacle*, after which the job waits whenever it lacks a replica.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

from ftkit.core.model import Quorum, Record
from ftkit.core.role import Role
from ftkit.errors import FtkitError
from ftkit.runtime.feature import Numbers
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.torch_inside import forbid_private_generators
from ftkit.runtime.step.planned import TAKES_OVER, PlannedBatch, read_takes_over

logger = logging.getLogger(__name__)

_WAITS = (
    "this job waits while one of its %d replicas is absent, so that its batch never shrinks. To train on "
    "instead, run the forward and backward pass within `for part in ftkit.parts(batch)`, or set "
    "planned_batch=False for a smaller batch (docs/planned-batch.md)"
)
_WAITS_BECAUSE = (
    "this job waits while one of its %d replicas is absent, because the others cannot take over its batches: "
    "%s. If you cannot change that, planned_batch=False lets the job train on with a smaller batch"
)


class DefaultPlan(PlannedBatch):
    """Finds out whether the replicas can take over each other's batches, and lets them wait if not."""

    is_default = True

    def __init__(
        self, quorums: Quorums, num_planned: Callable[[], int], fail: Callable[[Exception], None]
    ) -> None:
        """`num_planned` may ask etcd, so it is called as late as possible. `fail` fails the running step."""
        super().__init__(quorums.settings, num_planned)
        self._quorums = quorums
        self._fail = fail
        self.shrinks = False
        self._uses_parts = self._is_barred = False
        """Whether the script runs its passes as parts, and whether it has an obstacle. The members agree."""
        self._is_declared = self._has_seen_parts = self._bars_draws = False
        self._obstacle = ""
        """An obstacle that this rank has met, and that its peers learn of at the next commit."""
        self._has_told = False
        self._may_resume = quorums.settings.checkpoint_dir is not None

    @cached_property
    def is_on(self) -> bool:
        """Whether the job has several replicas. A single one keeps the script's random numbers."""
        if is_on := self.num_planned() > 1:
            forbid_private_generators()
        return is_on

    @property
    def takes_over(self) -> bool:
        """Whether the members have agreed to train without an absent replica."""
        return self._uses_parts and not self._is_barred and self.may_take_over

    @property
    def may_take_over(self) -> bool:
        """Whether the settings let a step lack a planned replica."""
        return self.is_on and self._quorums.settings.min_replicas < self.num_planned()

    def size_quorums(self) -> None:
        """Tell the protocol how many members a step needs, and how many it has batches for."""
        planned = 0 if self.shrinks else self.num_planned()
        needs_all = bool(self._obstacle) or not self.takes_over
        self._quorums.rank.plan_for(planned, needs_all=needs_all, may_resume=self._may_resume)

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Ask for all replicas from now on, if they are needed. The first quorum loads any checkpoint."""
        if self._may_resume:
            self._may_resume = False
            self.size_quorums()

    def shrink(self) -> None:
        """Drop the plan, because the script has chosen a way to train that has its own rule for absences."""
        self.shrinks = True
        self.is_on = self.may_lack = False
        self.size_quorums()

    def declare_parts(self) -> None:
        """Record before the first step that a framework's adapter runs all passes as parts."""
        self._is_declared = self._uses_parts = True
        self.may_lack = self.takes_over

    def note_parts(self) -> None:
        """Record that the script has opened a batch with `ftkit.parts`."""
        self._has_seen_parts = True
        self.seed.check_draws(self.object_to)

    def before_draw(self) -> None:
        """Apply the members' latest agreement. A batch that is in use keeps the form that it was given."""
        self.may_lack = self.takes_over and not self._bars_draws

    def object_to(self, why: str, *, is_common: bool = False) -> None:
        """Let the job wait from now on, and fail the step if it lacks a replica already."""
        reason = why.removeprefix("with planned_batch, ").replace("planned_batch ", "taking over ")
        self._obstacle = self._obstacle or reason
        if is_common:
            self._bars_draws = True
            self.may_lack = False
        self.size_quorums()
        if self.lacks_replicas and self._quorums.rank.role is not Role.REHEARSING:
            self._fail(FtkitError(reason))

    @property
    def lacks_replicas(self) -> bool:
        """Whether the running step lacks a planned replica."""
        return 0 < len(self._quorums.members()) < self.num_planned()

    def ballot(self) -> Numbers | None:
        """Return what this rank has seen of the script."""
        if self._is_barred or not self.may_take_over:
            return None
        return Numbers(job=[int(self._has_seen_parts), int(bool(self._obstacle))])

    def read_ballot(self, reduced: Numbers) -> None:
        """Agree on whether the job can train without a replica, and say once if it cannot."""
        has_seen_parts, has_obstacle = reduced.job
        before = self._uses_parts, self._is_barred
        self._uses_parts |= bool(has_seen_parts)
        self._is_barred = bool(has_obstacle)
        if before != (self._uses_parts, self._is_barred):
            self.size_quorums()
        if self.takes_over or self._has_told:
            return
        self._has_told = True
        settings = self._quorums.settings
        if self._quorums.members()[0] != settings.replica_id or settings.group_rank:
            return
        if self._is_barred:
            logger.warning(
                _WAITS_BECAUSE, self.num_planned(), self._obstacle or "another rank has met an obstacle"
            )
        else:
            logger.warning(_WAITS, self.num_planned())

    def save_entries(self) -> Mapping[str, int]:
        """Return 1 if the job takes over, -1 if it has an obstacle, and 0 if it has used no parts yet."""
        return {TAKES_OVER: -1 if self._is_barred else int(self._uses_parts)} if self.is_on else {}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Adopt the agreement of a peer or a checkpoint."""
        if self.shrinks:
            return
        found = read_takes_over(entries)
        self._has_told |= TAKES_OVER in entries and found <= 0 and bool(entries.get("batches_committed"))
        self._is_barred = found < 0
        self._uses_parts = found > 0 or self._is_declared
        self.before_draw()
        self.size_quorums()
