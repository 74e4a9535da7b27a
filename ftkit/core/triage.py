"""Tell a sick replica from a bad batch, given the norms of the members' own gradients (invariant I20).

A step with a suspect gradient is repeated, and each batch moves to another member. A fault that stays with a
member excludes that member. A fault that follows a batch skips that batch. All members see the same norms, so
they decide alike. The module does no I/O.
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

MOVED, REPEATED = 3, 2
"""How many attempts decide on batches that move, and on batches that cannot."""

SICK_SCORE, DECAY = 4.5, 0.97
"""A member whose score exceeds `SICK_SCORE` is sick.

Each of its faults adds 1, and each clean step multiplies the score by `DECAY`. A fault of other members
resets the score. This finds a fault that comes and goes, and one whose batches cannot move.
"""

FALL_MOVED, FALL_REPEATED = 4.0, 64.0
"""A member's overflows are ordinary until they alone have divided the loss scale by this factor.

If batches cannot move, the factor is higher, because that member's data may simply have larger gradients.
"""


class Data(IntEnum):
    """What can be done with the batches of a step. The highest value of all loaders and ranks applies."""

    UNKNOWN = 0
    """No loader of ftkit has drawn them. Skipping such a batch means to average zeros in its place."""
    MOVABLE = 1
    FIXED = 2


class Action(Enum):
    """What happens to a step. The values complete a log message."""

    COMMIT = "the step is committed"
    REPEAT = "the step is repeated"
    SKIP = "the fault has recurred with the same batch, which is skipped"
    EXCLUDE = "the fault has stayed with the replica, which is excluded"
    GIVE_UP = "skipping batches has not helped, so the model or the script must be the cause"


class Report(NamedTuple):
    """What a rank, or a whole member, has measured in one step."""

    norms: Sequence[float]
    """The norm of its own gradients in each backward pass that was averaged."""
    limit: float = math.inf
    """The highest norm that is not far above its recent ones, or 0 if it has no recent ones."""
    data: Data = Data.UNKNOWN
    loss_scale: float | None = None

    @property
    def is_alarming(self) -> bool:
        """Whether the members must exchange their reports."""
        return not all(math.isfinite(norm) and norm <= self.limit for norm in self.norms)


def combine(reports: Collection[Report]) -> Report:
    """Return the report of several ranks together."""
    norms, limits, data, scales = zip(*reports, strict=True)
    totals = [math.hypot(*of_pass) for of_pass in zip_longest(*norms, fillvalue=0.0)]
    scale = None if None in scales else max(scales)  # An overflow is harmless only if all ranks skip it.
    return Report(totals, math.hypot(*limits), max(data), scale)


class Recent:
    """One rank's norms in its latest committed steps."""

    def __init__(self) -> None:
        self._norms: deque[float] = deque(maxlen=RECENT)
        self.limit = 0.0

    def add(self, norms: Sequence[float]) -> None:
        """Record a step. The limit follows the 90th percentile, so that one spike hides no later fault."""
        if 0 < sum(norms) < math.inf:
            self._norms.append(max(norms))
            self.limit = FACTOR * sorted(self._norms)[len(self._norms) * 9 // 10]


def suspects_of(reports: Mapping[str, Report]) -> dict[str, float]:
    """Return the members with a bad gradient, and their norms.

    Only the first bad pass counts, because the later ones accumulate onto its average on all members.
    """
    highest_limit = max(report.limit for report in reports.values())
    for norms in zip_longest(*(report.norms for report in reports.values()), fillvalue=0.0):
        usual = sorted(norm for norm in norms if 0 < norm < math.inf) or [0.0]
        of_peers = FACTOR * usual[(len(usual) - 1) // 3]
        found = {
            name: norm
            for (name, report), norm in zip(reports.items(), norms, strict=True)
            if not math.isfinite(norm)
            or norm > max(of_peers, report.limit or highest_limit or FACTOR * of_peers)
        }
        if found:
            return found
    return {}


class Finding(NamedTuple):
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
        """Without `is_on`, every step is committed. The job gives up after `most_faults` faults in a row."""
        self.is_on = self._is_asked_for = is_on
        self._most_faults = max(most_faults, 2 * MOVED)
        self._start(())

    def _start(self, members: tuple[str, ...]) -> None:
        self._members = members
        self._is_agreed = True
        self._attempts: list[dict[str, int]] = []
        """For each attempt with the current batches, the suspects and the indices of their batches."""
        self._scores: dict[str, float] = {}
        self._scales: dict[str, float] = {}
        """For each member that took part in all recent overflows, the highest loss scale among these."""
        self._muted: tuple[str, ...] = ()
        self._sick: tuple[str, ...] = ()
        self._shift = self._num_faults = 0
        self._has_skipped = False

    def greeting(self) -> list[int]:
        """Return this rank's part of a MAX all-reduce, whose result goes to `met`."""
        evidence = (self._members, self._attempts, self._scores, self._scales, self._muted, self._sick)
        digest = crc32(repr((evidence, self._shift, self._num_faults, self._has_skipped)).encode())
        return [self._is_asked_for, digest, -digest]

    def met(self, reduced: Sequence[int], holders: Collection[str]) -> tuple[str, ...]:
        """Return the members that must leave now. `holders` hold the state, and one of them always stays."""
        self.is_on = bool(reduced[0])
        self._is_agreed = reduced[1] == -reduced[2]
        leavers = tuple(name for name in self._sick if name in holders)
        return leavers if self._is_agreed and len(leavers) < len(holders) else ()

    def takers(self, members: tuple[str, ...]) -> tuple[str, ...]:
        """Return the order in which `members` take the batches of the next step."""
        shift = self._shift if self._applies_to(members) else 0
        return members[shift:] + members[:shift]

    def muted(self, members: tuple[str, ...]) -> tuple[str, ...]:
        """Return those of `members` that contribute zeros to the next step, and report no norms."""
        return self._muted if self._applies_to(members) else ()

    def _applies_to(self, members: tuple[str, ...]) -> bool:
        return self._is_agreed and members == self._members

    def judge(self, reports: Mapping[str, Report], *, ends_iteration: bool = True) -> Finding:
        """Decide on a step that the vote would commit. `reports` is empty if no rank's was alarming.

        With several optimizers, a batch is finished only after the step that `ends_iteration`.
        """
        suspects = suspects_of(reports) if reports else {}
        if not suspects:
            if self._members and ends_iteration:
                self._note_clean_step()
            return Finding(Action.COMMIT)
        if not self._applies_to(tuple(reports)):
            self._start(tuple(reports))
        _, _, data, scale = combine(reports.values())
        moves = data is Data.MOVABLE and len(reports) > 1
        if scale is None or all(map(math.isfinite, suspects.values())):
            return self._try(suspects, data, moves) if self.is_on else Finding(Action.COMMIT, tuple(suspects))
        self._scales = {name: max(self._scales.get(name, 0.0), scale) for name in self._singled_out(suspects)}
        fall = FALL_MOVED if moves else FALL_REPEATED
        names = tuple(name for name, highest in self._scales.items() if highest >= fall * scale)
        if names and self.is_on:
            finding = self._try(suspects, data, moves)
            if finding.action in (Action.REPEAT, Action.EXCLUDE):
                return finding
        self._next_batches()  # The scaler skips them, and lowers its scale.
        return Finding(Action.COMMIT, names, overflows=True)

    def _singled_out(self, suspects: Collection[str]) -> Collection[str]:
        """Return the suspects, unless no healthy member is left to compare them with."""
        return suspects if len(suspects) + len(self._muted) < len(self._members) else ()

    def _try(self, suspects: Collection[str], data: Data, moves: bool) -> Finding:
        takers = self.takers(self._members)
        needed = MOVED if moves else REPEATED
        self._attempts = [*self._attempts, {name: takers.index(name) for name in suspects}][-needed:]
        self._scores = {name: self._scores.get(name, 0.0) + 1 for name in self._singled_out(suspects)}
        self._shift = (self._shift + moves) % len(takers)
        self._num_faults += 1
        bad_batches = set.intersection(*(set(attempt.values()) for attempt in self._attempts))
        self._sick = tuple(name for name in self._scores if self._is_sick(name, bad_batches))
        if self._sick:
            return Finding(Action.EXCLUDE, self._sick)
        if self._num_faults > self._most_faults:
            return Finding(Action.GIVE_UP, tuple(suspects))
        if len(self._attempts) < needed or not bad_batches:
            return Finding(Action.REPEAT, tuple(suspects))
        holders = tuple(sorted(takers[index] for index in bad_batches))
        self._attempts = []
        self._has_skipped = True
        if moves:  # The batches explain the faults.
            self._scores = {}
        elif data is Data.UNKNOWN:
            self._muted += holders
        return Finding(Action.SKIP, holders)

    def _is_sick(self, name: str, bad_batches: Collection[int]) -> bool:
        """Return whether a member has failed too often, or always and also with a batch that is good."""
        batches = [attempt[name] for attempt in self._attempts if name in attempt]
        stays = len(batches) == MOVED and any(index not in bad_batches for index in batches)
        return stays or self._scores[name] > SICK_SCORE

    def _note_clean_step(self) -> None:
        if not self._muted:
            decay = 0.0 if self._has_skipped else DECAY
            self._scores = {name: score * decay for name, score in self._scores.items()}
            self._num_faults = 0
            self._has_skipped = False
        self._next_batches()

    def _next_batches(self) -> None:
        self._attempts = []
        self._muted = self._sick = ()
        self._shift = 0
