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
    """The identifier of a training state.

    A version consists of a quorum id (`epoch`) and a step count. The id belongs to the quorum that committed
    the last step. Versions are compared as tuples, with the quorum id first (I4).
    """

    epoch: int
    step: int

    def __str__(self) -> str:
        return f"{self.epoch}-{self.step}"


FRESH = Version(0, 0)
"""The version of a member that has just built its model."""

BROKEN = Version(-1, 0)
"""The version of a partly updated state. It is lower than all others, so no peer heals from it (I5)."""


class Seat(NamedTuple):
    """One member's entry in a quorum: its identity, and its state version when the quorum was formed."""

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
    """Whether this quorum was written back to etcd under a higher id (I8).

    That happens if etcd has lost its data and another quorum has since taken the original id.
    """
    after: int = 0
    """The id of the preceding quorum if this quorum was planned in advance, and otherwise 0.

    With a planned quorum, the members keep training in the preceding quorum, and switch at a commit vote. The
    value is 0 if all members had already left their previous quorum and were waiting for a new one.
    """
    finished_at: int | None = None
    """The job's final step, if the job had finished before this quorum formed.

    Such a quorum commits nothing (I11). It only lets its members reach the end of their scripts.
    """

    def newest(self) -> Version:
        """Return the version that at least one member had reached when the quorum was formed."""
        return max(seat.version for seat in self.seats)

    def seat(self, replica_id: str) -> Seat | None:
        """Return this quorum's entry for a replica id, or None if the replica is not a member."""
        return next((s for s in self.seats if s.replica_id == replica_id), None)

    def names(self, replica_id: str, incarnation: str) -> bool:
        """Return whether this replica is a member of the quorum.

        Both the replica id and the incarnation must match. An incarnation identifies one start of a replica.
        """
        seat = self.seat(replica_id)
        return seat is not None and seat.incarnation == incarnation


_TIME_ZERO = 1_735_689_600
"""The start of the year 2025, in seconds since 1970."""


def number_by_time(unix_s: float) -> int:
    """Derive a quorum id from the clock.

    The id is higher than all earlier ids of the job, even if those ids are unknown. A job that resumes from a
    checkpoint with an empty etcd would otherwise reuse ids (I9). The id counts tenths of a second, and no job
    sustains a rate of ten new quorums per second.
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
    """The zero-based index of the current training, for a script that runs several trainings in sequence."""


class Ticket(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A member's request to enter a quorum whose id is at least `epoch`, stored at `tickets/<replica_id>`.

    With this request, the member promises that it has left all quorums with lower ids and will never vote in
    them again. A member that is `leaving` is the exception: it keeps training until a quorum without it has
    formed.
    """

    replica_id: str
    incarnation: str
    epoch: int
    version: Version = FRESH
    leaving: bool = False
    shrink_only: bool = False
    salvages: bool = False
    """Whether a background thread sent this request in order to finish a step after a peer failed.

    The training script may then still be computing, and not be waiting for the quorum yet.
    """
    few_will_do: bool = False
    """Whether the member accepts a quorum with fewer than `min_replicas` members.

    New replicas can join only at a certain point of the training loop. The member accepts a smaller quorum
    until it reaches that point. The smaller quorum commits no steps.
    """
    unreached: tuple[str, ...] = ()
    """The live members whose hosts this member could not reach when the last quorum failed to connect."""
    stood_still: bool = False
    """Whether the member was suspended for so long that the other members may have trained ahead."""
    trains_since: int | None = None
    """The step since which the member has trained without skipping steps; None if it has not trained."""


class Abort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The record in etcd that all quorums up to id `epoch` have ended, with the reporter and the reason."""

    epoch: int
    by: str = ""
    why: str = ""
    waited: bool = False
    """Whether the reporting member had waited a long time for its peers, which suggests that one hangs."""


class Departed(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The record in etcd (`departed/<replica_id>`) that one start (incarnation) of a replica has ended."""

    replica_id: str
    incarnation: str
    how: str = ""
    """How the replica ended, for example `exit 1`, `SIGKILL`, `left` or `evicted`."""
    host: str = ""
    version: Version = FRESH
    earlier: str = ""
    """An earlier incarnation of the same replica, which is dead but is still listed in the current quorum.

    An incarnation identifies one start of a replica.
    """

    def proves(self, incarnation: str) -> bool:
        """Return whether this value proves that `incarnation` has ended."""
        return incarnation in (self.incarnation, self.earlier)


class Finished(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The record in etcd (the key `finished`) that training has reached its end.

    The key has no lease, so it outlives the replicas. It is deleted when a new quorum resumes training.
    """

    version: Version
    run_id: str = ""
    by: str = ""
    time: float = 0.0
    training: int = 0
    trains_since: int = 0
    """The step at which the reporting member began to train without skipping steps."""


class Run(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The identity of the job launch (run) that a process belongs to, as given by the launcher."""

    id: str = ""
    """An id that is the same for all members of a run, also after a restart; empty if none is known."""
    launched: float = 0.0
    """The Unix time at which the process's `ftkit launch` started, or 0; used only if `id` is empty."""
    training: int = 0
    """The zero-based index of the current training, for a script that runs several trainings in sequence.

    If a process is in a later training, it was present when the earlier trainings finished.
    """

    @property
    def is_told(self) -> bool:
        """Whether a launcher or the user has identified the run."""
        return bool(self.id or self.launched)

    def has_ended(self, finished: Finished) -> bool:
        """Return whether the end-of-training record `finished` was written by this run.

        A run without an id or a launch time is assumed to be the run that wrote the record.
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
    """The protocol version (`SCHEMA`) of the first member. Releases with version 1 did not store it."""
    min_replicas: int = 1
    max_replicas: int = 0
    expected_replicas: int = 0
    start_timeout: float = 60.0
    """The first member's `start_timeout`, stored only for display in `ftkit status`.

    The same holds for `expected_replicas`. Members may have different values for these two settings.
    """
    group_world_size: int = 1
    """The number of ranks of each group; 0 if the groups may have different numbers."""
    outage_grace: float = 60.0
    takeover_after: float = 90.0
    """The seconds to wait before replacing members that vanished but are not known to be dead.

    Each member relies on all other members to wait this long (I3).
    """
    digest_every: int = 0
    token: str = ""
    """The secret with which the members authenticate each other. The first member generates it."""
    token_sha256: str = ""
    """The hash of the token, which is stored instead of `token` if the user has set `FTKIT_TOKEN`."""
    fingerprint: str = ""
    """The fingerprint of the first member's model."""
    layout: tuple[str, ...] = ()
    """One `name shape dtype` line per model parameter, used to explain a mismatch of `fingerprint`."""


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """The size limits and timeouts for forming quorums. All times are in seconds."""

    min_replicas: int = 1
    max_replicas: int = 0
    """The maximum size of a quorum, or 0 for no limit. Replicas above the limit wait as spares."""
    expected_replicas: int = 0
    start_timeout: float = 60.0
    """The first quorum of a run waits this long for `expected_replicas` members (I12)."""
    join_timeout: float = 60.0
    gather_window: float = 0.1
    takeover_after: float = 90.0
    outage_grace: float = 60.0
