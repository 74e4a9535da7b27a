"""Refuse what would make a job with `planned_batch` depend on which replicas are present.

A *part* is the forward and backward pass of one planned rank's batch. While a replica is absent, the ranks
run different numbers of parts. Each rule holds even if nobody is absent, so that a script meets it in its
first step, and not in its first fault.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from ftkit.config import Settings
from ftkit.core.goodput import Loads
from ftkit.errors import ConfigError
from ftkit.runtime.feature import Feature, Poll
from ftkit.runtime.state.seeds import JobSeed
from ftkit.runtime.state.torch_inside import OUTSIDE, backward_id, forbid_private_generators

USE_PARTS = (
    "with planned_batch, a rank may have to train on several batches of its prepared loader at once. Run the "
    "forward and backward pass in an inner loop, `for batch in ftkit.parts(batch)` (docs/planned-batch.md)"
)
REPEATS_TRIAL = (
    "the job's first step runs one batch twice, to try out an absence, and the script may have counted both "
    "in a sum over the ranks. The step is repeated without that trial; ftkit.PlannedSum avoids this"
)
SKIPS_BACKWARD = (
    "a rank has sent no gradients where its peers have, probably because a part has skipped backward(). The "
    "step is repeated, and the job averages after the loop over the parts from now on"
)


class PlannedBatch(Feature):
    """One process's record of its parts, which `Passes` keeps up to date."""

    in_local_training = False

    def __init__(self, settings: Settings | None = None) -> None:
        self.is_on = settings is not None and settings.planned_batch
        self.shrinks = not self.is_on
        """Whether the job trains on a smaller batch while a replica is absent."""
        self.may_lack = (
            settings is not None and self.is_on and settings.min_replicas < settings.planned_replicas
        )
        """Whether the setting is on, and a step may lack one of the planned replicas."""
        self.in_part = False
        """Whether a part is running in such a job."""
        self.in_trial = False
        """Whether that part is the trial of a job's first step, which does not count."""
        self._has_shown_trial = False
        """Whether the script's own loop has got a trial in the running step."""
        self.has_summed_trial = False
        """Whether the script has run a collective since then, so that the step must be repeated."""
        self._skips_trial = False
        self.fraction: float | None = None
        """This rank's fraction of the latest draw's parts, or None if it has drawn none yet."""
        self.loads = Loads()
        """How the ranks share the parts of the running step."""
        self.has_stray_pass = False
        """Whether a backward pass of the running step has reached a wrapped model outside of a part."""
        self._has_seen_skip = False
        self.averages_late = False
        """Whether the members have agreed to average after a loop over the parts, and not in the own part.

        That is slower, but a rank may then skip any backward pass.
        """
        self.seed = JobSeed(0 if settings is None else settings.group_rank)
        if self.is_on:  # A part's seed must reach all of its random numbers.
            forbid_private_generators()

    @property
    def needs_trial(self) -> bool:
        """Whether a rank with only one part must try out an absence now."""
        return self.may_lack and not (self.seed.is_settled or self._skips_trial)

    def begin_step(self) -> None:
        """Reset the record for a new step."""
        self.loads = Loads()
        self.has_stray_pass = self._has_shown_trial = self.has_summed_trial = False

    def note_skip(self) -> bool:
        """Let the next quorum average late, because a part may have skipped a backward pass.

        Return False if that cannot explain why the ranks have sent different gradients.
        """
        self._has_seen_skip |= self.may_lack
        return self.may_lack and not self.averages_late

    def opening_ballot(self) -> Poll | None:
        """Return whether this rank knows of a skipped backward pass."""
        return Poll([int(self._has_seen_skip)], self._read_opening) if self.may_lack else None

    def _read_opening(self, reduced: Sequence[int]) -> None:
        self.averages_late = bool(reduced[0])
        self._has_seen_skip |= self.averages_late

    def begin_body(self, number: int) -> None:
        """Seed the code that precedes the loader in the body of `manager.steps`, such as an evaluation."""
        if self.may_lack:
            self.seed.begin_body(number)

    def show_trial(self) -> None:
        """Record that the script's own loop gets a trial, which its variables may count as a batch."""
        self._has_shown_trial = True

    def note_sum(self) -> None:
        """Record a collective of the script. Only that can turn such a count into a number for the model."""
        if self._has_shown_trial and backward_id() == OUTSIDE:
            self.has_summed_trial = True

    def refuse(self, what: str) -> None:
        """Refuse a feature unless the planned replicas take part in every step."""
        if self.may_lack:
            raise ConfigError(
                f"planned_batch does not support {what} in a job that may lack a replica; turn the setting "
                "off, or set min_replicas to the planned number (docs/planned-batch.md)"
            )

    def refuse_in_part(self, what: str) -> None:
        """Refuse a call that all ranks must make equally often. ftkit's own calls are in a backward pass."""
        if self.in_part and backward_id() == OUTSIDE:
            raise ConfigError(
                f"with planned_batch, {what} cannot run within a batch's forward and backward pass, because "
                "the ranks run different numbers of passes while a replica is absent. To add up a number "
                "over all batches, such as their tokens, use ftkit.PlannedSum (docs/planned-batch.md)"
            )

    @contextmanager
    def own_collectives(self) -> Iterator[None]:
        """Let ftkit run collectives between the parts, or in the own part, of which each rank has one."""
        before = self.in_part, self._has_shown_trial
        self.in_part = self._has_shown_trial = False
        try:
            yield
        finally:
            self.in_part, self._has_shown_trial = before

    def check_step(self, *, is_first: bool) -> None:
        """Refuse a step whose gradients do not come from parts. `is_first` means the job's first step."""
        if self.has_stray_pass or (is_first and self.fraction is None):
            raise ConfigError(USE_PARTS)
        self._skips_trial |= self.has_summed_trial
