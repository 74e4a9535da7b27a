"""Decide when the replicas write a checkpoint, and which replicas may still complete one.

The replicas agree on checkpoints without extra communication. They append a few integers to two MAX
all-reduces that run anyway. The first all-reduce ends each step (the commit vote). The second runs whenever a
new set of replicas (a quorum) connects.

The module has no clock, I/O or threads.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable, Sequence

from ftkit.core.heal_plan import Plan
from ftkit.core.model import FRESH, Quorum, QuorumMember, Version
from ftkit.core.quorum import View, is_live

RETRY_S = 60.0
"""After a storage error, the next checkpoint is attempted within this many seconds."""

_SHARED = 1
_ALONE = 2
_NOTICE = -1
"""A replica with a preemption notice sends this in place of "no failure".

The maximum has this value only if all members send it.
"""

AUTO = "auto"
SHARE = 0.01
"""The share of the training time that automatic checkpoints may cost."""
FIRST_S = 5.0
LEAST_S = 1.0
"""The automatic interval before any measurement, and its lower limit."""


class AutoInterval:
    """Chooses the interval for `checkpoint_interval="auto"` from the last five checkpoints.

    A checkpoint costs the time for which it blocks training, or the delay of the steps beside it if that is
    more. The interval keeps this cost at `SHARE`, and leaves the storage idle for half of the time. It is the
    lower median of the measurements and the initial value, so a single measurement never lengthens it.

    Step times cannot tell a checkpoint from an evaluation. The first step beside a checkpoint counts in full,
    because it waits for the copies of all ranks. Each later step counts at most as two usual steps and a
    second. The interval is therefore too long if the script evaluates in the first step of most checkpoints,
    and too short if a write delays the later steps beyond that limit.
    """

    def __init__(self) -> None:
        self.blocked_s = 0.0
        """For how long the running checkpoint has blocked training. The caller adds to this value."""
        self._intervals = deque([FIRST_S], maxlen=5)
        self._usual: deque[float] = deque(maxlen=15)
        self._beside: list[float] | None = None
        """The durations of the steps since the running checkpoint began."""
        self._voted_at: float | None = None

    @property
    def interval_s(self) -> float:
        """The chosen interval."""
        return statistics.median_low(self._intervals)

    def begin(self) -> None:
        """Record that a checkpoint has begun."""
        self._beside = []
        self.blocked_s = 0.0

    def met(self, interval_s: float) -> None:
        """Leave out the step that a membership change delays. A joiner starts from its peers' interval."""
        self._voted_at = None
        if len(self._intervals) == 1:
            self._intervals[0] = interval_s

    def count(self, now: float, *, busy: bool) -> None:
        """Record a committed step. `busy` says whether any rank is still writing the checkpoint."""
        before = self._voted_at
        self._voted_at = now
        if before is not None:
            (self._usual if self._beside is None else self._beside).append(now - before)
        if self._beside is not None and not busy:
            self._intervals.append(self._measure(self._beside))
            self._beside = None

    def _measure(self, steps: list[float]) -> float:
        """Return the interval that suits a checkpoint beside which the steps took these times."""
        usual_s = statistics.median_low(self._usual or steps or [0.0])
        took_s = sum(steps[:1]) + sum(min(step_s, 2 * usual_s + 1.0) for step_s in steps[1:])
        cost_s = max(self.blocked_s, took_s - len(steps) * usual_s)
        return max(LEAST_S, 2 * took_s, cost_s / SHARE)


