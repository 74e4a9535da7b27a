"""Let the next replica save in place of a checkpoint writer that has died since it was chosen.

No collective may follow before the script saves, for example after a validation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ftkit.core.model import FRESH, QuorumMember, Version
from ftkit.core.script import Script
from ftkit.runtime.checkpoints.membership import Attendance
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.step.standing import Standing
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.writer import Writer
from ftkit.runtime.validation import all_ranks_meet


class Succession:
    """Decides whether this rank, or its whole group, succeeds the writer."""

    def __init__(
        self,
        driver: StepDriver,
        step: TrainingStep,
        standing: Standing,
        writer: Writer,
        script: Script,
        membership: Attendance,
        store: Callable[[], str],
    ) -> None:
        """`store` returns the address of the group's rendezvous store."""
        self._driver = driver
        self._step = step
        self._standing = standing
        self._writer = writer
        self._script = script
        self._membership = membership
        self._store = store
        self._asked_in = self._missed_in = -1
        """The steps or rounds in which the script has last asked, and in which the ranks did not meet."""
        self._num_questions = 0
        self._refused_at: Version | None = None
        """The state that this rank held when the script was last told that it does not succeed the writer."""
        self._chosen_at: Version | None = None
        """The state that this rank held when the script was last told that it does."""
        self._left_to: tuple[Version | int, QuorumMember] | None = None
        """The place and the writer when the script was first told not to save after its loop."""

    def includes_rank(self) -> bool:
        """Tell the script whether this rank succeeds the writer."""
        return self._answer(self._is_next())

    def includes_group(self) -> bool:
        """Tell the script whether this group succeeds the writer. All ranks get the same result (H5).

        Only ranks that know of a death communicate. They give up if another rank has asked too early to know.
        """
        attempt = self._driver.current_step() if self._driver.is_local else self._step.passes.step
        settings = self._step.quorums.settings
        self._num_questions = self._num_questions + 1 if attempt == self._asked_in else 1
        self._asked_in = attempt
        if attempt == self._missed_in or not self._is_next() or self._standing.is_left_out():
            return self._answer(False)
        name = f"writer/{attempt}/{self._num_questions}"
        if all_ranks_meet(self._store(), name, settings, wait_s=settings.timeout / 4):
            self._writer.take_over()
            return self._answer(True)
        self._missed_in = attempt
        return self._answer(False)

    def take_over_end(self) -> None:
        """In local training, record the end for a dead writer, unless the script has left the save to it."""
        if self._driver.is_local and self._refused_at != self._step.rank.held and self._is_next():
            self._writer.take_over()

    def _answer(self, succeeds: bool) -> bool:
        self._refused_at = None if succeeds else self._step.rank.held
        self.note_answer(succeeds=succeeds)
        return succeeds

    def note_question(self) -> None:
        """Record on a rank other than the first what that one is told at the same place in the script."""
        if not self._writer.saves:
            self.note_answer(succeeds=self._is_next())

    def note_answer(self, *, succeeds: bool) -> None:
        """Record what the script was told. After its loop, a refusal may make it pass its final save."""
        is_first = self._left_to is None or self._left_to[0] != self._place
        if succeeds:
            self._chosen_at = self._step.rank.held
        elif is_first and not self._script.is_running and (writer := self._other_writer()):
            self._left_to = self._place, writer

    def writer_at_end(self) -> QuorumMember | None:
        """Return the other replica to which the script has left the saving of this state, or None.

        A replica that has become the writer cannot make up for a save that its script has already passed.
        """
        if self._left_to is not None and self._left_to[0] == self._place:
            return self._left_to[1]
        has_saved = self._writer.saves or self._chosen_at == self._step.rank.held
        return None if has_saved else self._other_writer()

    @property
    def _place(self) -> Version | int:
        """How far the script has trained. In local training, the final round may come after its save."""
        return self._step.quorums.progress.num_inner_steps if self._driver.is_local else self._step.rank.held

    def _other_writer(self) -> QuorumMember | None:
        quorum = self._step.quorums.quorum
        if quorum is None or not self._step.rank.role.may_save:
            return None
        name = self._step.rank.repeater or next(iter(self._writer.round), "")
        first = quorum.entry(name) if name else quorum.members[0]
        return None if first is None or first.replica_id == self._step.rank.replica_id else first

    def _is_next(self) -> bool:
        """Return whether this rank knows that the writer has died, and that its replica is next in line."""
        quorum = self._step.quorums.quorum
        is_current = (self._writer.has_trained or self._script.is_running) and self._step.rank.held >= FRESH
        if quorum is None or not is_current or not self._step.rank.role.may_save or self._driver.closed:
            return False
        in_step = self._step.begun_by if self._step.started else self._standing.members()
        chosen = self._writer.round or in_step
        names: Sequence[str] = self._standing.members()  # The survivors may have regrouped within the step.
        # A writer that has left gracefully has saved before.
        if self._standing.errored() is not None and self._step.quorums.mailbox.graceful_end != quorum.id:
            names = [entry.replica_id for entry in self._membership.remaining(quorum, quorum.members)]
        successor = next((name for name in chosen if name in names), "")
        return successor == self._step.quorums.settings.replica_id != chosen[0]
