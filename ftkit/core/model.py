"""The values that members, keepers and proposers exchange.

Pure data: no clock, no I/O, no threads. Each value is frozen; those that are stored under etcd are
encoded as JSON by `msgspec`, unknown fields are ignored, so that versions of ftkit can be mixed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeVar

import msgspec

T = TypeVar("T")

SCHEMA = 2
"""The version of the protocol between replicas. Replicas with different versions refuse to share a job.

Raise it when replicas of two releases would misunderstand each other. Keys of every earlier version must
remain readable.
"""

ANY_SHAPE = "[?]"
"""In `JobConfig.layout`, the shape of a lazy parameter that is not initialized yet. It matches any shape."""


class Version(NamedTuple):
    """Names one state: the quorum in which its last step was committed, and how many steps are.

    Compared as a pair, quorum first (I4).
    """

    epoch: int
    step: int

    def __str__(self) -> str:
        return f"{self.epoch}-{self.step}"


FRESH = Version(0, 0)
"""The version of a member that has just built its model."""

BROKEN = Version(-1, 0)
"""The version of a member whose state is half written: below all others, never a source (I5)."""


class Seat(NamedTuple):
    """A member's place in a quorum: its identity, and the version that it had for certain at that time."""

    replica_id: str
    incarnation: str
    version: Version


