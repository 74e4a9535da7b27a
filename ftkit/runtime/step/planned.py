"""Refuse what would make a job with `planned_batch` depend on which replicas are present.

A *part* is the forward and backward pass of one planned rank's batch. While a replica is absent, the ranks
run different numbers of parts. Each rule holds even if nobody is absent, so that a script meets it in its
first step, and not in its first fault.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any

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
TAKES_OVER = "takes_over"
"""The entry of the state that is positive if the job can train without a planned replica."""


def read_takes_over(entries: Mapping[str, Any]) -> int:
    """Return the entry `TAKES_OVER`. A state without it has a seed only if its user had set a plan."""
    return int(entries.get(TAKES_OVER, "seed" in entries))


class PlannedBatch(Feature):
    """One process's record of its parts, which `Passes` keeps up to date."""

    in_local_training = False
    is_default = False
    """Whether the user has left the plan to ftkit; see `DefaultPlan`."""

    def __init__(self, settings: Settings | None = None, num_planned: Callable[[], int] = lambda: 1) -> None:
        self.num_planned = num_planned
        """Returns the planned number of replicas."""
        self.shrinks = settings is None or not settings.planned_batch
        """Whether the job trains on a smaller batch while a replica is absent."""
        self.may_lack = (
            settings is not None and not self.shrinks and settings.min_replicas < settings.planned_replicas
        )
        """Whether the batch is planned, and a step may lack one of the planned replicas."""
        self.in_part = False
        """Whether a part is running in such a job."""
        self.in_trial = False
        """Whether that part is the trial of a job's first step, which does not count."""
        self.in_filler = False
        """Whether a part is running whose batch is a filler, in any job."""
        self._knows_trial = False
        """Whether the script has asked in the running trial whether that counts."""
        self._has_shown_trial = False
        """Whether the script's own loop may have counted a trial in the running step."""
        self._own_sum = ""
        """The objection to a variable that adds up over the parts. A later collective withdraws it."""
        self._own_mean = ""
        """That objection, if a mean has withdrawn it. It stands unless the script knows the divisor."""
        self._knows_divisor = False
        self.has_summed_trial = False
        """Whether the script has run a collective since then, so that the step must be repeated."""
        self._skips_trial = False
        self.fraction: float | None = None
        """This rank's fraction of the latest draw's parts, or None if it has drawn none yet."""
        self.loads = Loads()
        """How the ranks share the parts of the running step."""
        self.has_stray_pass = False
        """Whether a backward pass of the running step has reached a wrapped model outside of a part."""
        self._num_loops = 0
        self._loops_again = False
        self._has_seen_skip = False
        self.averages_late = False
        """Whether the members have agreed to average after a loop over the parts, and not in the own part.

        That is slower, but a rank may then skip any backward pass.
        """
        self.seed = JobSeed(0 if settings is None else settings.group_rank)
        if not self.shrinks:  # A part's seed must reach all of its random numbers.
            forbid_private_generators()

    @cached_property
    def is_on(self) -> bool:
        """Whether the loaders deal the planned ranks' batches, each with its own random numbers."""
        return not self.shrinks

    @property
    def takes_over(self) -> bool:
        """Whether the members have agreed to train without an absent replica. `may_lack` follows it."""
        return self.may_lack

    @property
    def may_take_over(self) -> bool:
        """Whether the settings let a step lack a planned replica."""
        return self.may_lack

    @property
    def lacks_replicas(self) -> bool:
        """Whether the rules apply as in an absence, which they always do if the user has set the plan."""
        return True

    def size_quorums(self) -> None:
        """Tell the protocol what the settings do not say about the size of a quorum."""

    def shrink(self) -> None:
        """Drop a plan that the user has not set."""

    def declare_parts(self) -> None:
        """Record before the first step that a framework's adapter runs all passes as parts."""

    def note_parts(self) -> None:
        """Record that the script has opened a batch with `ftkit.parts`."""

    def note_loop(self, *, is_again: bool) -> bool:
        """Record a loop over a draw's parts, and return whether it may leave out parts of a lost step.

        A script that loops over a draw again may keep a value for each part, and would then mismatch them.
        """
        self._num_loops += 1
        self._loops_again |= is_again
        return self._num_loops > 1 and not self._loops_again

    def before_draw(self) -> None:
        """Bring `may_lack` up to date."""

    def object_to(self, why: str, *, is_common: bool = False) -> None:
        """Refuse what no replica could take over. `is_common` means that all ranks meet it in this draw."""
        raise ConfigError(why)

    def save_entries(self) -> Mapping[str, int]:
        """Return whether the job takes over, for a later start that does not set the plan."""
        return {TAKES_OVER: int(self.may_lack)} if self.is_on else {}

    @property
    def needs_trial(self) -> bool:
        """Whether a rank with only one part must try out an absence now."""
        return self.may_lack and not (self.is_default or self.seed.is_settled or self._skips_trial)

    def begin_step(self) -> None:
        """Reset the record for a new step."""
        self.loads = Loads()
        self.has_stray_pass = self._has_shown_trial = self.has_summed_trial = False
        self._own_sum = self._own_mean = ""
        self._knows_divisor = False

    def note_skip(self) -> bool:
        """Let the next quorum average late, because a part may have skipped a backward pass.

        Return False if that cannot explain why the ranks have sent different gradients.
        """
        self._has_seen_skip |= self.may_lack
        return self.may_lack and not self.averages_late

    def opening_ballot(self) -> Poll | None:
        """Return whether this rank knows of a skipped backward pass."""
        return Poll([int(self._has_seen_skip)], self._read_opening) if self.may_take_over else None

    def _read_opening(self, reduced: Sequence[int]) -> None:
        self.averages_late = bool(reduced[0])
        self._has_seen_skip |= self.averages_late

    def begin_body(self, number: int) -> None:
        """Seed the code that precedes the loader in the body of `manager.steps`, such as an evaluation."""
        if self.takes_over:
            self.seed.begin_body(number)

    def ask_if_counts(self) -> bool:
        """Tell the script whether the job keeps the running part or step, as far as the plan decides that."""
        self._knows_trial |= self.in_trial
        return not (self.in_trial or self.in_filler or self.has_summed_trial)

    def end_trial(self, *, is_guarded: bool) -> None:
        """Record that the script's own loop has run a trial, which its variables may count as a batch.

        A script has left the trial out if it has asked, and its source shows no sum that ignores the answer.
        """
        self._has_shown_trial |= not (self._knows_trial and is_guarded)
        self._knows_trial = False

    def note_own_sum(self, why: str) -> None:
        """Object at the vote to a sum over this rank's parts, unless the script adds up the ranks' sums."""
        self._own_sum = self._own_sum or why

    def note_sum(self) -> None:
        """Record a collective of the script. Only that can turn such a count into a number for the model."""
        if (self._has_shown_trial or self._own_sum) and backward_id() == OUTSIDE:
            self.has_summed_trial |= self._has_shown_trial
            self._own_sum = ""

    def note_mean(self) -> None:
        """Record that the next collective divides by the number of the present ranks."""
        self._own_mean = self._own_mean or self._own_sum

    def note_divisor(self) -> None:
        """Record that the script has asked for that number, with which it can turn a mean into a sum."""
        self._knows_divisor = True

    def refuse(self, what: str) -> None:
        """Refuse a feature unless the planned replicas take part in every step."""
        if self.may_take_over and self.is_default:
            self.object_to(f"the script uses {what.rstrip(',')}")
        elif self.may_take_over:
            self.object_to(
                f"planned_batch does not support {what} in a job that may lack a replica; turn the setting "
                "off, or set min_replicas to the planned number (docs/planned-batch.md)"
            )

    def refuse_in_part(self, what: str) -> None:
        """Refuse a call that all ranks must make equally often. ftkit's own calls are in a backward pass."""
        if self.in_part and backward_id() == OUTSIDE:
            self.object_to(
                f"with planned_batch, {what} cannot run within a batch's forward and backward pass, because "
                "the ranks run different numbers of passes while a replica is absent. To add up a number "
                "over all batches, such as their tokens, use ftkit.PlannedSum (docs/planned-batch.md)"
            )

    @contextmanager
    def own_collectives(self) -> Iterator[None]:
        """Let ftkit run collectives between the parts, or in the own part, of which each rank has one."""
        before = self.in_part, self._has_shown_trial, self._own_sum
        self.in_part = self._has_shown_trial = False
        try:
            yield
        finally:
            self.in_part, self._has_shown_trial, self._own_sum = before

    def check_step(self, *, is_first: bool) -> None:
        """Refuse a step whose gradients do not come from parts. `is_first` means the job's first step."""
        if self.has_stray_pass or (is_first and self.fraction is None):
            self.object_to(USE_PARTS)
        if objection := self._own_sum or ("" if self._knows_divisor else self._own_mean):
            self.object_to(objection)
        self._skips_trial |= self.has_summed_trial