class SaveSchedule:
    """Decides when the next periodic checkpoint begins. Each rank has its own instance.

    Any rank may ask for a checkpoint, but `due` becomes True only after the requests have been all-reduced.
    All replicas therefore begin a checkpoint at the same step (invariant C1).
    """

    def __init__(self, every: int, interval_s: float | str, now: float) -> None:
        """Plan a checkpoint every `every` steps and every `interval_s` seconds; 0 turns either off."""
        self._every = every
        self.auto = AutoInterval() if interval_s == AUTO else None
        self._fixed_s = math.inf if self.auto else float(interval_s) or math.inf
        self._last_at = now
        self._retry_at = math.inf
        self._agreed = 0
        self.requested = False
        """Whether this rank wants a checkpoint as soon as possible."""
        self.can_share = True
        """Whether the replicas can split the writing of a checkpoint.

        Splitting requires that the states of all replicas consist of the same tensors.
        """
        self.took_s: float | None = None
        """How long the last checkpoint has taken on this rank."""
        self.alone_s: float | None = None
        """How long it would have taken without the other replicas."""
        self.has_notice = self._holds_back = self._shows_notice = False
        self.all_have_notice: bool | None = None
        """Whether all members had a preemption notice in the last vote, or None if this one had none."""

    def hear_notice(self, *, holds_back: bool = False) -> None:
        """Record that this replica will be preempted. While it `holds_back`, no checkpoint becomes due."""
        self.has_notice = True
        self._holds_back = holds_back

    def measure(self, took_s: float, write_s: float, num_writers: int) -> None:
        """Record the duration of a checkpoint, of which this rank has spent `write_s` on its own share."""
        self.took_s, self.alone_s = took_s, took_s + write_s * (num_writers - 1)

    @property
    def due(self) -> bool:
        """Whether all members begin a checkpoint before their next step."""
        return self._agreed > 0

    @property
    def is_shared(self) -> bool:
        """Whether the replicas split the work of writing the checkpoint that is due.

        If False, one replica writes the whole checkpoint.
        """
        return self._agreed == _SHARED

    def ballot(self, step: int, now: float, *, busy: bool, failed: bool) -> list[int]:
        """Return this rank's checkpoint status as integers for the all-reduce that ends step `step`.

        The first integer says whether this rank wants a checkpoint. The other two are `busy` (the previous
        checkpoint is still being written) and `failed` (that write has failed).
        """
        is_multiple = self._every > 0 and step % self._every == 0
        interval_s = self.auto.interval_s if self.auto else self._fixed_s
        wanted = self.requested or is_multiple or now >= min(self._last_at + interval_s, self._retry_at)
        self._shows_notice = self.has_notice
        health = int(failed) or _NOTICE * self._shows_notice
        return [wanted * (_SHARED if self.can_share else _ALONE), int(busy or self._holds_back), health]

    def count(self, reduced: Sequence[int], now: float) -> bool:
        """Update the schedule with the checkpoint status of all ranks, at the end of a step.

        `reduced` is the all-reduced result of the method `ballot`. Return True if the previous checkpoint has
        failed on any rank.

        No checkpoint becomes due while a rank is still writing the previous one. A rank therefore never holds
        two checkpoint copies in memory.
        """
        wanted, busy, failed = reduced
        if self.auto:
            self.auto.count(now, busy=bool(busy))
        self._agreed = 0 if busy else wanted
        self.requested = self.requested or self.due
        self.all_have_notice = failed != 0 if self._shows_notice else None  # A failure hides the answer.
        return failed > 0

    def greeting(self, now: float) -> list[int]:
        """Return the integers that this rank adds to the all-reduce when a new set of replicas connects.

        They say whether a checkpoint is due, how many seconds ago the last one began, and how many
        milliseconds the automatic interval has.
        """
        return [self._agreed, int(now - self._last_at), round(1e3 * self.auto.interval_s) if self.auto else 0]

    def met(self, reduced: Sequence[int], now: float) -> None:
        """Synchronize the checkpoint timer with the other replicas after a membership change.

        `reduced` is the all-reduced result of the method `greeting`. It tells a new replica how old the last
        checkpoint is.

        Without this exchange, each new replica would restart the timer. A job whose replicas are replaced
        often might then never write a checkpoint.
        """
        self._agreed, age_s, interval_ms = reduced
        if self.auto:
            self.auto.met(interval_ms / 1e3)
        self._last_at = min(self._last_at, now - age_s)

    def begin(self, now: float) -> None:
        """Record that a checkpoint has begun."""
        self._agreed = 0
        self.requested = False
        self._last_at = now
        self._retry_at = math.inf
        if self.auto:
            self.auto.begin()

    def retry_later(self, now: float) -> None:
        """Schedule another attempt after a checkpoint could not be written to storage."""
        self._retry_at = now + RETRY_S


