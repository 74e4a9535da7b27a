"""Decide when this replica writes the next quorum to etcd.

A quorum is the set of replicas that train together. Up to three replicas may try to write it, each after a
different delay. The module does no I/O: its inputs are the cached etcd keys and the current time.
"""

from __future__ import annotations

import math

import msgspec

from ftkit.core import events as ev
from ftkit.core.judge import final_step
from ftkit.core.model import Policy, Quorum, Run, Version
from ftkit.core.planned_change import follow, restarts_pause
from ftkit.core.quorum import Wait, decide, quorum_id
from ftkit.core.seen import Seen

AtWork = tuple[Quorum, Version]

PROPOSE_STAGGER_S = 0.1
"""The seconds by which the replicas stagger their attempts to write the next quorum to etcd.

The first replica writes at once. Each backup waits this much longer than the one before it.
"""

REST_S, REST_PER = 0.01, 32
"""After deciding to wait, a proposer rests for `REST_S` seconds per `REST_PER` replicas of the job.

A decision examines all members, so one decision per ticket would take quadratic time. The last ticket ends
the rest, and a small job never rests.
"""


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
        self._pause_begun = 0.0
        """The time from which the current pause in admitting new replicas is counted.

        After replicas have joined, the job trains for `planned_change.PAUSE_S` seconds before more may join.
        """

    def look(
        self, seen: Seen, at_work: AtWork | None, run: Run, place: int, now: float
    ) -> ev.PutQuorum | Wait:
        """Decide whether this replica should write the next quorum to etcd now.

        Return either the quorum to write, or a `Wait` with the reason and the time at which to check again.

        While this replica is training, `at_work` holds the current quorum and the state version after that
        quorum's first step. Otherwise `at_work` is None. Several replicas may try to write the quorum, one
        after another. `place` is this replica's position in that order.
        """
        rests = len(seen.members) // REST_PER if len(seen.tickets_seen) < len(seen.members) else 0
        if rests and now < (until := self._waited_at + rests * REST_S):
            return Wait(reason="", until=until)
        finished_at = None
        if at_work is None:
            finished_at, policy = final_step(seen, run), self._policy
            if finished_at is not None:  # the quorum commits nothing, so any number of members will do
                policy = msgspec.structs.replace(policy, min_replicas=1, expected_replicas=0)
            decision = decide(seen, policy, now)
        else:
            previous, self._trained_in = self._trained_in, at_work[0]
            if (previous is None or previous.id != at_work[0].id) and restarts_pause(previous, at_work[0]):
                self._pause_begun = now
            decision = follow(seen, *at_work, self._policy, now, begun=self._pause_begun)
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
