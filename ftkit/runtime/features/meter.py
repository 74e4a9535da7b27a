"""Measure how much of the job's time is useful training (goodput), and find slow replicas (stragglers).

Each rank records the times of its own steps. The replicas add these numbers to every eighth commit vote,
which is the all-reduce that ends a step. The exchange therefore needs no extra collective. The results go to
the keeper, the process that coordinates this replica group with the others.

The decisions are made in `core/goodput.py` and `core/stragglers.py`.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from ftkit.core.course import CourseWatch, Reach
from ftkit.core.goodput import NUM_FIELDS, Disruption, Loads, TimeAccount, Totals
from ftkit.core.model import Quorum
from ftkit.core.stragglers import (
    WINDOW,
    Detector,
    DrainPolicy,
    Member,
    OwnTimes,
    PlannedLoad,
    Straggler,
    read_window,
)
from ftkit.keeper import messages as msg
from ftkit.runtime.activity.timer import Use
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.step.passes import Passes

logger = logging.getLogger(__name__)

REPORT_S = 0.25
"""The seconds between two regular reports to the keeper."""
_FIRST_EXCHANGE = 2
"""After a membership change, the replicas first exchange their step times after this many steps.

One step would be too few, because the time lost to the change is recorded only after the first step.
"""
_SHARES = 1 << 16
"""In how many grades a rank tells its group which share of its time it has spent loading data."""


class Meter(Feature):
    """Records how long each committed step took, and what the time was spent on.

    With LocalSGD or DiLoCo, one synchronization round counts as one step. Two threads then use the meter. The
    training thread calls `end_inner_step`. The background thread that runs the rounds calls the other
    methods.
    """

    def __init__(
        self,
        quorums: Quorums,
        fraction: Callable[[], float],
        leave: Callable[[str], None],
        passes: Passes,
    ) -> None:
        """Create the meter.

        `fraction` returns this replica's weight in the step's averages. `leave` makes the replica leave the
        job. `passes` knows whether and how the members take an absent replica's part of each step.
        """
        self._passes = passes
        self._num_trained = self._num_planned = 0
        """The sums of the present and of the planned replicas over the job's committed steps."""
        self._quorums = quorums
        self._fraction = fraction
        self._leave = leave
        self._num_bad_steps = 0
        self._settings = quorums.settings
        self._timer = quorums.timer
        self._ledger = TimeAccount()
        self._own = OwnTimes()
        self._detector = Detector()
        self._policy = DrainPolicy()
        self._inner: deque[list[float]] | None = None
        """With LocalSGD or DiLoCo, the times of each optimizer step since the last synchronization.

        The value is None in other kinds of training.
        """
        self._quorum: Quorum | None = None
        """The quorum that has committed the last step."""
        self._change: Disruption | None = None
        """How the set of replicas changed just before the last step, for example through a failure.

        The value is None if the same quorum has committed the last two steps.
        """
        self._rank_fraction = 0.0
        """The fraction of all ranks that are in this replica group, such as 0.25 for 2 of 8."""
        self._channel: object = None
        self._votes_left = 0
        """The number of steps left until the replicas next exchange their step times.

        All replicas count down together, so they exchange their times in the same step. The countdown
        restarts when the replicas switch to a new connection. `_channel` is the current connection.
        """
        self._is_agreed = False
        """Whether this replica has current totals of how the whole job has spent its time.

        They are outdated on a replica that has just copied its state from a peer, until the replicas next
        exchange their times.
        """
        self._uncounted: list[tuple[list[float], Sequence[int], Loads]] = []
        """The times of recent steps that have not been added to the job's time totals yet.

        Each entry has this rank's times, those of the slowest rank in this replica group, and the loads.
        """
        self._step = 0
        """The number of the last step whose time is included in the job's time totals."""
        self._committed = self._steps = 0
        self._data_s = self._compute_s = self._wait_s = self._recovery_s = 0.0
        self._committed_at = self._report_at = 0.0
        self._sent: list[int] = []
        """The times that this rank has added to the latest vote."""
        self._reach: Callable[[], Reach | None] | None = None
        self._course = CourseWatch()

    def follow(self, reach: Callable[[], Reach | None]) -> None:
        """Take the function that returns how far the script's outermost loop has come."""
        self._reach = reach

    def train_locally(self, *, holds_up: bool) -> None:
        """Prepare the meter for LocalSGD or DiLoCo.

        `holds_up` says whether a slow replica makes the other replicas wait.
        """
        self._inner = deque()
        self._detector.holds_up = holds_up

    def totals(self) -> Totals | None:
        """Return how the job has used its time, or None if this replica does not know that yet."""
        if not self._is_agreed or self._quorum is None:
            return None
        self._catch_up()
        committed_at = time.time() - (time.monotonic() - self._committed_at)
        totals = self._ledger.totals(self._quorum.id, self._stored_run(), committed_at)
        share = round(self._num_trained / self._num_planned, 4) if self._num_planned else None
        return msgspec.structs.replace(totals, trained_share=share)

    def save_entries(self) -> Mapping[str, object]:
        """Return the counts of batches, so that they cover exactly the steps that the state has."""
        return {"trained_share": [self._num_trained, self._num_planned]}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Continue the job's counts of batches."""
        self._num_trained, self._num_planned = entries.get("trained_share", (0, 0))

    def _stored_run(self) -> str:
        stored = self._quorums.mailbox.stored
        return "" if stored is None else stored.run

    # -- the vote ------------------------------------------------------------------------------------

    def ballot(self) -> Numbers:
        """Return this rank's step times for the other replicas, and for the other ranks of its group."""
        self._sent = self._times()
        return Numbers(plane=self._sent, group=self._group_times())

    def _times(self) -> list[int]:
        """Return this rank's step times as integers, to be sent with the all-reduce that ends the step.

        The replicas exchange their times only every few steps, so the list is usually empty.
        """
        quorums = self._quorums
        votes = quorums.connections.votes
        if votes is not self._channel:
            self._channel = votes
            self._votes_left = _FIRST_EXCHANGE
        self._votes_left -= 1
        if self._votes_left:
            return []
        self._votes_left = WINDOW if self._inner is None else 1
        self._catch_up()
        quorum = quorums.quorum
        plan = quorums.rank.plan
        assert quorum is not None, "a vote needs a quorum"
        assert plan is not None, "the rendezvous has made a plan"
        drains = self._settings.drain_stragglers and self._detector.holds_up and not quorums.rank.leaving
        fraction = max(self._passes.planned.fraction or self._fraction(), self._rank_fraction)
        own = self._own.numbers(
            plan.replica_rank, len(quorum.members), fraction=fraction, veto=not drains or self._policy.objects
        )
        return self._ledger.numbers(votes.rank) + own

    def _group_times(self) -> list[int]:
        """Return one number for this rank's time of loading data and computing in the current step.

        Its high bits hold the microseconds, and its low bits the data's share of them. The vote all-reduces
        it with MAX within the replica group, so both come from the slowest rank. With one rank, LocalSGD or
        DiLoCo, the list is empty.
        """
        if self._inner is not None or self._settings.group_world_size == 1:
            return []
        data_s, compute_s = self._timer.own()
        own_s = data_s + compute_s
        share = int((_SHARES - 1) * data_s / own_s) if own_s else 0
        return [int(own_s * 1e6) * _SHARES + share]

    def read_ballot(self, reduced: Numbers) -> None:
        """Record the time of a step that the replicas have just voted to commit."""
        sent = self._sent
        of_group = reduced.group
        rank = self._quorums.rank
        inner = self._inner
        timer = self._timer
        quorum = self._quorums.quorum
        loads = self._passes.planned.loads
        previous = self._change
        self._change = None
        if inner is None and rank.plan is not None:  # In local training, each replica has its own pace.
            planned = max(self._settings.planned_replicas, rank.plan.num_replicas)
            self._num_planned += planned
            self._num_trained += planned if self._passes.has_fixed_batch else rank.plan.num_replicas
        if inner is None and quorum is self._quorum and not sent:
            # Counting several ordinary steps at once is cheaper, because the code is then in the CPU's cache.
            self._uncounted.append((timer.take(), of_group, loads))
            self._committed_at = timer.since
            if timer.since >= self._report_at:
                self._report()
            return
        assert quorum is not None, "a step was voted on"
        self._catch_up()
        if quorum is not self._quorum:
            self._enter(quorum)
        elif sent:
            self._exchange(sent, reduced.plane, quorum)
        self._step = rank.version.step
        self._committed_at = time.monotonic()
        if inner is None:
            self._count(timer.take(), of_group, loads, self._change)
        else:  # The wait for a round ends after that round's vote, so it is counted with the next round.
            steps = [inner.popleft() for _ in range(len(inner))]
            spent = [sum(step[use] for step in steps) for use in Use]
            self._count(spent, of_group, loads, self._change or previous, len(steps))
        if self._committed_at >= self._report_at:
            self._report()

    def _catch_up(self) -> None:
        uncounted = self._uncounted
        self._uncounted = []
        for spent, of_group, loads in uncounted:
            self._count(spent, of_group, loads, None)

    def _count(
        self,
        spent: list[float],
        of_group: Sequence[int],
        loads: Loads,
        change: Disruption | None,
        size: int = 1,
    ) -> None:
        """Add the times of one more step to all totals, and advance `_step`.

        `size` is the number of optimizer steps that these times cover. With LocalSGD or DiLoCo, they cover a
        whole synchronization round.
        """
        self._step += 1
        data_s, compute_s, wait_s, checkpoint_s, quorum_s, regroup_s, discarded_s = spent
        work_s = data_s + compute_s + wait_s
        recovery_s = quorum_s + regroup_s + discarded_s
        if of_group:  # A group is as slow as its slowest rank.
            micros, share = divmod(of_group[0], _SHARES)
            own_s = micros / 1e6  # It can exceed `work_s`, because the ranks begin a step at different times.
            data_s = own_s * share / (_SHARES - 1)
            compute_s = own_s - data_s
            wait_s = max(0.0, work_s - own_s)
        if change is not None or recovery_s:
            failed, joined, *_ = change or Disruption(failed=True)
            hidden_s = self._quorums.take_salvage_wait()
            change = Disruption(failed or discarded_s > 0, joined, quorum_s, regroup_s, discarded_s, hidden_s)
            self._report_at = 0.0
        elif self._inner is None:
            self._own.add(data_s + compute_s, data_s, data_s + compute_s + wait_s)
        idle_s = loads.idle_s(data_s + compute_s, work_s)
        if lost_s := self._ledger.add(self._step, work_s, checkpoint_s, change, size, idle_s):
            lost_s = min(lost_s, wait_s)  # The replica has waited for a failed or a new peer.
        if not self._ledger.is_open and (stored := self._quorums.mailbox.stored) is not None:
            self._ledger.open(stored.totals, stored.run, time.time())
        self._committed += 1
        self._steps += size
        self._data_s += data_s
        self._compute_s += compute_s
        self._wait_s += wait_s - lost_s
        self._recovery_s += recovery_s + lost_s

    def on_abort(self) -> None:
        """Count the current step's time as lost, because the step was not committed.

        This does nothing with LocalSGD or DiLoCo. There, a replica keeps training when a synchronization
        fails.
        """
        if self._inner is None:
            self._timer.discard()

    def note_bad_gradients(self) -> None:
        """Count an attempt in which this replica's gradients were bad while those of a peer were good."""
        self._num_bad_steps += 1

    def end_inner_step(self) -> None:
        """Count one optimizer step of LocalSGD or DiLoCo."""
        assert self._inner is not None, "the replica trains locally"
        spent = self._timer.take()
        own_s = spent[Use.DATA] + spent[Use.COMPUTE]
        self._own.add(own_s, spent[Use.DATA], own_s + spent[Use.WAIT])
        self._inner.append(spent)

    def _enter(self, quorum: Quorum) -> None:
        """Adjust to a new set of replicas, which has just committed its first step.

        The method records whether replicas have failed or joined, and starts a new measurement of this rank's
        speed.
        """
        before = set() if self._quorum is None else {entry[:2] for entry in self._quorum.members}
        members = {entry[:2] for entry in quorum.members}
        failed = not quorum.after and not before < members
        self._quorum, self._change = quorum, Disruption(failed, joined=not members <= before)
        offer = self._quorums.offers.get(quorum.id)
        num_ranks = 0 if offer is None else sum(len(record.transports) for record in offer.records.values())
        self._rank_fraction = self._settings.group_world_size / max(num_ranks, len(members))
        plan = self._quorums.rank.plan
        self._is_agreed = self._is_agreed and plan is not None and not plan.heals
        self._own = OwnTimes()
        self._detector.keep(quorum.members)
        self._policy.restart()

    def _exchange(self, sent: Sequence[int], reduced: Sequence[int], quorum: Quorum) -> None:
        self._ledger.adopt(sent, reduced[:NUM_FIELDS])
        if self._ledger.is_open and not self._is_agreed:
            self._is_agreed = True
            self._report_at = 0.0
        window = read_window(reduced[NUM_FIELDS:], quorum.members)
        if window is None:
            return
        if not window.summaries and self._inner is None:  # Frequent exchanges would slow such short steps.
            self._votes_left = 2 * WINDOW
        self._own = OwnTimes()
        detector = self._detector
        before = self._detector.named
        detector.add(window)
        if detector.named is not before:
            for member in sorted(detector.named.keys() - before.keys()):
                self._announce("straggler", member, detector.named[member], "is a straggler: it is {}")
            for member in sorted(before.keys() - detector.named.keys()):
                self._announce("straggler_recovered", member, before[member], "is no longer a straggler")
        present = len(quorum.members)
        drained = self._policy.add(
            window, present - self._quorums.rank.min_replicas, self._planned_load(present)
        )
        for member in drained:
            found = detector.measure(member, drained)
            self._announce("straggler_drained", member, found, "is drained (drain_stragglers): it is {}")
            if member[0] == self._settings.replica_id and self._settings.group_rank == 0:
                self._leave("drained as a straggler")

    def _planned_load(self, present: int) -> PlannedLoad | None:
        """Describe a job with a planned batch. A replica can wait as a spare only while the plan is full."""
        if not self._passes.planned.is_on:
            return None
        planned = self._passes.planned.num_planned()
        launched = self._settings.expected_replicas or 0
        return PlannedLoad(planned, present, waiting=max(0, launched - planned) if present == planned else 0)

    def _announce(self, kind: str, member: Member, found: Straggler, text: str) -> None:
        """Report an event about a slow replica.

        Every rank records the event. To keep the logs short, at most two replicas also log a warning: the
        slow replica and the first member of the quorum.
        """
        name = member[0]
        settings = self._settings
        self._quorums.record(kind, replica_id=name, **msgspec.structs.asdict(found))
        self._report_at = 0.0
        if settings.group_rank == 0 and settings.replica_id in (name, self._quorums.members()[0]):
            logger.warning("%s %s", name, text.format(found))
            self._quorums.log_event("straggler", f"{name} {text.format(found)}")

    def before_goodbye(self) -> None:
        """Send the latest times to the keeper."""
        self._report(is_vote=False)

    def _report(self, *, is_vote: bool = True) -> None:
        self._catch_up()
        self._report_at = self._committed_at + REPORT_S
        if self._settings.group_rank == 0 and self._steps:
            if is_vote and self._reach and (reach := self._reach()) is not None:
                self._course.add(self._quorums.rank.version.step, reach)
            named = self._detector.named.items()
            times = (self._data_s, self._compute_s, self._wait_s, self._recovery_s)
            found = next((its for (name, _), its in named if name == self._settings.replica_id), None)
            counts = (self._committed, self._committed_at, self._steps)
            more = (self.totals(), self._num_bad_steps, self._course.course)
            self._quorums.tell_keeper(msg.Timings(*counts, times, found, *more))
