"""Define the inputs (events) and outputs (effects) of a replica group's state machine.

`ftkit.core.machine.Member` handles an event and returns effects. An effect is an action for the caller to
perform: a write to etcd or a message to the ranks. The state machine repeats an etcd write until an event
confirms the write.

The state machine runs in the keeper, the group's helper process that talks to etcd. The classes that have a
`tag` also serve as messages between the keeper and the ranks (`ftkit.keeper.messages`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Literal, TypeAlias

import msgspec

from ftkit.core.exits import Failure, Kind
from ftkit.core.experiment import Experiment
from ftkit.core.model import (
    FRESH,
    Abort,
    Departed,
    Finished,
    Quorum,
    QuorumMember,
    Record,
    Run,
    Ticket,
    Version,
)

Section = Literal["members", "tickets", "epoch", "abort", "departed", "control", "finished"]
"""The name of one kind of etcd key of a job.

For example, the kind `members` has one key per running replica. The kinds `epoch`, `abort` and `finished`
have only one key each. In events about those three keys, the field `name` is "".
"""


class Changed(msgspec.Struct, frozen=True):
    """The event that an etcd key was written or deleted. After a deletion, `value` is None."""

    section: Section
    name: str
    value: object
    """A Record, Ticket, Quorum, Abort, Departed, Control or Finished, depending on the section."""
    revision: int = 0
    """The etcd revision at which the key was last modified."""


class Listed(msgspec.Struct, frozen=True):
    """The event that all etcd keys of one kind have been read.

    `found` is the complete list. A key that was known before and is not in the list no longer exists.
    """

    section: Section
    found: tuple[Changed, ...] = ()


class Ready(msgspec.Struct, frozen=True, kw_only=True):
    """The event that all ranks of the replica group have connected to its helper process (keeper).

    `running` is normally not set. It is set after a keeper has crashed and was restarted, and holds the last
    quorum that the old keeper offered to the ranks. The ranks may have left that quorum already. They
    therefore repeat their last message about it next: `Entered`, `Want` or `Goodbye`.
    """

    record: Record
    running: Quorum | None = None
    run: Run = Run()
    num_started: int = 0
    """How many groups have started, if the script's setup has waited in vain for the others. Otherwise 0."""
    reached_at: float = math.inf
    """When etcd has answered this host during the script's setup; see `View.reached_at`."""
    experiment: Experiment | None = None
    """What the group has been asked to train, unless it has joined before."""
    can_load_result: bool = False
    """Whether the ranks can load the final checkpoint of a finished training."""


class Want(msgspec.Struct, frozen=True, kw_only=True, tag="want"):
    """The event that the ranks of this replica group need a new quorum.

    The ranks are between two steps and have left their previous quorum. Each rank sends its own request to
    the keeper, the group's helper process. The keeper merges the requests into one event.
    """

    version: Version
    failed: str = ""
    """The reason why the ranks' previous quorum ended; empty if the ranks were in no quorum."""
    waited: bool = False
    """Whether a rank had been waiting a long time for its peers when the previous quorum ended."""
    left: int = 0
    """The id of the last quorum that the ranks have left.

    The id is used to reject outdated quorums. For example, quorum 8 may have been prepared as the successor
    of quorum 7. If the ranks have already left quorum 7, they do not accept quorum 8.
    """
    salvages: bool = False
    """Whether the ranks want the new quorum in order to finish a step that a peer's failure interrupted.

    A background thread makes such a request. See `Ticket.salvages`.
    """
    shrink_only: bool = False
    few_will_do: bool = False
    """Whether a quorum smaller than `min_replicas` is acceptable; see `Ticket.few_will_do`."""
    planned_replicas: int = 0
    needs_all: bool = False
    """See `Ticket.planned_replicas` and `Ticket.needs_all`."""
    defers: bool = False
    """Whether members that are behind should wait outside the quorum; see `Ticket.defers`."""
    unreached: tuple[str, ...] = ()
    """The members whose hosts a rank could not reach when the last quorum failed to connect.

    The rank sends a new request when this set changes.
    """
    trains_since: int | None = None
    """The step at which the ranks began their current unbroken run of steps; see `Ticket.trains_since`."""
    resumed: bool = False
    """Whether the ranks have just loaded a checkpoint from `checkpoint_dir`.

    After such a resume, etcd may be empty, so the quorum ids of the earlier run are unknown. The next quorum
    id is therefore derived from the clock, which keeps it above all earlier ids (invariant I9).
    """
    offered: int | None = None
    """The id of the last quorum that the ranks were offered before this request, or None.

    A rank may send a request while a new offer from the keeper is still on its way to the rank. The keeper
    detects this by comparing ids, and ignores the outdated request.

    If the ranks have discarded the offer with this id, `failed` gives the reason.
    """

    def may_take(self, quorum: Quorum) -> bool:
        """Return whether the existing `quorum` can satisfy this request for a new quorum.

        `quorum` was prepared in the background while an earlier quorum was training. Other members may
        already be waiting in `quorum`. Forming yet another quorum would interrupt those members.
        """
        return self.offered is not None and self.offered < quorum.id and self.left < quorum.after


