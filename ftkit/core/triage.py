"""Tell a sick replica from a bad batch, given the norms of the members' own gradients (invariant I20).

A step with a suspect gradient is repeated, and the batches move to other members. A fault is a member's *own*
if the same batch was fine in another attempt. Only own faults make a member sick, and any
other fault skips its batch. All members see the same norms, so they decide alike. The module does no I/O.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, IntEnum
from itertools import zip_longest
from typing import NamedTuple
from zlib import crc32

FACTOR = 20.0
"""A norm is suspect if it exceeds both the peers' norms and the recent ones by this factor."""
RECENT = 50
WARM_UP = 8
"""For this many steps, a rank without recent norms is compared with its peers, or is on probation."""
MARGIN = 4.0
"""Two norms of the same batch must differ by this factor to show a member's own fault.

It also replaces `FACTOR` while a member that was once excluded is on probation.
"""

MOVED = 3
REPEATED = 2
"""How many attempts decide on batches that move, and on batches that cannot."""

SICK_SCORE = 4.5
DECAY = 0.97
"""A member whose score exceeds `SICK_SCORE` is sick.

Each of its own faults adds 1, and each clean step multiplies the score by `DECAY`. A fault of other members
resets the score. This finds a fault that comes and goes.
"""

FALL_MOVED = 4.0
FALL_REPEATED = 64.0
"""A member's overflows are ordinary until they alone have divided the loss scale by this factor.

If batches cannot move, the factor is higher, because that member's data may simply have larger gradients.
"""


class Data(IntEnum):
    """What can be done with the batches of a step. The highest value of all loaders and ranks applies."""

    UNKNOWN = 0
    """No loader of ftkit has drawn them. Skipping such a batch means to average zeros in its place."""
    MOVABLE = 1
    LENDABLE = 2
    """Two members can swap their batches for a *trial*, which is an attempt that is never committed."""
    FIXED = 3


class Action(Enum):
    """What happens to a step. The values complete a log message."""

    COMMIT = "the step is committed"
    REPEAT = "the step is repeated"
    SKIP = "the fault has recurred with the same batch, which is skipped"
    EXCLUDE = "the fault has stayed with the replica, which is excluded"
    RETIRE = (
        "skipping batches has not helped, so the replica leaves. No other replica can try its data, so "
        "either that data or its device is bad"
    )
    GIVE_UP = "too many batches in a row are bad, so the job stops. Repair the data, or else the model"


class Measurement(NamedTuple):
    """What a rank, or a whole member, has measured in one step."""

    norms: Sequence[float]
    """The norm of its own gradients in each backward pass that was averaged."""
    limit: float = math.inf
    """The highest norm that is not far above its recent ones, or 0 if it has no recent ones."""
    data: Data = Data.UNKNOWN
    loss_scale: float | None = None
    is_compared: bool = False
    """Whether its recent norms are not trusted in this step; see `Recent.is_compared`."""
    on_probation: bool = False
    num_skipped: int = 0
    """How many batches were skipped directly before its current one, in the same lane."""

    @property
    def is_alarming(self) -> bool:
        """Whether the members must exchange their reports."""
        is_usual = all(map(math.isfinite, self.norms)) and max(self.norms, default=0.0) <= self.limit
        return self.is_compared or self.on_probation or not is_usual

    @property
    def highest(self) -> float:
        """The highest of `norms`, in which NaN counts as infinite."""
        return max((norm if norm < math.inf else math.inf for norm in self.norms), default=0.0)


def combine(reports: Collection[Measurement]) -> Measurement:
    """Return the report of several ranks together."""
    norms, limits, data, scales, *others = zip(*reports, strict=True)
    totals = [math.hypot(*of_pass) for of_pass in zip_longest(*norms, fillvalue=0.0)]
    scale = None if None in scales else max(scales)  # An overflow is harmless only if all ranks skip it.
    return Measurement(totals, math.hypot(*limits), max(data), scale, *map(max, others))


