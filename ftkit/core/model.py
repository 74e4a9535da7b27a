"""Define the data that replicas exchange, such as quorums, state versions and join requests.

The module holds pure data, with no clock, I/O or threads. Every value is frozen. Values that are stored in
etcd are encoded as JSON by `msgspec`. Unknown fields are ignored, so that other versions of ftkit can read
them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from functools import cached_property
from itertools import chain, groupby
from operator import itemgetter
from typing import NamedTuple, TypeVar

import msgspec

from ftkit.core.exits import Failure
from ftkit.migrations import failure_of

T = TypeVar("T")

ANY_SHAPE = "[?]"
"""The placeholder for the shape of an uninitialized lazy parameter. It matches any shape.

The placeholder appears in the list of the model's parameters, `JobConfig.layout`.
"""


class Version(NamedTuple):
    """The identifier of a training state.

    A version is a pair of a quorum id and a step count. The field `epoch` holds the id of the quorum that
    committed the last step. A higher quorum id always means a newer state, and the step count only breaks
    ties (invariant I4).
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


class QuorumMember(NamedTuple):
    """One replica's entry in the member list of a quorum.

    `incarnation` identifies one start of the replica, so it changes with each restart. `version` tells how
    far the replica had trained when the quorum was formed.
    """

    replica_id: str
    incarnation: str
    version: Version


class Quorum(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, dict=True):
    """The set of replicas that train together.

    A new quorum with a higher `id` is formed when replicas join or leave. `members` is sorted by
    replica id. A member's index in that list is its replica rank.
    """

    id: int
    members: tuple[QuorumMember, ...] = msgspec.field(name="seats")  # the name in released versions
    proposer: str = ""
    time: float = 0.0
    reason: str = ""
    restored: bool = False
    """Whether this quorum is a copy that a member wrote back after etcd lost its data (invariant I8).

    If another quorum has taken the original id, the copy's id is higher by one.

    etcd may have lost later quorums too. The next quorum therefore derives its id from the clock, so that no
    id is reused (invariant I9).
    """
    after: int = 0
    """The id of the previous quorum, if its members keep training while this one is prepared.

    The members switch from the old quorum to this one together, at the end of a step. The value is 0 if all
    members had stopped training and were waiting for a new quorum.
    """
    finished_at: int | None = None
    """The job's final step, if the job had finished before this quorum formed.

    Such a quorum commits no steps (invariant I11). It exists only so that its members can run their scripts
    to the end.
    """
    repeater: str = ""
    """The restarted writer that runs the code after its loop again in such a quorum (I24)."""
    deferred: tuple[QuorumMember, ...] = ()
    """The replicas that have missed a commit, and wait outside because of `Ticket.defers`.

    The members end this quorum before their next step, and the next quorum waits for these replicas (I21).
    """

    def newest(self) -> Version:
        """Return the newest state version that any member had when the quorum was formed."""
        return max(self.versions)

    @cached_property
    def versions(self) -> frozenset[Version]:
        """The different versions that the members had when the quorum was formed."""
        return frozenset(version for version, _ in groupby(self.members, itemgetter(2)))

    def entry(self, replica_id: str) -> QuorumMember | None:
        """Return this quorum's entry for a replica id, or None if the replica is not a member."""
        at = bisect_left(self.members, (replica_id,))  # Only a stored list that is invalid may be unsorted.
        likely = self.members[at : at + 1]
        return next((s for s in chain(likely, self.members) if s.replica_id == replica_id), None)

    def names(self, replica_id: str, incarnation: str) -> bool:
        """Return whether this replica is a member of the quorum.

        Both the replica id and the incarnation must match. An incarnation identifies one start of a replica.
        """
        entry = self.entry(replica_id)
        return entry is not None and entry.incarnation == incarnation


_TIME_ZERO = 1_735_689_600
"""The start of the year 2025, in seconds since 1970."""