class Entered(msgspec.Struct, frozen=True, tag="entered"):
    """A message that the ranks have entered the quorum `quorum_id`.

    `version` identifies a training state that all members of the quorum are known to have reached. It is
    available after the first committed step. With LocalSGD or DiLoCo, it is available as soon as the replicas
    start training.
    """

    quorum_id: int
    version: Version | None = None
    healed_to: Version | None = None
    """The state that all members hold after the heal of a planned join, while `version` is not available."""


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """A rank has found that this quorum has failed. The other ranks of its group may not know that yet."""

    quorum_id: int
    why: str
    waited: bool = False
    """Whether the rank had been waiting a long time for its peers when the quorum failed."""


class Leaving(msgspec.Struct, frozen=True, tag="leaving"):
    """A message that the ranks want to leave the job.

    The ranks keep training for a short time, until a quorum without them is ready. If `asked` is false, the
    ranks are leaving because they have finished training, and not at an operator's request.
    """

    asked: bool = True


class Died(msgspec.Struct, frozen=True):
    """The event that this replica group has died.

    There are two causes. A rank's connection may have closed without a `Goodbye` message, as in a crash. Or a
    rank may have been declared hung.
    """

    how: str
    version: Version = FRESH
    failure: Failure = Failure(Kind.CRASH)


class Goodbye(msgspec.Struct, frozen=True, kw_only=True, tag="goodbye"):
    """A message that the ranks are exiting gracefully, so that their exit does not count as a crash.

    Each rank sends its own message. The state machine receives one event when all ranks have done so. If a
    rank's message has `planned=False`, the keeper waits only briefly for the other ranks.

    `finished` is True if training is complete and no operator asked the ranks to leave.
    """

    how: str = "left"
    failure: Failure = Failure(Kind.LEFT)
    version: Version = FRESH
    planned: bool = False
    """Whether the other members agreed, at the end of this group's last step, to continue without it."""
    finished: bool = False
    reached_end: bool = False
    """Whether the script's loop has ended, even if it has failed later; see `Departed.reached_end`."""
    trains_since: int = 0
    """The step at which the ranks began their current unbroken run of steps."""
    owed_by: QuorumMember | None = None
    """The writer that may have yet to save the result; see `Finished.owed_by`."""


class Stays(msgspec.Struct, frozen=True):
    """The event that the ranks have finished training, and keep their state for a writer that may die."""

    end: Finished


class Frozen(msgspec.Struct, frozen=True):
    """The event that a rank's process has been suspended for `freeze_grace` seconds, or has resumed.

    Typical causes of a suspension are SIGSTOP and debuggers. The keeper also sends this event when the
    replica group hangs (`core/hang.py`), in order to exclude the group from the quorum.
    """

    on: bool
    how: str = "is frozen"