def can_tell(view: View, quorum_id: int) -> bool:
    """Return whether the cached etcd keys are recent enough to show who is still in the job.

    `view` is the cache. It must contain the quorum `quorum_id` or a later quorum. If etcd loses its data, the
    result is False until the replicas have written their quorum to etcd again (invariant I8).
    """
    return view.quorum is not None and view.quorum.id >= quorum_id


def remaining(view: View, quorum_id: int, entries: Iterable[QuorumMember]) -> list[str]:
    """Return the ids of the given replicas that are still part of the job.

    `entries` lists the replicas to check, which are members of the quorum `quorum_id`. The result omits
    replicas that have died or that a later quorum has excluded. A replica that is leaving gracefully stays in
    the result, so that it can finish its checkpoint.

    Call `can_tell` first, to check that the cached etcd keys in `view` are recent enough.
    """
    newest = view.quorum
    later = newest if newest is not None and quorum_id not in (newest.id, newest.after) else None
    kept = None if later is None else {entry[:2] for entry in later.members}
    return [
        entry.replica_id for entry in entries if is_live(view, entry) and (kept is None or entry[:2] in kept)
    ]


def is_proven(*, remains: bool, known_age_s: float, lease_ttl: float, is_last: bool) -> bool:
    """Return whether this replica may complete or delete a checkpoint (invariant C2).

    A replica may do so only if it is certainly still in the job. An excluded replica could otherwise
    overwrite a newer checkpoint. The caller must first check that the replica may commit steps (invariant
    I3).

    `remains` is True if the function `remaining` lists the replica. `known_age_s` is the time since etcd or a
    committed step last confirmed the replica's membership. It must be below `lease_ttl`, because after that
    time the peers could have replaced the replica without its knowledge.

    `is_last` is True if no peer keeps training. The time limit then does not apply, because only newly
    started replicas could replace this one.
    """
    return remains and (is_last or known_age_s < lease_ttl)


def is_result_stored(version: Version, saved: Version) -> bool:
    """Return whether a replica whose script has ended at `version` may record the end (invariant C5).

    `saved` is the newest version that the replica knows to be in a checkpoint. A record without that
    checkpoint would keep a later start from training the missing steps.
    """
    return version.step <= 0 or saved == version


def patience_s(unsaved_s: float, *, least_s: float, most_s: float) -> float:
    """Return for how long the final checkpoint waits for a store that does not work.

    `unsaved_s` is the age of the newest checkpoint. A later start needs about that long to train the missing
    steps, so a longer wait would leave the machines idle for more time than it can save.
    """
    return min(most_s, max(least_s, unsaved_s))


def has_no_state(version: Version, token: int) -> bool:
    """Return whether none of the replicas has trained since the job was started.

    `version` identifies the newest training state that any of the replicas holds. `token` is the fencing
    token of the job's lock on the checkpoint directory. It is 0 if none of the replicas has a token yet.
    """
    return version <= FRESH or not token


def may_be_outdated(quorum: Quorum, version: Version) -> bool:
    """Return whether other replicas may hold a newer state than the members of `quorum`.

    `version` identifies the members' newest state. Suppose that this state is from quorum 5, and that the
    members now form quorum 8. Other replicas may then have trained in quorums 6 and 7.

    The result is always False if `quorum` was prepared while its members kept training.
    """
    return not quorum.after and quorum.id > version.epoch + 1


def has_missed_resume(quorum: Quorum, plan: Plan) -> bool:
    """Return whether a newcomer must receive the state, although its script has loaded the newest version.

    Its peers have looked into the checkpoint directory without it, and may have loaded that version there
    (C6). If one of them has an older state, the newcomer must keep its rank, or that state could win.
    """
    is_level = all(one.version <= FRESH or one.version == plan.version for one in quorum.members)
    return is_level and not (quorum.after or plan.heals) and len(plan.sources) > 1 and plan.version.epoch > 0


def is_newer(stored: Version, version: Version) -> bool:
    """Return whether a checkpoint is far enough ahead of the state in memory to be loaded.

    `stored` is the version of the checkpoint, and `version` is the version in memory. The checkpoint must be
    at least two steps ahead (invariant C3). If it is one step ahead, the replicas merely did not learn that
    their last step was committed.
    """
    return stored > version and stored.step > version.step + 1
