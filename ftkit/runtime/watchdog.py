"""A thread that looks around while the training thread waits: suspects, the fence, and pending collectives.

It only ever ends work in flight; all that follows happens on the training thread.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable

from ftkit.groups.ballots import ALL
from ftkit.runtime.step import TrainingStep

logger = logging.getLogger(__name__)

CALM_S = 0.05
ALERT_S = 0.02

PARTED_S = 0.3
"""How long members wait for each other, each in another place of its script, until they look for that."""

LAST_WORD_S = 1.2
"""How long a training thread may take to notice that its group is over."""


class Watchdog:
    """Watch one rank's step."""

    def __init__(self, step: TrainingStep) -> None:
        self._step = step
        self._mailbox = step.quorums.mailbox
        self._num_ranks = step.quorums.settings.group_world_size
        self._suspect_grace = step.quorums.settings.suspect_grace
        self._has_told = False
        """Whether the script's author was told that it does not do the same on all replicas."""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="ftkit-watchdog", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the thread."""
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(ALERT_S if self._suspects()[0] else CALM_S):
            if self._step.signalled and time.monotonic() >= self._step.stays_until:
                self._step.quorums.leave(self._step.signalled)
            self._end_with_group()
            self._let_go_on()
            # Waiting for peers is no hang: the keeper's progress watch must know.
            self._step.quorums.progress.pending(len(self._step.waits()))
            self._check(self._stalled_suspect)
            self._check(self._has_parted)
            self._check(self._step.quorums.fence)

    def _end_with_group(self) -> None:
        """End this process if a rank of its group is dead, and the training thread waits for that one.

        A collective of the group's own may wait for minutes: NCCL does not notice, gloo tells neighbours.
        """
        since = self._mailbox.untold_since
        if self._num_ranks > 1 and since is not None and time.monotonic() - since > LAST_WORD_S:
            logger.error("this process ends, its training thread does not: %s", self._mailbox.fatal)
            logging.shutdown()
            os._exit(1)

    def _let_go_on(self) -> None:
        """Stand aside when local training has ended here, and the others train on, or the quorum is over.

        While nobody does, as when all have come to the end, this group stays: who is started again now must
        not begin anew.
        """
        step, quorums = self._step, self._step.quorums
        if step.has_ended and (step.rank.error or quorums.connections.votes.is_missed(ALL)):
            step.has_ended = False
            why = "local training has ended here"
            logger.info("%s: %s stands aside", why, quorums.settings.replica_id)
            quorums.leave(why, asked=False)
            step.abort(0, f"{why}: {quorums.settings.replica_id}")

    def _suspects(self) -> tuple[tuple[str, ...], float]:
        quorum = self._step.rank.quorum
        return ((), 0.0) if quorum is None else self._mailbox.suspects(quorum.id)

    def _check(self, reason: Callable[[], str | None]) -> None:
        why = reason()
        if why is not None and not self._step.rank.error:
            self._step.abort(0, why)

    def _stalled_suspect(self) -> str | None:
        """I7: a lease that ran out proves nothing as long as the collectives move."""
        suspects, since = self._suspects()
        if not suspects or self._step.rank.joins:  # whoever joins waits for a step that may take its time
            return None
        since = max(since, min(self._step.waits(), default=math.inf))
        if time.monotonic() - since < self._suspect_grace:
            return None
        return f"the lease of {', '.join(suspects)} ran out and the collective makes no progress"

    def _has_parted(self) -> str | None:
        """See whether a member waits for this one's vote while this one waits for gradients of that.

        So it is when a script takes other steps on one replica than on the others.
        """
        reductions, connections = self._step.collectives, self._step.quorums.connections
        votes, since = connections.votes, connections.votes.waiting_since()
        if since is not None and time.monotonic() - since > PARTED_S:
            votes.say_waiting()
            parted = connections.is_missed_before()
        else:
            parted = reductions.is_stuck(PARTED_S) and votes.is_missed(reductions.num_begun)
        if not parted:
            return None
        if not self._has_told:
            self._has_told = True
            logger.warning(
                "this replica computes gradients while others vote, or average metrics: all repeat the step. "
                "Who joins begins its loops anew: let them follow from the shared state, such as "
                "current_step(). And leave a batch out before its backward pass (docs/data.md)"
            )
        return "the replicas are at different places of their scripts"