class Stalled(msgspec.Struct, frozen=True):
    """The event that peers have waited for this replica group, whose script is busy or hangs.

    `version` is the group's training state. If the group becomes the last holder of that state, new replicas
    wait for it, until `awaited_s` seconds after this event (invariant I16). The stall ends when the group
    accepts its next quorum.
    """

    version: Version
    awaited_s: float


class Busy(msgspec.Struct, frozen=True):
    """The event that this group's quorum has ended while its script works between two steps.

    A peer that has missed the commit of `version` waits for the group for up to `left_s` seconds (I21).
    """

    version: Version
    left_s: float


class Held(msgspec.Struct, frozen=True):
    """The confirmation that this replica's etcd keys were written or deleted, as requested by `Hold`.

    If `member` is True, etcd now holds the key that registers this replica. If `ticket` is set, etcd also
    holds that request for a quorum. If `member` is False, neither key exists.
    """

    ticket: Ticket | None
    member: bool = True
    """Whether this replica's key now exists in etcd.

    The value is False after a `Hold` that deleted the keys. It is also False when the etcd lease was lost and
    replaced, because etcd deletes the keys of an expired lease.
    """


class Vanished(msgspec.Struct, frozen=True):
    """The event that etcd has recorded this member's departure, as requested by `Depart`."""


class ProposalFailed(msgspec.Struct, frozen=True):
    """The event that a proposed quorum was not written, because an etcd key had changed in the meantime.

    The etcd watch will deliver the changed key.
    """


class Silence(msgspec.Struct, frozen=True):
    """The event that etcd has stopped responding (`on=True`) or responds again (`on=False`).

    During an outage, the cached keys may be stale, so this replica excludes no peer (invariant I3).

    An outage begins when the lease has not been renewed for longer than its TTL. That also happens if the
    keeper process, which renews the lease, was suspended. The state machine learns of an outage before it
    handles any other event.
    """

    on: bool
    stood_still: bool = False
    """Whether etcd only seemed silent because the keeper was suspended, possibly with the group's ranks."""


class Refusing(msgspec.Struct, frozen=True):
    """The event that the hosts of these members of a quorum have refused a connection to the members' ports.

    Such a member has probably died together with its keeper, so the next quorum need not wait for it. The
    event is no proof of death, because a firewall or a changed address has the same effect (invariant I3).
    """

    quorum_id: int
    replica_ids: frozenset[str]


class Tick(msgspec.Struct, frozen=True):
    """The event that a timer has expired, so that the state machine must check its deadlines."""


RankEvent: TypeAlias = Want | Entered | Failed | Leaving | Goodbye
"""The messages that a rank sends to the keeper, its replica group's helper process."""
Event: TypeAlias = (
    RankEvent
    | Listed
    | Changed
    | Ready
    | Died
    | Stays
    | Frozen
    | Stalled
    | Busy
    | Held
    | Vanished
    | ProposalFailed
    | Silence
    | Refusing
    | Tick
)


class Hold(msgspec.Struct, frozen=True):
    """A request to write this replica's two keys to etcd.

    `record` announces that the replica is running. `ticket` is its request to join the next quorum. If a
    field is None, its key is deleted. Both keys are attached to the replica's etcd lease.

    The keeper process performs the write and answers with `Held`. The write succeeds only if both keys still
    have the expected revisions. A delayed older write therefore cannot undo a newer one.
    """

    record: Record | None
    ticket: Ticket | None
    occasion: int = 0
    """A counter that distinguishes a new write request from a retry of the previous one.

    The counter increases whenever this replica's etcd keys must be written again.
    """


class Depart(msgspec.Struct, frozen=True):
    """A request to record this member's exit in etcd.

    One transaction deletes the member's key and its request for a quorum. The same transaction stores the
    fields of this object. The keeper process then revokes the member's lease and answers with `Vanished`.
    """

    departed: Departed
    abort: Abort | None
    finished: Finished | None = None
    lasts: bool = False
    """Whether the record must not expire. It shows that the writer's script has failed."""