class Recent:
    """One rank's norms in its latest committed steps."""

    def __init__(self) -> None:
        self.norms: deque[float] = deque(maxlen=RECENT)
        self.limit = 0.0
        self._num_steps = 0

    def is_compared(self, step: int) -> bool:
        """Return whether to judge by the peers, because a sick rank's own norms may all be too high."""
        return self._num_steps < WARM_UP or step % RECENT == 0

    def add(self, norms: Sequence[float]) -> None:
        """Record a step. The limit follows the 90th percentile, so that one spike hides no later fault."""
        self._num_steps += 1
        if 0 < sum(norms) < math.inf:
            self.norms.append(max(norms))
            self.limit = FACTOR * sorted(self.norms)[len(self.norms) * 9 // 10]


def suspects_of(reports: Mapping[str, Measurement], *, is_strict: bool = True) -> dict[str, float]:
    """Return the members with a bad gradient, and their norms.

    Only the first bad pass counts, because the later ones accumulate onto its average on all members.
    `is_strict` does not trust the recent norms of a member that `is_compared` or is on probation.
    """
    whole = combine(reports.values())
    limits = [report.limit for report in reports.values() if report.limit] or [0.0]
    for norms in zip_longest(*(report.norms for report in reports.values()), fillvalue=0.0):
        usual = sorted(norm for norm in norms if 0 < norm < math.inf) or [0.0]
        of_peers = FACTOR * usual[(len(usual) - 1) // 3]
        median = usual[(len(usual) - 1) // 2]
        most = math.inf
        if is_strict and whole.on_probation and whole.data in (Data.MOVABLE, Data.LENDABLE):
            most = MARGIN * median
        elif is_strict and whole.is_compared:
            most = max(FACTOR * median, min(limits))
        found = {
            name: norm
            for (name, report), norm in zip(reports.items(), norms, strict=True)
            if not math.isfinite(norm)
            or norm > min(most, max(of_peers, report.limit or max(limits) or FACTOR * of_peers))
        }
        if found:
            return found
    return {}


class _Attempt(NamedTuple):
    """One attempt at the current batches. `takers` and `norms` have an item for each batch."""

    takers: tuple[str, ...]
    norms: tuple[float, ...]
    suspects: tuple[str, ...]


class StepFinding(NamedTuple):
    """The decision on one attempt at a step."""

    action: Action
    names: tuple[str, ...] = ()
    """The members whose batches are skipped, that are excluded, or that are suspect."""
    overflows: bool = False
    """Whether a scaler will skip the update."""


class Triage:
    """The evidence against the current members and their batches.

    The evidence changes only after a group's ranks have agreed on a vote, so these ranks always hold the
    same. The members compare theirs when they meet, and start anew after a split vote or a join.
    """

    def __init__(self, *, is_on: bool, most_faults: int) -> None:
        """Without `is_on`, every step is committed. At most `most_faults` batches in a row are skipped."""
        self.is_on = self._is_asked_for = is_on
        self._most_faults = max(most_faults, 2 * MOVED)
        self._start(())

    def _start(self, members: tuple[str, ...]) -> None:
        self._members = self._takers = members
        self._is_agreed = True
        self._attempts: list[_Attempt] = []
        self._scores: dict[str, float] = {}
        """For each member, its own faults with earlier batches."""
        self._scales: dict[str, float] = {}
        """For each member that took part in all recent overflows, the highest loss scale among these."""
        self._muted: tuple[str, ...] = ()
        self._verdict = StepFinding(Action.COMMIT)
        """The decision that members must leave, if there is one."""
        self._num_skips = 0
        self._is_trial = False
        self._refused: Data | None = None
        """The kind of data of a step that was refused earlier in this iteration, if there is one."""

    @property
    def is_searching(self) -> bool:
        """Whether the step is a repeat, whose reports are needed even if they are not alarming."""
        return bool(self._attempts)

    def greeting(self) -> list[int]:
        """Return this rank's part of a MAX all-reduce, whose result goes to `met`."""
        evidence = (self._members, self._attempts, self._scores, self._scales, self._muted, self._verdict)
        digest = crc32(
            repr((evidence, self._takers, self._num_skips, self._is_trial, self._refused)).encode()
        )
        return [self._is_asked_for, digest, -digest]

    def met(self, reduced: Sequence[int], holders: Collection[str]) -> StepFinding:
        """Return which members must leave now. `holders` hold the state, and one of them always stays."""
        self.is_on = bool(reduced[0])
        self._is_agreed = reduced[1] == -reduced[2]
        leavers = tuple(name for name in self._verdict.names if name in holders)
        return StepFinding(
            self._verdict.action, leavers if self._is_agreed and len(leavers) < len(holders) else ()
        )

    def takers(self, members: tuple[str, ...]) -> tuple[str, ...]:
        """Return the order in which `members` take the batches of the next step."""
        return self._takers if self._applies_to(members) else members

    def is_trial(self, members: tuple[str, ...]) -> bool:
        """Return whether the next step is a trial. The caller passes the answer to `judge`."""
        return self._is_trial and self._applies_to(members)

    def muted(self, members: tuple[str, ...]) -> tuple[str, ...]:
        """Return those of `members` that contribute zeros to the next step, and report no norms."""
        return self._muted if self._applies_to(members) else ()

    def _applies_to(self, members: tuple[str, ...]) -> bool:
        return self._is_agreed and members == self._members

    def judge(
        self,
        reports: Mapping[str, Measurement],
        *,
        begins_iteration: bool = True,
        ends_iteration: bool = True,
        is_repeated: bool = False,
        is_trial: bool = False,
    ) -> StepFinding:
        """Decide on a step that the vote would commit. `reports` is empty if no rank has asked for them.

        With several optimizers, a batch is finished only after the step that `ends_iteration`, and only if
        no step of that iteration was refused. `is_repeated` means that one has failed for any reason.
        """
        suspects = suspects_of(reports) if reports else {}
        if reports and not self._applies_to(tuple(reports)):
            self._start(tuple(reports))
        refused = None if begins_iteration else self._refused
        data = max(report.data for report in reports.values()) if reports else Data.UNKNOWN
        if refused not in (None, Data.UNKNOWN) and data is Data.UNKNOWN:
            # The step has drawn nothing, so the batches have not moved, and it is no further attempt.
            finding = StepFinding(Action.REPEAT if suspects else Action.COMMIT, tuple(suspects))
        elif is_trial and data is Data.UNKNOWN and not begins_iteration:
            finding = StepFinding(Action.REPEAT)  # Another fault has ended the trial, which is still owed.
        else:
            finishes = ends_iteration and refused is None and not is_repeated
            finding = self._decide(reports, suspects, finishes=finishes, is_trial=is_trial)
            refused = refused if finding.action is Action.COMMIT else data
        self._refused = None if ends_iteration else refused
        return finding

    def _decide(
        self,
        reports: Mapping[str, Measurement],
        suspects: dict[str, float],
        *,
        finishes: bool,
        is_trial: bool,
    ) -> StepFinding:
        if is_trial:  # If a member has died in it, its norms show nothing.
            self._attempts += [self._attempt(reports, suspects)] * self._is_trial
            self._takers = self._members
            self._is_trial = False
            return StepFinding(Action.REPEAT)
        if not suspects:
            if self._members and finishes:
                self._note_clean_step(reports)
            return StepFinding(Action.COMMIT)
        whole = combine(reports.values())
        data = whole.data if len(reports) > 1 or whole.data is Data.UNKNOWN else Data.FIXED
        scale = whole.loss_scale
        if scale is None or all(map(math.isfinite, suspects.values())):
            return (
                self._try(reports, suspects, data)
                if self.is_on
                else StepFinding(Action.COMMIT, tuple(suspects))
            )
        self._scales = {name: max(self._scales.get(name, 0.0), scale) for name in self._singled_out(suspects)}
        fall = FALL_MOVED if data is Data.MOVABLE else FALL_REPEATED
        names = tuple(name for name, highest in self._scales.items() if highest >= fall * scale)
        if self.is_on and (names or scale < 1):  # Without any scaling, an overflow is not ordinary.
            finding = self._try(reports, suspects, data)
            # Unless the data is proven to be the cause, one member could drive the scale to 0.
            if finding.action is not Action.SKIP or data in (Data.UNKNOWN, Data.FIXED) or scale < 1:
                return finding
        self._next_batches()  # The scaler skips them, and lowers its scale.
        return StepFinding(Action.COMMIT, names, overflows=True)

    def _singled_out(self, suspects: Collection[str]) -> Collection[str]:
        """Return the suspects, unless no healthy member is left to compare them with."""
        return suspects if len(suspects) + len(self._muted) < len(self._members) else ()

    def _attempt(self, reports: Mapping[str, Measurement], suspects: Collection[str]) -> _Attempt:
        return _Attempt(self._takers, tuple(reports[name].highest for name in self._takers), tuple(suspects))

    def _own_faults(self) -> list[list[str]]:
        """Return for each attempt the suspects whose batch was fine, with a much lower norm, in another."""
        lowest = [math.inf] * len(self._members)
        for takers, norms, bad in self._attempts:
            for index, norm in enumerate(norms):
                if norm and takers[index] not in bad:  # A filler's norm is 0, and shows nothing.
                    lowest[index] = min(lowest[index], norm)
        return [
            [
                name
                for name, norm, low in zip(takers, norms, lowest, strict=True)
                if name in bad and norm > MARGIN * low
            ]
            for takers, norms, bad in self._attempts
        ]

    def _scores_now(self) -> dict[str, float]:
        scores = self._scores
        for names in filter(None, self._own_faults()):
            scores = {name: scores.get(name, 0.0) + 1 for name in self._singled_out(names)}
        return scores

    def _is_sick(self, name: str) -> bool:
        """Return whether a member has had too many own faults, or a fault with every batch and an own one."""
        latest = self._attempts[-MOVED:]
        num = sum(name in bad or not norms[takers.index(name)] for takers, norms, bad in latest)
        stays = num == MOVED and any(name in names for names in self._own_faults())
        return stays or self._scores_now().get(name, 0.0) > SICK_SCORE

    def _try(self, reports: Mapping[str, Measurement], suspects: Collection[str], data: Data) -> StepFinding:
        self._attempts.append(self._attempt(reports, suspects))
        # A script that reads its own data may take other batches in each attempt.
        sick = tuple(name for name in suspects if data is not Data.UNKNOWN and self._is_sick(name))
        if 0 < len(sick) < len(reports):
            self._verdict = StepFinding(Action.EXCLUDE, sick)
            return self._verdict
        own = self._own_faults()[-1] if data is not Data.UNKNOWN else []
        holders = tuple(name for name in suspects if name not in own)
        has_witness = data is Data.MOVABLE or (data is Data.LENDABLE and self._singled_out(suspects))
        if len(self._attempts) > self._most_faults:
            return StepFinding(Action.GIVE_UP, tuple(suspects))
        if not holders or len(self._attempts) < (MOVED if has_witness else REPEATED):
            self._move(reports, suspects, data)
            return StepFinding(Action.REPEAT, tuple(suspects))
        if has_witness and not own and not suspects_of(reports, is_strict=False):
            self._next_batches()  # The members agree on these norms, and only a strict bound refuses them.
            return StepFinding(Action.COMMIT)
        return self._skip(holders, data, max(reports[name].num_skipped for name in holders))

    def _move(self, reports: Mapping[str, Measurement], suspects: Collection[str], data: Data) -> None:
        """Arrange the next attempt. In a trial, each suspect swaps with a healthy member if one is left."""
        if data is Data.MOVABLE:
            self._takers = self._takers[1:] + self._takers[:1]
        elif data is Data.LENDABLE:
            healthy = sorted(reports.keys() - suspects, key=lambda name: (not reports[name].highest, name))
            swaps = dict(zip(suspects, healthy, strict=False)) | dict(zip(healthy, suspects, strict=False))
            self._takers = tuple(swaps.get(name, name) for name in self._members)
            self._is_trial = bool(swaps)

    def _skip(self, holders: tuple[str, ...], data: Data, num_in_lane: int) -> StepFinding:
        if max(self._num_skips, num_in_lane) < self._most_faults:
            self._num_skips += 1
            self._scores = self._scores_now()
            self._attempts = []
            self._muted += holders if data is Data.UNKNOWN else ()
            return StepFinding(Action.SKIP, holders)
        if data in (Data.MOVABLE, Data.LENDABLE) or not self._singled_out(holders):
            return StepFinding(Action.GIVE_UP, holders)
        self._verdict = StepFinding(Action.RETIRE, holders)
        return self._verdict

    def _note_clean_step(self, reports: Mapping[str, Measurement]) -> None:
        if not self._muted:
            self._attempts += [self._attempt(reports, ())] if reports else []
            self._scores = {name: score * DECAY for name, score in self._scores_now().items()}
            self._num_skips = 0
        self._next_batches()

    def _next_batches(self) -> None:
        self._attempts = []
        self._muted = ()
        self._verdict = StepFinding(Action.COMMIT)
        self._takers = self._members
        self._is_trial = False