def number_by_time(unix_s: float) -> int:
    """Return a quorum id that is higher than all earlier ids of the job, by deriving it from the clock.

    This is needed when the earlier ids are unknown, for example when a job resumes from a checkpoint with an
    empty etcd (invariant I9). The id counts tenths of a second. That is enough because no job keeps forming
    ten quorums per second.
    """
    return int(10 * (unix_s - _TIME_ZERO))


def newest_quorums(by_quorum: Mapping[int, T]) -> dict[int, T]:
    """Return a copy of a dict keyed by quorum id, with only the entries of the four highest ids."""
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
    """The address (host:port#key) of this replica's rendezvous store, which peers use to connect."""
    transports: tuple[str, ...] = ()
    """For each rank of the group, the address from which peers can download its training state."""
    fingerprint: str = ""
    """A hash of the names, shapes and dtypes of the model's parameters; empty if unknown."""
    sharding: str = msgspec.field(default="", name="cut")
    """A hash of how the replica group shards the model across its ranks.

    Comparing these hashes shows whether two groups shard the model in the same way. The value is empty if the
    job requires the same layout in all groups.
    """
    user_data: dict[str, str] = {}
    training: int = 0
    """The zero-based index of the current training, for a script that runs several trainings in sequence."""
    command: str = ""
    """The script's hyperparameters, as `state_tuning` gives them."""
    last_holder_of: Version | None = None
    """The newest state, if only this replica holds it and its script has been too busy to request a quorum.

    No quorum starts from an older state meanwhile (invariant I16).
    """
    protocol: int = msgspec.field(default=0, name="schema")
    """The protocol version of the replica's trainers, or 0 if they state none."""