class PutAbort(msgspec.Struct, frozen=True):
    """A request to announce in etcd that a quorum has ended.

    The other replicas see the announcement and stop training in that quorum. Nothing is written if etcd
    already announces the end of this quorum or a later one.
    """

    abort: Abort


class PutQuorum(msgspec.Struct, frozen=True):
    """A request to write a new quorum to the etcd key `epoch`, and to the history of quorums (timeline).

    The write has these conditions. A mod revision of 0 means that the key must not exist.

    * The key `epoch` has the mod revision `revision`, and holds the quorum `replaces` unless that is None.
      The revision alone is not enough, because an etcd that has lost its data reuses revisions.
    * No member listed in `absent` has a member key. The new quorum replaces these members although they are
      not known to be dead. With `unless_recent`, none of them has a recent key either.
    * The key `finished` has the mod revision `finished_revision`, unless that field is None. This condition
      keeps the proposer from missing the end of the job (I11).

    If a condition fails, the answer is `ProposalFailed`. With `unless_recent` there is no answer, because an
    immediate retry would fail too. The etcd watch reports a successful write.

    If `finished_revision` is set and `quorum.finished_at` is None, training resumes. The write then also
    deletes the key `finished`.

    `by_time` means that etcd has lost quorums of this job. The quorum id must then be at least the result of
    `number_by_time` (I9).
    """

    quorum: Quorum
    revision: int
    absent: tuple[str, ...] = ()
    by_time: bool = False
    finished_revision: int | None = None
    replaces: Quorum | None = None
    unless_recent: bool = False


class WatchTickets(msgspec.Struct, frozen=True):
    """A request to start or stop watching the members' quorum requests (`tickets/`) in etcd.

    Only the members that propose quorums watch these keys.
    """

    on: bool


class AckControl(msgspec.Struct, frozen=True):
    """A request to delete an operator's drain or evict command from etcd, which acknowledges the command."""

    what: str


class Offer(msgspec.Struct, frozen=True, kw_only=True, tag="offer"):
    """A message that tells the ranks to enter a quorum. `records` holds the addresses of the members.

    The ranks may still be training in an older quorum. In that case, all members of the older quorum switch
    together, at the end of the first step in which all of them are ready. See `Quorum.after`.
    """

    quorum: Quorum
    records: Mapping[str, Record]


class AbortWork(msgspec.Struct, frozen=True, tag="abort"):
    """A notice to the ranks that this quorum has ended, and that they must abort the work in flight."""

    quorum_id: int
    why: str
    left_out: bool = False
    """Whether the other members have continued without this group, which must then discard its step."""
    graceful: bool = False
    """Whether the quorum has ended only because members have left it as planned."""


class Suspects(msgspec.Struct, frozen=True, tag="suspects"):
    """A message that tells the ranks which peers have disappeared from etcd.

    There is no proof that these peers are dead. They may only have lost their connection to etcd.
    """

    quorum_id: int
    names: tuple[str, ...]


SPARE = "waiting as a spare"
"""The beginning of `Waiting.reason` while the quorum is full."""
BEYOND_PLAN = "all replicas of the default plan are alive"
"""`Waiting.reason` for a replica that nobody has planned for, not even as a spare."""


class Waiting(msgspec.Struct, frozen=True, tag="waiting"):
    """A notice to the ranks of the reason why the next quorum has not formed yet."""

    reason: str


class Leave(msgspec.Struct, frozen=True, tag="leave"):
    """A message that tells the ranks to leave the job.

    `what` gives the reason:

    * `drain`: an operator asked the ranks to leave after the current step.
    * `evict`: like `drain`, but the keeper kills the ranks if they have not left after `lease_ttl`.
    * `finished`: the other members have finished training.
    """

    what: str


RankEffect: TypeAlias = Offer | AbortWork | Suspects | Waiting | Leave
"""The messages from the state machine to the ranks."""

Effect: TypeAlias = Hold | Depart | PutAbort | PutQuorum | WatchTickets | AckControl | RankEffect
