"""Decide when this replica writes the next quorum to etcd.

A quorum is the set of replicas that train together. Up to three replicas may try to write it, each after a
different delay. The module does no I/O: its inputs are the cached etcd keys and the current time.

A replica that misses a join's quorum connects during that quorum's first step, and joins at the end of that
step. Later replicas wait until the members have trained for one second.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import msgspec

from ftkit.core import events as ev
from ftkit.core.ending import repeater_among
from ftkit.core.judge import final_step
from ftkit.core.model import Policy, Quorum, Run, Version
from ftkit.core.plan_size import sized
from ftkit.core.planned_change import PAUSE_S, follow, restarts_pause
from ftkit.core.quorum import Propose, Wait, decide, quorum_id
from ftkit.core.seen import Seen

PROPOSE_STAGGER_S = 0.1
"""The seconds by which the replicas stagger their attempts to write the next quorum to etcd.

The first replica writes at once. Each backup waits this much longer than the one before it.
"""

REST_S = 0.01
REST_PER = 32
"""After deciding to wait, a proposer rests for `REST_S` seconds per `REST_PER` replicas of the job.

A decision examines all members, so one decision per ticket would take quadratic time. The last ticket ends
the rest, and a small job never rests.
"""


class AtWork(NamedTuple):
    """A quorum that is training, and a version that all its members have reached."""

    quorum: Quorum
    version: Version
    is_first_step: bool = False
    """Whether the quorum has healed its joiners, but has not committed a step yet."""


class Proposing:
    """The logic with which one replica decides to write the next quorum to etcd.

    The replica first checks whether a quorum may form. Up to three replicas may try to write the same quorum,
    so each of them then waits for a different delay.
    """

    def __init__(self, replica_id: str, policy: Policy) -> None:
        """Start without a pending proposal."""
        self._replica_id = replica_id
        self._policy = policy
        self._ready_since: float | None = None
        self._waited_at = -math.inf
        self._trained_in: Quorum | None = None
        """The last quorum in which this replica has committed a training step."""
        self._healed_in = 0
        """The id of the last quorum in whose first step this replica has looked for further joiners."""
        self._pause_begun = 0.0
        """The time from which the current pause in admitting new replicas is counted.

        After replicas have joined, the job trains for `planned_change.PAUSE_S` seconds before more may join.
        """

    def look(
        self, seen: Seen, at_work: AtWork | None, run: Run, place: int, now: float
    ) -> ev.PutQuorum | Wait:
        """Decide whether this replica should write the next quorum to etcd now.

        Return either the quorum to write, or a `Wait` with the reason and the time at which to check again.

        `at_work` is None unless this replica is training. Several replicas may try to write the quorum, one
        after another. `place` is this replica's position in that order.
        """
        rests = len(seen.members) // REST_PER if len(seen.tickets_seen) < len(seen.members) else 0
        if rests and now < (until := self._waited_at + rests * REST_S):
            return Wait(reason="", until=until)
        finished_at = None
        if at_work is None:
            finished_at = final_step(seen, run)
            policy = sized(seen, self._policy)
            if finished_at is not None:  # the quorum commits nothing, so any number of members will do
                policy = msgspec.structs.replace(policy, min_replicas=1, expected_replicas=0)
            decision = decide(seen, policy, now)
        elif at_work.is_first_step:
            decision = self._follow_heal(seen, at_work.quorum, at_work.version, now)
        else:
            running = at_work.quorum
            previous = self._trained_in
            self._trained_in = running
            if (previous is None or previous.id != running.id) and restarts_pause(previous, running):
                self._pause_begun = now
            policy = sized(seen, self._policy, is_running=True)
            decision = follow(seen, running, at_work.version, policy, now, begun=self._pause_begun)
        if isinstance(decision, Wait):
            self._ready_since = None
            self._waited_at = now
            return decision
        self._ready_since = now if self._ready_since is None else self._ready_since
        turn = self._ready_since + PROPOSE_STAGGER_S * place
        if now < turn:
            return Wait(reason="", until=turn)
        quorum = Quorum(
            id=decision.id,
            members=decision.members,
            proposer=self._replica_id,
            reason=decision.reason,
            after=decision.after,
            finished_at=finished_at,
            repeater="" if finished_at is None else repeater_among(seen, decision.members),
            deferred=decision.deferred,
        )
        has_lost = seen.emptied or (seen.quorum is not None and seen.quorum.restored)
        by_time = has_lost or decision.id > quorum_id(seen) + 1  # a member knows a later quorum than etcd
        # A planned change may race with a member that finishes, and must not delete its report.
        finished_revision = seen.finished_revision if at_work is None else None
        return ev.PutQuorum(
            quorum,
            seen.quorum_revision,
            decision.absent,
            by_time,
            finished_revision,
            replaces=seen.quorum,
            unless_recent=decision.unless_recent,
        )

    def _follow_heal(self, seen: Seen, running: Quorum, version: Version, now: float) -> Propose | Wait:
        """Plan a quorum in the first step after a join, so that latecomers enter at the end of that step.

        The pause between joins usually begins only with that step's commit. It begins now if `running` has
        itself skipped a pause, so that a stream of joiners cannot interrupt every short step (invariant I15).
        """
        # The ranks' report of a quorum's only commit may be overtaken by their entry into the next quorum.
        has_seen_commit = self._trained_in is not None and self._trained_in.id == running.after
        has_paused = has_seen_commit and seen.quorum_since >= self._pause_begun + PAUSE_S
        if self._healed_in != running.id and not has_paused:
            self._pause_begun = now
        self._healed_in = running.id
        policy = sized(seen, self._policy, is_running=True)
        decision = follow(seen, running, version, policy, now, begun=self._pause_begun)
        # I1: only their higher version shows which members of a planned quorum are training.
        if isinstance(decision, Propose) and any(
            entry.version >= version and not running.names(*entry[:2]) for entry in decision.members
        ):
            return Wait(reason=f"quorum {running.id} has not committed a step yet")
        return decision
