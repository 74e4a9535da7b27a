"""Find out from the keeper which writers of a checkpoint are still members of the job."""

from __future__ import annotations

import itertools
import math
import threading
import time
from collections.abc import Sequence

from ftkit.core.checkpoints import is_proven
from ftkit.core.model import Quorum, Seat
from ftkit.keeper import messages as msg
from ftkit.runtime.quorums import Quorums

_ANSWER_S = 1.0
"""How long to wait for the keeper's answer before asking again. A replacement keeper may be starting."""


class Membership:
    """One rank's questions to its keeper. Any thread may call the methods."""

    def __init__(self, quorums: Quorums) -> None:
        self._quorums = quorums
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()
        self.voted_at = -math.inf
        """The monotonic time at which this rank began the last vote that committed a step."""

    def _ask(self, quorum: Quorum, seats: Sequence[Seat]) -> msg.Remaining | None:
        mailbox = self._quorums.mailbox
        with self._lock:
            number = next(self._numbers)

            def answer() -> msg.Remaining | None:
                found = mailbox.remaining
                return found if found is not None and found.number == number else None

            self._quorums.tell_keeper(msg.WhoRemains(number, quorum.id, tuple(seats)))
            mailbox.wait(lambda: answer() or mailbox.gone or mailbox.fatal, _ANSWER_S)
            return answer()

    def remaining(self, quorum: Quorum, seats: Sequence[Seat]) -> list[Seat]:
        """Return those `seats` of `quorum` that are not known to be dead or excluded."""
        mailbox, answer = self._quorums.mailbox, self._ask(quorum, seats)
        if mailbox.gone or mailbox.fatal:
            return []
        return [seat for seat in seats if answer is None or seat.replica_id in answer.names]

    def is_proven(self, quorum: Quorum, *, is_last: bool) -> bool:
        """Return whether this replica, a member of `quorum`, is certainly still in the job (C2).

        `is_last` means that no other member of `quorum` will train again.
        """
        settings = self._quorums.settings
        own = quorum.seat(settings.replica_id)
        answer = None if own is None else self._ask(quorum, [own])
        if answer is None or self._quorums.fence() is not None:
            return False
        age_s = min(answer.etcd_age_s, time.monotonic() - self.voted_at)
        return is_proven(
            remains=bool(answer.names), known_age_s=age_s, lease_ttl=settings.lease_ttl, is_last=is_last
        )
