"""Define the values that members, keepers and proposers exchange.

The module holds pure data, with no clock, I/O or threads. Every value is frozen. Values that are stored in
etcd are encoded as JSON by `msgspec`. Unknown fields are ignored, so that other versions of ftkit can read
them.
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
    """The name of one state: the quorum that committed its last step, and the number of committed steps.

    Versions are compared as pairs, with the quorum first (I4).
    """

    epoch: int
    step: int

    def __str__(self) -> str:
        return f"{self.epoch}-{self.step}"


FRESH = Version(0, 0)
"""The version of a member that has just built its model."""

BROKEN = Version(-1, 0)
"""The version of a partly written state. It is lower than all others, and is never a source (I5)."""


class Seat(NamedTuple):
    """A member's entry in a quorum: its identity, and a version it had reached when the quorum formed."""

    replica_id: str
    incarnation: str
    version: Version


class Quorum(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One agreed set of members. `seats` is sorted by replica id, and the index is the replica rank."""

    id: int
    seats: tuple[Seat, ...]
    proposer: str = ""
    time: float = 0.0
    reason: str = ""
    restored: bool = False
    """Whether it was written back to a wiped etcd, over an unrelated quorum with the same id (I8)."""
    after: int = 0
    """For a planned change, the id of the quorum whose members keep training while this quorum forms.

    They enter this quorum at one of their votes. The value is 0 if all members had left their previous quorum
    and were waiting.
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
        """Return whether this exact incarnation is a member."""
        seat = self.seat(replica_id)
        return seat is not None and seat.incarnation == incarnation


_TIME_ZERO = 1_735_689_600
"""The start of the year 2025, in seconds since 1970."""


def number_by_time(unix_s: float) -> int:
    """Return a quorum id that is higher than all earlier ids of the job, without knowing them.

    A job that resumes from a checkpoint with an empty etcd would otherwise reuse ids (I9). The id counts
    tenths of a second, and no job forms quorums that fast for long.
    """
    return int(10 * (unix_s - _TIME_ZERO))


def newest_quorums(by_quorum: Mapping[int, T]) -> dict[int, T]:
    """Keep only the entries of the newest few quorums, whose ids may be far apart."""
    return {number: by_quorum[number] for number in sorted(by_quorum)[-4:]}


class Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `members/<replica_id>`: the identity and the addresses of a live member."""

    replica_id: str
    incarnation: str
    host: str = ""
    pid: int = 0
    rendezvous: str = ""
    """The address (host:port#key) of the store that this member offers for the rendezvous."""
    transports: tuple[str, ...] = ()
    """The transport address of each rank of the group."""
    fingerprint: str = ""
    """A hash of the names, shapes and dtypes of the model's parameters; empty if unknown."""
    cut: str = ""
    """A hash of the group's sharding layout; empty if all groups must use the same layout."""
    user_data: dict[str, str] = {}
    training: int = 0
    """The index, from 0, of this training among those that the script runs one after another."""


class Ticket(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `tickets/<replica_id>`: a request to enter a quorum whose id is at least `epoch`.

    The holder also promises that it has left all lower quorums and will never vote in them again. A holder
    that is `leaving` is the exception: it keeps training until a quorum without it has formed.
    """

    replica_id: str
    incarnation: str
    epoch: int
    version: Version = FRESH
    leaving: bool = False
    shrink_only: bool = False
    salvages: bool = False
    """Whether the member asks in the background of a step, so that its script may not be waiting at all."""
    few_will_do: bool = False
    """Whether the holder has not yet reached the point in its loop at which replicas may join.

    Until then a quorum may have fewer members than `min_replicas`, and commits nothing.
    """
    unreached: tuple[str, ...] = ()
    """The live members whose hosts this member could not reach when the last quorum failed to connect."""
    stood_still: bool = False
    """Whether the holder was suspended for so long that other members may have trained past its state."""
    trains_since: int | None = None
    """The step since which the holder has made every step itself; None if it has not trained yet."""


class Abort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `abort`: this quorum and all earlier ones have ended, who reported that, and why."""

    epoch: int
    by: str = ""
    why: str = ""
    waited: bool = False
    """Whether the reporting member had waited long for its peers, so that one of them may hang."""


class Departed(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `departed/<replica_id>`: the proof that an incarnation has died or left."""

    replica_id: str
    incarnation: str
    how: str = ""
    """For example `exit 1`, `SIGKILL`, `left` or `evicted`."""
    host: str = ""
    version: Version = FRESH
    earlier: str = ""
    """An earlier incarnation in the current quorum, which was dead when this one took its name."""

    def proves(self, incarnation: str) -> bool:
        """Return whether this value proves that `incarnation` has ended."""
        return incarnation in (self.incarnation, self.earlier)


class Finished(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `finished`: training has reached its end.

    The key has no lease. It exists until a quorum trains again.
    """

    version: Version
    run_id: str = ""
    by: str = ""
    time: float = 0.0
    training: int = 0
    trains_since: int = 0
    """The step since which the member that finished had made every step itself."""


class Run(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The run that a process belongs to, according to its launcher."""

    id: str = ""
    """An id that is the same for all members of a run, also after a restart; empty if none is known."""
    launched: float = 0.0
    """If there is no id: the start time of the process's `ftkit launch`, in seconds since 1970, or 0."""
    training: int = 0
    """See `Record.training`. A process in a later training was present when the earlier one finished."""

    @property
    def is_told(self) -> bool:
        """Whether a launcher or the user has identified the run."""
        return bool(self.id or self.launched)

    def has_ended(self, finished: Finished) -> bool:
        """Return whether `finished` belongs to this run.

        An unidentified run counts as the most recent run.
        """
        if self.training > finished.training:
            return False
        return self.id == finished.run_id if self.id else self.launched < finished.time


class Control(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `control/<what>/<replica_id>`: an operator's request, deleted when it is acknowledged."""

    what: str
    """Either `drain` or `evict`."""
    replica_id: str
    by: str = ""
    time: float = 0.0


class JobConfig(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of `config`: the settings that all members of a job must share."""

    schema: int = 1
    """The `SCHEMA` of the first member. The releases with version 1 did not store it."""
    min_replicas: int = 1
    max_replicas: int = 0
    expected_replicas: int = 0
    start_timeout: float = 60.0
    """The first member's values, for `ftkit status`. The members do not have to agree on these two."""
    group_world_size: int = 1
    """The number of ranks of each group; 0 if the groups may have different numbers."""
    outage_grace: float = 60.0
    takeover_after: float = 90.0
    """Each member relies on the others to wait this long (I3)."""
    digest_every: int = 0
    token: str = ""
    """The secret with which the members authenticate each other. The first member generates it."""
    token_sha256: str = ""
    """The hash of the token, which is stored instead of `token` if the user has set `FTKIT_TOKEN`."""
    fingerprint: str = ""
    """The fingerprint of the first member's model."""
    layout: tuple[str, ...] = ()
    """The input of the fingerprint (`name shape dtype` per parameter), so that a difference can be named."""


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """The limits under which `decide` and the state machine work. All times are in seconds."""

    min_replicas: int = 1
    max_replicas: int = 0
    """0 means no limit. Members above the limit wait as spares."""
    expected_replicas: int = 0
    start_timeout: float = 60.0
    """The first quorum of a run waits this long for `expected_replicas` members (I12)."""
    join_timeout: float = 60.0
    gather_window: float = 0.1
    takeover_after: float = 90.0
    outage_grace: float = 60.0
