"""Plan which faults are injected into which replica group, and when.

A plan depends only on a random seed and the other arguments, so a run can be replayed. This module uses
neither processes nor clocks. `ftkit.lab.job` and `ftkit.lab.chaos.live` inject the planned faults.
"""

from __future__ import annotations

import random
from collections.abc import Sequence, Set

import msgspec

from ftkit.errors import ConfigError
from ftkit.lab.faults.kinds import ALL, DEFAULT, LONG, OUTAGE, SHORT, STAGES, TABLE, TAKES_TWO, TOTAL


class Fault(msgspec.Struct, frozen=True, kw_only=True):
    """One fault of a plan."""

    at: float
    """When the fault is due, in seconds from the start of the plan.

    The fault may be injected later, for example if the job is still recovering from the previous fault.
    """
    kind: str
    victim: int = -1
    """The index of the targeted replica group, or -1 for etcd or all groups."""
    lasting: float = 0.0
    """How many seconds a temporary fault lasts.

    Afterwards, the frozen process is resumed, etcd is restarted, or the network is repaired.
    """
    chance: float = 0.0
    """A random number from 0 to 1 that decides the details, such as which bit, rank or server is hit.

    For a kill within a step, the number selects the moment of the kill.
    """
    calm: bool = True
    """Whether to delay this fault until all groups are training together again after earlier faults.

    If False, the fault may hit in the middle of a recovery.
    """

    def __str__(self) -> str:
        whom = "" if self.victim < 0 else f" replica {self.victim}"
        lasting = f" for {self.lasting:.1f} s" if self.lasting else ""
        return f"{self.kind}{whom}{lasting}"


def plan(
    seed: int,
    *,
    seconds: float = 60.0,
    groups: int = 3,
    every_s: float = 5.0,
    lease_ttl: float = 2.0,
    kinds: Sequence[str] = DEFAULT,
    turmoil: float = 0.25,
) -> list[Fault]:
    """Return the faults of a run in chronological order. Equal arguments give equal plans.

    Every kind occurs once before any kind repeats. `every_s` is the mean time between two faults. `turmoil`
    is the fraction of faults that do not wait for the job to recover from the previous fault. Invalid
    arguments raise ConfigError.
    """
    unknown = sorted(set(kinds) - set(ALL))
    if unknown or not kinds:
        raise ConfigError(f"unknown kinds of faults: {unknown or 'none given'}; choose from {', '.join(ALL)}")
    if groups < 1 or every_s <= 0 or seconds < 0 or lease_ttl <= 0 or not 0 <= turmoil <= 1:
        raise ConfigError(
            f"cannot make a plan for {groups=}, {seconds=}, {every_s=}, {lease_ttl=}, {turmoil=}; "
            "groups, every_s and lease_ttl must be positive, seconds at least 0, and turmoil between 0 and 1"
        )
    if groups <= 2:
        kinds = [k for k in kinds if k not in TAKES_TWO]
        if not kinds:
            raise ConfigError(
                f"the faults {', '.join(TAKES_TWO)} each kill two replicas of the job; use --groups 3"
            )
    rng = random.Random(seed)
    faults: list[Fault] = []
    deck: list[str] = []
    at = rng.uniform(0.2, 1.0) * every_s
    while at < seconds:
        if not deck:
            deck = list(dict.fromkeys(kinds))
            rng.shuffle(deck)
        kind = deck.pop()
        # Draw every value for every fault, so that one fault's kind does not shift the values of later
        # faults.
        victim = rng.randrange(groups)
        length = rng.random()
        unrest = rng.random()
        gap = rng.uniform(0.4, 1.6)
        chance = rng.random()
        lengths = {
            SHORT: lease_ttl * (0.1 + 0.6 * length),
            LONG: lease_ttl * (1.5 + 1.5 * length),
            OUTAGE: 0.1 + 2.0 * lease_ttl * length * length,
        }
        faults.append(
            Fault(
                at=round(at, 6),
                kind=kind,
                victim=victim if TABLE[kind].whom else -1,
                lasting=round(lengths.get(TABLE[kind].lasts, 0.0), 6),
                chance=round(chance, 6),
                # Some faults need a healthy job: running members must repopulate a wiped etcd, half of the
                # members must continue after a partition, and a state source is killed after another member.
                calm=unrest >= turmoil or kind in ("etcd-wipe", "part-halves", *TAKES_TWO, *STAGES, *TOTAL),
            )
        )
        at += gap * every_s
    return faults


def may_strike(
    fault: Fault, victim: str, *, steady: bool, suffering: Set[str], holding: Set[str], keep: int
) -> bool:
    """Return whether a fault may be injected into the replica group `victim` now.

    The caller describes the job. `steady` says whether the job has recovered from earlier faults. `suffering`
    names the groups with an active fault. `holding` names the groups with the latest training state.

    The fault must wait in three cases:

    * `fault.calm` is set, and the job has not recovered yet.
    * The victim already has an active fault.
    * Disabling the victim would leave fewer than `keep` unaffected groups with the latest state.
    """
    if (fault.calm and not steady) or victim in suffering:
        return False
    takes_out = TABLE[fault.kind].whom in ("trainer", "machine")
    return not takes_out or len(holding - suffering - {victim}) >= keep
