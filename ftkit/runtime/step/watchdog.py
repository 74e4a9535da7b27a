"""A thread that notices failures while the training thread is blocked.

It checks for dead peers, expired etcd leases, a lost connection to etcd or to a peer, and stuck collectives.
It only aborts the running operations. The training thread then does the recovery.

Each look takes the GIL from the script, so the thread of a healthy rank sleeps until an event wakes it: a
signal, a suspect, or a peer that hangs up. Only the time limits need a timer.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable

from ftkit.core.rank import Phase
from ftkit.keeper.hangs import patience_s
from ftkit.keeper.stacks import own_stacks
from ftkit.runtime.feature import Feature
from ftkit.runtime.step.hangups import Hangups
from ftkit.runtime.step.partitions import Partitions
from ftkit.runtime.step.planned import SKIPS_BACKWARD
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

CALM_S = 0.2
"""The longest sleep while the rank is healthy. A time limit is noticed at most this much later."""
BRISK_S = 0.05
"""The sleep while the rank leaves, changes its quorum, or has waited for a long time."""
ALERT_S = 0.02
"""The sleep while a peer may be dead."""

PARTED_S = 0.3
"""After how many seconds of waiting the watchdog checks for mismatched collectives.

For example, this rank may wait for gradients while another replica is already ending its step.
"""

BLOCKED_S = 0.5
"""After how many seconds of waiting for other replicas a rank is reported as blocked.

The report keeps the rank from being mistaken for a hung one. The short waits during the recovery from a
replica's death stay below this limit.
"""

LAST_WORD_S = 1.2
"""How many seconds the training thread gets to notice a fatal error in its replica group.

After that, the watchdog ends the process.
"""


class Watchdog:
    """The thread that monitors one rank's training step."""

    def __init__(self, step: TrainingStep) -> None:
        self._step = step
        self._mailbox = step.quorums.mailbox
        self._waits = step.quorums.waits
        self._hangups = Hangups(step)
        self._partitions = Partitions(step)
        self._num_ranks = step.quorums.settings.group_world_size
        self._suspect_grace = step.quorums.settings.suspect_grace
        self._patience_s = patience_s(step.quorums.settings)
        self._has_warned = False
        """Whether the warning about replicas that run different code has been logged."""
        self._has_hangup = False
        self._waited_s = 0.0
        self._bell = self._mailbox.open_bell()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="ftkit-watchdog", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop the thread."""
        self._stop.set()
        self._mailbox.close_bell()
        self._thread.join()
        self._bell.close()

    def _sleep(self) -> bool:
        """Wait until there may be something to do. Return False if the thread must end."""
        step = self._step
        votes = self._step.quorums.connections.votes
        is_leaving = step.signalled or step.has_notice or step.rank.leaving
        is_changing = step.rank.error or self._has_hangup or not votes.configured
        if self._suspects()[0]:
            self._stop.wait(ALERT_S)
        elif is_leaving or is_changing or self._waited_s >= self._patience_s / 2:
            self._stop.wait(BRISK_S)
        else:
            self._has_hangup = bool(votes.hung_up(min(CALM_S, self._patience_s / 8), self._bell))
            return not self._stop.is_set()
        self._has_hangup = bool(votes.hung_up())
        return not self._stop.is_set()

    def _run(self) -> None:
        self._step.quorums.progress.watched_by(threading.get_native_id())
        while self._sleep():
            if self._step.signalled and time.monotonic() >= self._step.stays_until:
                self._step.quorums.leave(self._step.signalled)
            self._end_with_group()
            self._step.quorums.features.call(Feature.on_tick)
            self._step.quorums.progress.between_steps(not self._is_in_step())
            self._report_waits()
            self._hangups.look(has_hangup=self._has_hangup)
            self._check(self._partitions.look)
            self._check(self._stalled_suspect)
            self._check(self._out_of_step)
            self._check(self._step.quorums.fence)

    def _is_in_step(self) -> bool:
        """Return whether the script is between the first pass of a step and the end of its update.

        It is not enough that a step has begun, because a script may call `zero_grad()` before it evaluates.
        An update counts only inside `ftkit.Optimizer`, because other scripts need not report its end.
        """
        step = self._step
        passes = self._step.passes
        if passes.updates.is_voting:
            return True
        if step.committing:
            return passes.updates.is_between_steps and not passes.updates.is_incomplete
        has_computed = passes.num_forwards + passes.num_begun > 0
        return step.rank.phase is Phase.VOTING or (step.started and has_computed)

    def _report_waits(self) -> None:
        """Report how many operations are waiting for other replicas.

        The keeper reads the report. Without it, a rank that is only waiting would look hung.
        """
        waiting = self._waits.read()
        self._waited_s = waited_s = time.monotonic() - waiting.since
        is_blocked = waited_s >= min(BLOCKED_S, self._patience_s / 4)
        self._step.quorums.progress.pending(waiting.num_operations, blocked=is_blocked)
        # A rendezvous or a heal may be slow although no script is, and rounds have their own retries.
        if waited_s >= self._patience_s and not (waiting.is_regrouping or self._step.in_background):
            self._waits.note_long()

    def _end_with_group(self) -> None:
        """Exit the process if another rank of the group has died and the training thread is still blocked.

        A collective within the group can block for minutes. NCCL does not detect the failure, and gloo
        reports the failure only to the neighboring ranks.
        """
        since = self._mailbox.untold_since
        if self._num_ranks > 1 and since is not None and time.monotonic() - since > LAST_WORD_S:
            logger.error(
                "exiting this process, because its training thread is stuck after a fatal error: %s\n%s",
                self._mailbox.fatal,
                own_stacks(),
            )
            logging.shutdown()
            os._exit(1)

    def _suspects(self) -> tuple[tuple[str, ...], float]:
        quorum = self._step.rank.quorum
        return ((), 0.0) if quorum is None else self._mailbox.suspects(quorum.id)

    def _check(self, reason: Callable[[], str | None]) -> None:
        why = reason()
        if why is not None and not self._step.rank.error:
            self._step.abort(0, why)

    def _stalled_suspect(self) -> str | None:
        """Return a reason to abort if another replica seems to be dead, or else None.

        Two signs are required (invariant I7). The replica's etcd lease has expired, and the collectives make
        no progress.
        """
        suspects, since = self._suspects()
        if not suspects or self._step.rank.joins:  # a joining replica waits for a step that may be long
            return None
        since = max(since, self._waits.read().since)
        if time.monotonic() - since < self._suspect_grace:
            return None
        return f"the lease of {', '.join(suspects)} has expired and the collective makes no progress"

    def _out_of_step(self) -> str | None:
        """Return a reason to abort if the replicas are waiting in different collectives, or else None.

        For example, one replica waits for gradients while another is already ending its step. This happens
        when the script takes different code paths on different replicas.
        """
        reductions = self._step.collectives
        connections = self._step.quorums.connections
        votes = connections.votes
        since = connections.votes.waiting_since()
        if since is not None and time.monotonic() - since > PARTED_S:
            votes.say_waiting()
            parted = connections.is_missed_before()
        else:
            parted = reductions.is_stuck(PARTED_S) and votes.is_missed(reductions.num_started)
        if not parted:
            return None
        if self._step.passes.planned.note_skip():
            return SKIPS_BACKWARD
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "this replica computes gradients while others end the step or average metrics, so all "
                "replicas repeat the step. There are two common causes. If a joining replica restarts a "
                "loop counter, derive that counter from current_step(). If the script skips a batch, skip "
                "it before its backward pass"
            )
        return "the replicas are at different points in their scripts"
