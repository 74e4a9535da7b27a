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
"""The version of a model that has just been built and has not been trained."""

BROKEN = Version(-1, 0)
"""The version that marks a training state as unusable.

For example, an optimizer step may have failed after updating only some parameters. This version is lower than
all others. No peer therefore copies such a state (I5).
"""


class Seat(NamedTuple):
    """One replica's entry in the member list of a quorum.

    `incarnation` identifies one start of the replica, so it changes with each restart. `version` tells how
    far the replica had trained when the quorum was formed.
    """

    replica_id: str
    incarnation: str
    version: Version


class Quorum(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The set of replicas that train together.

    A new quorum with a higher `id` is formed when replicas join or leave. `seats` lists the members, sorted
    by replica id. A member's index in that list is its replica rank.
    """

    id: int
    seats: tuple[Seat, ...]
    proposer: str = ""
    time: float = 0.0
    reason: str = ""
    restored: bool = False
    """Whether a member wrote this quorum back after etcd had lost its data (I8).

    The id is raised by one if another quorum has taken the original id. etcd may also have lost later
    quorums, so the next quorum takes its id from the clock (I9).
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
    """The entry with which a running replica announces itself in etcd.

    The entry tells the other replicas who this replica is and how to connect to it. Its key is
    `members/<replica_id>`.
    """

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
    """A hash of how the replica group shards the model across its ranks.

    Comparing these hashes shows whether two groups shard the model in the same way. The value is empty if the
    job requires the same layout in all groups.
    """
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
    """Whether this replica was suspended for a long time, for example by SIGSTOP.

    The other replicas may have kept training in the meantime. This replica's state may therefore be outdated.
    """
    trains_since: int | None = None
    """The step at which this replica's unbroken stretch of training began.

    For example, the value is 500 for a replica that joined the job at step 500. The value is None if the
    replica has not trained yet.
    """


class Abort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A notice in etcd that tells the replicas to stop training in a quorum.

    The notice ends the quorum with the id `epoch`, and all older quorums. `by` names the replica that wrote
    the notice, and `why` gives the reason.
    """

    epoch: int
    by: str = ""
    why: str = ""
    waited: bool = False
    """Whether the reporting member had waited a long time for its peers, which suggests that one hangs."""


class Departed(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A notice in etcd that a replica has exited.

    The notice lets the other replicas tell a dead replica from one that has only lost contact with etcd. A
    replica can be restarted, so `incarnation` says which of its starts has ended. The key is
    `departed/<replica_id>`.
    """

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
        """Return whether this notice shows that a particular start of the replica has ended.

        `incarnation` is the id of that start. A replica gets a new such id each time it is restarted.
        """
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
    """The step at which the replica that wrote this record began its unbroken stretch of training.

    For example, the value is 500 for a replica that joined the job at step 500.
    """


class Run(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Information about the launch that started this process.

    The same job can be launched more than once. This information tells whether a `Finished` record in etcd
    comes from this launch or from another one.
    """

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
    """An operator's request that a replica leave the job.

    The request is stored in etcd at `control/<what>/<replica_id>`. The replica deletes the key to acknowledge
    the request.
    """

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
    checkpoints: bool = False
    """Whether the members have a `checkpoint_dir`."""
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
