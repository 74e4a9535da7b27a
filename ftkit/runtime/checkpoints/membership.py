"""Find out which replicas are still in the job, and which checkpoint the job has last recorded.

The answers come from the keeper, which is the helper process that talks to etcd for a replica group.
"""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Sequence

from ftkit.core.checkpoints import is_proven
from ftkit.core.model import Quorum, QuorumMember
from ftkit.keeper import messages as msg
from ftkit.runtime.quorum.quorums import Quorums

_ANSWER_S = 1.0
"""How long to wait for an answer from the keeper process before asking again, in seconds.

An answer may never come if the keeper is being restarted.
"""

_numbers = itertools.count(1)


class Attendance:
    """Checks which replicas are still in the job, by asking the process that watches etcd (the keeper).

    Any thread may call the methods.
    """

    def __init__(self, quorums: Quorums) -> None:
        self._quorums = quorums
        self._lock = threading.Lock()
        self.voted_at = -math.inf
        """The value of `time.monotonic()` when this rank began to vote on the last successful step.

        A successful vote shows that this replica was still in the job at that time.
        """

    def _ask(self, quorum: Quorum, entries: Sequence[QuorumMember]) -> msg.Remaining | None:
        mailbox = self._quorums.mailbox
        with self._lock:
            number = next(_numbers)

            def answer() -> msg.Remaining | None:
                found = mailbox.remaining
                return found if found is not None and found.number == number else None

            self._quorums.tell_keeper(msg.WhoRemains(number, quorum.id, tuple(entries)))
            mailbox.wait(lambda: answer() or mailbox.gone or mailbox.fatal, _ANSWER_S)
            return answer()

    def remaining(self, quorum: Quorum, entries: Sequence[QuorumMember]) -> list[QuorumMember]:
        """Return the replicas in `entries` that are still in the job, as far as this rank knows.

        `entries` lists the replicas to check, which are members of `quorum`. The result omits those that are
        known to have died or to have been excluded.
        """
        mailbox = self._quorums.mailbox
        answer = self._ask(quorum, entries)
        if mailbox.gone or mailbox.fatal:
            return []
        return [entry for entry in entries if answer is None or entry.replica_id in answer.names]

    def registered(self) -> set[str] | None:
        """Return all replicas that are registered in the job, or None if the keeper cannot tell now."""
        quorum = self._quorums.quorum
        answer = None if quorum is None else self._ask(quorum, [])
        return None if answer is None else set(answer.registered)

    def unfinished(self, quorum: Quorum) -> msg.CheckpointReport | None:
        """Return what etcd says about the job's newest checkpoint.

        The result is None if etcd knows of none, if the job has finished since, or if no answer arrives
        within `timeout`.
        """
        mailbox = self._quorums.mailbox
        until = time.monotonic() + self._quorums.settings.timeout
        while (answer := self._ask(quorum, [])) is None:
            if mailbox.gone or mailbox.fatal or time.monotonic() > until:
                return None
        return answer.checkpoint

    def is_proven(self, quorum: Quorum, *, is_last: bool) -> bool:
        """Return whether this replica is certainly still in the job (invariant C2).

        The membership must have been confirmed recently, either by etcd or by a committed step. Otherwise the
        peers may have excluded this replica without its knowledge.

        Pass `is_last=True` if no peer in `quorum` will train again. The confirmation then need not be recent.
        """
        settings = self._quorums.settings
        own = quorum.entry(settings.replica_id)
        answer = None if own is None else self._ask(quorum, [own])
        if answer is None or self._quorums.fence() is not None:
            return False
        age_s = min(answer.etcd_age_s, time.monotonic() - self.voted_at)
        return is_proven(
            remains=bool(answer.names), known_age_s=age_s, lease_ttl=settings.lease_ttl, is_last=is_last
        )