class Ticket(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A replica's request to join a new quorum, stored in etcd at `tickets/<replica_id>`.

    The new quorum's id must be at least `epoch`. The request is also a promise: the replica has left all
    older quorums and will never commit a step in them.

    A request with `leaving` makes no such promise. That replica keeps training until a quorum without it has
    formed.
    """

    replica_id: str
    incarnation: str
    epoch: int
    version: Version = FRESH
    leaving: bool = False
    shrink_only: bool = False
    salvages: bool = False
    """Whether the replica wants the new quorum in order to finish a step that a peer's failure interrupted.

    A background thread sends such a request. The training script may still be computing, so it is not
    necessarily waiting yet.
    """
    few_will_do: bool = False
    """Whether the member accepts a quorum with fewer than `min_replicas` members.

    New replicas cannot join in the middle of a training loop iteration. After a failure at such a point, the
    member uses a smaller quorum to reach the end of the iteration. That quorum commits no steps.
    """
    planned_replicas: int = 0
    """The most members that a job with the default plan has batches for, or 0 (invariant I25)."""
    needs_all: bool = False
    """Whether a step from this replica's state needs all `planned_replicas`."""
    defers: bool = False
    """Whether the member is between two steps, at a place from which a healed replica could not continue."""
    unreached: tuple[str, ...] = ()
    """The live peers that this replica could not reach during its last failed attempt to connect."""
    stood_still: bool = False
    """Whether this replica was suspended for a long time, for example by SIGSTOP.

    The other replicas may have kept training in the meantime. This replica's state may therefore be outdated.
    """
    trains_since: int | None = None
    """The step at which this replica began its current unbroken run of steps.

    For example, the value is 500 for a replica that joined the job at step 500. The value is None if the
    replica has not trained yet.
    """
    end: Finished | None = None
    """The end of this replica's training, if it asks only in order to give its state to the writer (I24)."""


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
    """The host of rank 0. `cause` has the host that has failed."""
    version: Version = FRESH
    earlier: str = ""
    """The id of the replica's process from before a restart, if the current quorum still lists that id.

    This exit notice then also proves that the earlier process has exited.
    """
    repeats: int = 0
    """How many restarts in a row have failed in this way without getting further; see `core/failures.py`."""
    reached_end: Finished | None = None
    """The end of this replica's loop. Unlike the key `finished`, it only prevents a start from step 0.

    It also tells a writer what it owes after its peers have begun the script's next training.
    """
    failure: Failure | None = None

    @property
    def cause(self) -> Failure:
        """How the replica has ended, even if an earlier release has written this notice."""
        return failure_of(self.failure, self.how, self.host)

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
    """The step at which the author of this record began its last unbroken run of steps.

    For example, the value is 500 for a replica that joined the job at step 500.
    """
    owed_by: QuorumMember | None = None
    """The start of the writer whose code after the loop is not known to have ended well (invariant I24).

    A peer names the writer to which its script has left the saving. A writer names itself if it has a
    launcher, which removes the name when the script has exited with 0.
    """


class Run(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Information about the launch that started this process.

    The same job can be launched more than once. This information tells whether a `Finished` record in etcd
    comes from this launch or from another one.
    """

    id: str = ""
    """The id of the launch, or "" if it is unknown. All replicas share it, and keep it after a restart."""
    launched: float = 0.0
    """The Unix time at which the process's `ftkit launch` started, or 0; used only if `id` is empty."""
    training: int = 0
    """The zero-based index of the current training, for a script that runs several trainings in sequence.

    A process with index 2, for example, has already seen the trainings 0 and 1 finish.
    """

    @property
    def is_told(self) -> bool:
        """Whether this launch can be told apart from others, because it has an id or a start time."""
        return bool(self.id or self.launched)

    def has_ended(self, finished: Finished) -> bool:
        """Return whether the end-of-training record `finished` was written during this launch of the job.

        If this launch has neither an id nor a start time, the record is assumed to belong to it.
        """
        if self.training > finished.training:
            return False
        if self.id or finished.run_id.startswith("/trial-"):  # A trial is a run of its own.
            return self.id == finished.run_id
        return self.launched < finished.time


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
    """The settings that all replicas of a job must agree on. They are stored in the etcd key `config`."""

    schema: int = 1
    """The protocol version of the replica that created the job."""
    min_replicas: int = 1
    max_replicas: int = 0
    expected_replicas: int = 0
    start_timeout: float = 60.0
    """The `start_timeout` of the replica that created the job. Only `ftkit status` reads it.

    Replicas may use different values for `start_timeout` and `expected_replicas`, although they must agree on
    the job's other settings.
    """
    group_world_size: int = 1
    """The number of ranks of each group; 0 if the groups may have different numbers."""
    outage_grace: float = 60.0
    takeover_after: float = 90.0
    """The seconds to wait before replacing replicas that have vanished from etcd but may be alive.

    All replicas must use the same value. Otherwise two sets of replicas could train at once (invariant I3).
    """
    digest_every: int = 0
    checkpoints: bool = False
    """Whether the members have a `checkpoint_dir`."""
    snapshots: bool = False
    """Whether the members have a `snapshot_dir`."""
    planned_batch: bool | None = False
    """The setting, which is None for the default plan."""
    plan: int = 0
    """The number of planned ranks with `planned_batch`."""
    token_sha256: str = ""
    """The hash of the job's token."""
    fingerprint: str = ""
    """A hash of the parameter names, shapes and dtypes of the first member's model."""
    layout: tuple[str, ...] = ()
    """One `name shape dtype` line per model parameter, used to explain a mismatch of `fingerprint`."""
    membership_only: bool = False
    """Whether the members use `Membership`. They never share a job with replicas that train."""


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """The size limits and timeouts for forming quorums. All times are in seconds."""

    min_replicas: int = 1
    max_replicas: int = 0
    """The maximum size of a quorum, or 0 for no limit. Replicas above the limit wait as spares."""
    expected_replicas: int = 0
    start_timeout: float = 60.0
    """How long the first quorum of a run waits for `expected_replicas` replicas (invariant I12)."""
    join_timeout: float = 60.0
    gather_window: float = 0.1
    always_gathers: bool = True
    """Whether joiners wait for exactly `gather_window`. Otherwise the wait depends on who else arrives."""
    takeover_after: float = 90.0
    outage_grace: float = 60.0
    busy_timeout: float = 0.0
    """How long members that lack the state wait for a live member that may hold it (invariant I16)."""
