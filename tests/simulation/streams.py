"""Simulate joiners that receive the optimizer's moments during their first step (I5 and I23).

The ranks follow `ftkit.runtime.joining.stream`. A rank's `state` is None until its moments have arrived, so
the usual checks catch a rank that serves them or votes for a step too early.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ftkit.core import events as ev
from ftkit.core.model import FRESH, Quorum
from tests.simulation.saving import SavingProcess
from tests.simulation.trainer import COLLECTIVE_S, Process
from tests.simulation.world import Violation

if TYPE_CHECKING:
    from tests.simulation.group import Group

POLL_S = 0.1
STREAM_S = (0.05, 0.3, 1.0, 1.2 * COLLECTIVE_S)
"""The durations of a stream, which may end before the passes or outlast a collective's time limit."""


class StreamingProcess(Process):
    """A rank whose planned joins mostly leave the moments for the first step."""

    _streams_in: Quorum | None = None
    """The quorum in whose next vote this rank waits for the stream."""
    _round = 0
    _received: int | None = None

    def _heal(self) -> None:
        quorum, plan = self.rank.quorum, self.rank.plan
        assert quorum is not None
        assert plan is not None
        is_refused = (quorum.id + self.place) % 5 == 0  # The ranks of a group decide separately.
        self._streams_in = None if is_refused or plan.drifted or not quorum.after else quorum
        self._round = 0
        super()._heal()

    def _collect(
        self, kind: str | tuple[str, int], deadline: float | None, ballot: list[int] | None = None
    ) -> None:
        if kind == "healed" and self._streams_in is not None and self.rank.plan and self.rank.plan.heals:
            self.rank.end_heal(lacks_moments=True)
            self._received, self.state = self.state, None
            self.replica.job.num_streams += 1
            self.replica.job.on_heal(self)
            self.soon(self.world.rng.choice(STREAM_S), self._end_stream, self._streams_in, self.group)
        super()._collect(kind, deadline, ballot)

    def _end_stream(self, quorum: Quorum, group: Group) -> None:
        """Finish the download, which may succeed although the quorum has failed meanwhile."""
        plan = self.rank.plan
        if self._streams_in is not quorum or plan is None or plan.quorum_id != quorum.id:
            return
        found = [group.members[name] for name in plan.sources]
        sources = [one for one in found if one.trainer.runs() and self.replica.job.can_talk(self, one)]
        sources = [one for one in sources if one.serves(quorum)]
        if not sources:
            self.fail("no source is left for the moments", quorum_id=quorum.id)
            return
        if any(one.version != plan.version for one in sources):
            raise Violation("I23", f"a source has updated the moments that {self.name} is receiving")
        self.world.say(self.name, "has received its moments")
        self.rank.end_stream(quorum.id)
        self.state = self._received

    def serves(self, quorum: Quorum) -> bool:
        return self._streams_in == quorum

    def _perform(self) -> None:
        if self._streams_in is not self.rank.quorum and not self.rank.resumes:
            self._streams_in = None
        super()._perform()

    def _compute(self) -> None:
        """Check the step boundary, at which a rank answers early copies and begins snapshots."""
        if self.rank.held >= FRESH and self.state is None:
            raise Violation("I5", f"{self.name} may serve or store half of its moments")
        super()._compute()

    def tell(self, message: ev.Event) -> None:
        if isinstance(message, ev.Want | ev.Goodbye) and message.version >= FRESH and self.state is None:
            raise Violation("I5", f"{self.name} claims {message.version} with half of its moments")
        super().tell(message)

    def _vote(self) -> None:
        if self._streams_in is None or self._streams_in is not self.rank.quorum:
            self._streams_in = None
            super()._vote()
        elif not self._is_held("vote", self._vote):
            self._end_task()
            self.later(POLL_S * self.rank.lacks_moments, self._ask_for_moments)

    def _ask_for_moments(self) -> None:
        self._round += 1
        self.progress += 1
        self._collect(("moments", self._round), COLLECTIVE_S, [self.rank.lacks_moments])

    def on_result(self, group: Group, kind: str | tuple[str, int], result: list[int]) -> None:
        if kind[0] != "moments":
            super().on_result(group, kind, result)
        elif group is self.group and self._doing == "moments":
            self._streams_in = self._streams_in if result[0] else None
            self._vote()


class SavingStreamingProcess(StreamingProcess, SavingProcess):
    """A streaming rank of a job with `checkpoint_dir`. It streams even if a checkpoint is due."""

    def _wait(self, name, quorum, writers, content, then) -> None:
        if content[1] is None:
            raise Violation("I5", f"{self.name} writes a checkpoint with half of its moments")
        super()._wait(name, quorum, writers, content, then)