class Quorum(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One agreed membership; `seats` is sorted by replica id, the index is the replica rank."""

    id: int
    seats: tuple[Seat, ...]
    proposer: str = ""
    time: float = 0.0
    reason: str = ""
    restored: bool = False
    """Put back into a wiped etcd over an unrelated quorum of the same number (I8)."""
    after: int = 0
    """The quorum whose members went on training while this one was formed, and enter it at a vote of theirs.

    0: its members had all left the quorum before, and waited for this one.
    """
    finished_at: int | None = None
    """The job's final step, if the job had finished before this quorum formed.

    Such a quorum commits nothing (I11). It only lets its members reach the end of their scripts.
    """

    def newest(self) -> Version:
        """Return the version that at least one member had reached when the quorum was formed."""
        return max(seat.version for seat in self.seats)

    def seat(self, replica_id: str) -> Seat | None:
        """Return the seat of a replica id, or None when it is not a member."""
        return next((s for s in self.seats if s.replica_id == replica_id), None)

    def names(self, replica_id: str, incarnation: str) -> bool:
        """Say whether this very incarnation is a member."""
        seat = self.seat(replica_id)
        return seat is not None and seat.incarnation == incarnation


_TIME_ZERO = 1_735_689_600
"""The year 2025, in seconds since 1970."""


def number_by_time(unix_s: float) -> int:
    """Return a number for a quorum that is above all earlier ones of the job, though nobody knows those.

    A job that goes on from a checkpoint in an etcd without its quorums would otherwise reuse ids (I9). They
    are tenths of seconds: no job forms quorums as fast for long.
    """
    return int(10 * (unix_s - _TIME_ZERO))


def newest_quorums(by_quorum: Mapping[int, T]) -> dict[int, T]:
    """Keep what is known of the newest few quorums, between whose numbers there may be a wide gap."""
    return {number: by_quorum[number] for number in sorted(by_quorum)[-4:]}


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`members/<replica_id>`: who a live member is and where to reach it."""

    replica_id: str
    incarnation: str
    host: str = ""
    pid: int = 0
    rendezvous: str = ""
    """host:port#key of the store that this member offers for rendezvous."""
    transports: tuple[str, ...] = ()
    """Transport address of each group rank."""
    fingerprint: str = ""
    """Digest of the model's names, shapes and dtypes; empty when unknown."""
    cut: str = ""
    """Digest of how the ranks of the group divide the model; empty where all groups must do it alike."""
    user_data: dict[str, str] = {}
    training: int = 0
    """Which one it is of those that the script makes one after the other, from 0."""


class Ticket(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`tickets/<replica_id>`: a request to enter a quorum numbered `epoch` or higher.

    It also promises that it has left all lower quorums, and never again votes in one of them; unless it is
    `leaving`: then it goes on until a quorum without it has been formed.
    """

    replica_id: str
    incarnation: str
    epoch: int
    version: Version = FRESH
    leaving: bool = False
    shrink_only: bool = False
    few_will_do: bool = False
    """Its holder has yet to come to where newcomers may join.

    Until then a quorum may have fewer members than `min_replicas`, and commits nothing.
    """
    unreached: tuple[str, ...] = ()
    """Live members of the last quorum that came to nothing whose machines this member could not reach."""
    stood_still: bool = False
    """Its holder was stopped for long, and others may have gone on from the state that it has."""
    trains_since: int | None = None
    """The step since which the holder has made every step itself; None if it has not trained yet."""


class Abort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`abort`: this quorum is over, with all before it; who says so and why."""

    epoch: int
    by: str = ""
    why: str = ""


class Departed(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`departed/<replica_id>`: the proof that an incarnation is dead or has left."""

    replica_id: str
    incarnation: str
    how: str = ""
    """`exit 1`, `SIGKILL`, `left`, `evicted` …"""
    host: str = ""
    version: Version = FRESH
    earlier: str = ""
    """The incarnation before it that is in the current quorum: it was gone when this one took its name."""

    def proves(self, incarnation: str) -> bool:
        """Say whether this incarnation is gone."""
        return incarnation in (self.incarnation, self.earlier)


class Finished(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`finished`: training has come to its own end. It stands until members begin anew, leases or not."""

    version: Version
    run_id: str = ""
    by: str = ""
    time: float = 0.0
    training: int = 0
    trains_since: int = 0
    """The step since which the member that finished had made every step itself."""


class Run(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the launcher of a process says of the run that it belongs to."""

    id: str = ""
    """Equal for all members of a run, and for one that is started again; empty when nobody says."""
    launched: float = 0.0
    """Without an id: when the `ftkit launch` began that has started it (seconds since 1970), or 0."""
    training: int = 0
    """As in `Record`: who has come to the next one was there when the last one was finished."""

    @property
    def is_told(self) -> bool:
        """Whether anybody says which run it is."""
        return bool(self.id or self.launched)

    def has_ended(self, finished: Finished) -> bool:
        """Say whether this run has finished, and not one before it; if nobody says, it is the last one."""
        if self.training > finished.training:
            return False
        return self.id == finished.run_id if self.id else self.launched < finished.time


class Control(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`control/<what>/<replica_id>`: an operator's request; deleted when it is acknowledged."""

    what: str
    """`drain` or `evict`."""
    replica_id: str
    by: str = ""
    time: float = 0.0


class JobConfig(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`config`: what all members of a job must share."""

    schema: int = 1
    """The `SCHEMA` of the first member. The releases with version 1 did not store it."""
    min_replicas: int = 1
    max_replicas: int = 0
    expected_replicas: int = 0
    start_timeout: float = 60.0
    """The first member's values, for `ftkit status`. The members do not have to agree on these two."""
    group_world_size: int = 1
    """0: each group has as many ranks as it likes."""
    outage_grace: float = 60.0
    takeover_after: float = 90.0
    """I3: what one member waits for, the others rely on."""
    digest_every: int = 0
    token: str = ""
    """Secret that authenticates the members to each other; generated by the first member."""
    token_sha256: str = ""
    """Set instead of `token` when the user gave one (`FTKIT_TOKEN`)."""
    fingerprint: str = ""
    """Digest of the model of the first member."""
    layout: tuple[str, ...] = ()
    """What the fingerprint digests, so that a difference can be named: `name shape dtype` of each tensor."""


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """The limits under which `decide` and the machine work; all times in seconds."""

    min_replicas: int = 1
    max_replicas: int = 0
    """0: no limit. Members over the limit wait as spares."""
    expected_replicas: int = 0
    start_timeout: float = 60.0
    """The first quorum of a run waits this long for `expected_replicas` members (I12)."""
    join_timeout: float = 60.0
    gather_window: float = 0.1
    takeover_after: float = 90.0
    outage_grace: float = 60.0
