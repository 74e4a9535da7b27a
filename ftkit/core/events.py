"""Define the events that a member's state machine receives, and the effects that it returns.

`ftkit.core.machine.Member` handles an event and returns effects. An effect states what should be true in
etcd, or what the ranks should know. The state machine repeats an effect until an event confirms it. Types
with a tag are also the messages between the ranks of a replica group and their keeper
(`ftkit.keeper.messages`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, TypeAlias

import msgspec

from ftkit.core.model import FRESH, Abort, Departed, Finished, Quorum, Record, Run, Ticket, Version

Section = Literal["members", "tickets", "epoch", "abort", "departed", "control", "finished"]
"""A part of the job's key space. `epoch`, `abort` and `finished` are single keys, whose name is ""."""


class Changed(msgspec.Struct, frozen=True):
    """A key was written, or deleted (`value` is None)."""

    section: Section
    name: str
    value: object
    """A Record, Ticket, Quorum, Abort, Departed, Control or Finished, depending on the section."""
    revision: int = 0
    """The mod revision of the key."""


class Listed(msgspec.Struct, frozen=True):
    """The keeper has read all keys of a section. A key that is not in `found` no longer exists."""

    section: Section
    found: tuple[Changed, ...] = ()


class Ready(msgspec.Struct, frozen=True, kw_only=True):
    """All ranks of the group are connected.

    `running` is set when a new keeper replaces a dead one. It is the last quorum that was offered to the
    ranks, even if they have left it. Their last message about that quorum follows immediately: `Entered`,
    `Want` or `Goodbye`.
    """

    record: Record
    running: Quorum | None = None
    run: Run = Run()


class Want(msgspec.Struct, frozen=True, kw_only=True, tag="want"):
    """All ranks request the next quorum. They are at a step boundary and have left their previous quorum.

    Each rank sends its own request. The keeper merges the requests and passes the result to the state
    machine.
    """

    version: Version
    failed: str = ""
    """The reason why their previous quorum ended; empty if they were in no quorum."""
    waited: bool = False
    """Whether a rank had waited long for its peers when that quorum ended."""
    left: int = 0
    """The newest quorum that they were in. They enter no planned successor of it or of an older quorum."""
    salvages: bool = False
    """See `Ticket.salvages`."""
    shrink_only: bool = False
    few_will_do: bool = False
    """See `Ticket.few_will_do`."""
    unreached: tuple[str, ...] = ()
    """The members whose hosts a rank could not reach when the last quorum failed to connect.

    The rank sends a new request when this set changes.
    """
    trains_since: int | None = None
    """See `Ticket.trains_since`."""
    offered: int | None = None
    """The newest quorum that had been offered to the ranks when they asked; None if they do not report it.

    A request that crosses an offer in transit is ignored, because the ranks will receive the offer. Ranks
    that have discarded an offer count it here, and give the reason in `failed`.
    """

    def may_take(self, quorum: Quorum) -> bool:
        """Return whether a quorum has replaced the quorum that the ranks have just abandoned.

        Requesting another quorum would abort this one for the members that wait in it, and they would then do
        the same.
        """
        return self.offered is not None and self.offered < quorum.id and self.left < quorum.after


class Entered(msgspec.Struct, frozen=True, tag="entered"):
    """The ranks have entered this quorum, either from another quorum or from outside.

    `version` is a version that all its members have reached. It is known after the first committed step, or
    when local training has started.
    """

    quorum_id: int
    version: Version | None = None


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """A rank has found that this quorum has failed. The other ranks of its group may not know that yet."""

    quorum_id: int
    why: str
    waited: bool = False
    """See `Want.waited`."""


class Leaving(msgspec.Struct, frozen=True, tag="leaving"):
    """The ranks want to leave. They keep training until a quorum without them is ready, if that is soon.

    If `asked` is false, no operator requested it: the ranks have finished and only make way for the others.
    """

    asked: bool = True


class Died(msgspec.Struct, frozen=True):
    """The group is dead: a rank's connection closed without a `Goodbye`, or a rank was declared hung."""

    how: str
    version: Version = FRESH


class Goodbye(msgspec.Struct, frozen=True, kw_only=True, tag="goodbye"):
    """The ranks have left gracefully and are about to exit, so their closed connections are not a failure.

    Each rank sends its own message. The state machine receives the event when all ranks have sent it, or
    shortly after one rank has left unplanned.

    `finished` means that training has reached its end, and that no operator asked the ranks to leave.
    """

    how: str = "left"
    version: Version = FRESH
    planned: bool = False
    """Whether the other members entered the next quorum at the same vote."""
    finished: bool = False
    trains_since: int = 0
    """See `Finished.trains_since`."""


class Frozen(msgspec.Struct, frozen=True):
    """A rank's process has been suspended (SIGSTOP, a debugger) for `freeze_grace`, or has resumed.

    A group that hangs (`core/hang.py`) is excluded in the same way.
    """

    on: bool
    how: str = "is frozen"


class Held(msgspec.Struct, frozen=True):
    """The member key, and this ticket if given, were written under the current lease, or no longer exist."""

    ticket: Ticket | None
    member: bool = True
    """False if the last `Hold` deleted the keys, or if the lease was lost and a new lease was granted."""


class Vanished(msgspec.Struct, frozen=True):
    """The `Depart` transaction has succeeded."""


class ProposalFailed(msgspec.Struct, frozen=True):
    """A proposal failed because a key that it compared had changed. The watch will deliver the change."""


class Silence(msgspec.Struct, frozen=True):
    """etcd has been silent for a while, or responds again. The cached view of its keys may be stale.

    The keeper sends this before any other event once the last answered keep-alive is older than the lease's
    TTL, including after its own process was suspended. No member is evicted based on a stale view (I3).
    """

    on: bool
    stood_still: bool = False
    """Whether this process, and therefore perhaps its whole group, was suspended."""


class Tick(msgspec.Struct, frozen=True):
    """Time has passed."""


RankEvent: TypeAlias = Want | Entered | Failed | Leaving | Goodbye
"""The messages from a rank to its keeper."""
Event: TypeAlias = (
    RankEvent | Listed | Changed | Ready | Died | Frozen | Held | Vanished | ProposalFailed | Silence | Tick
)


class Hold(msgspec.Struct, frozen=True):
    """Ask etcd to hold the member key and the ticket under this member's lease; None deletes a key.

    The answer is `Held`. A delayed copy of an older `Hold` must not undo a newer one, so the write is guarded
    by the revisions of both keys.
    """

    record: Record | None
    ticket: Ticket | None
    occasion: int = 0
    """How often the keys had to be rewritten. Two equal `Hold` effects are repetitions of one request."""


class Depart(msgspec.Struct, frozen=True):
    """Ask etcd to delete the member key and the ticket, and to write these values, in one transaction.

    The keeper then revokes the lease and answers `Vanished`.
    """

    departed: Departed
    abort: Abort | None
    finished: Finished | None = None


class PutAbort(msgspec.Struct, frozen=True):
    """Ask etcd to write `abort`, unless it already holds an abort for this quorum or a later one."""

    abort: Abort


class PutQuorum(msgspec.Struct, frozen=True):
    """Ask etcd to write the quorum to the key `epoch`, and a copy of it to the timeline.

    The write requires that `epoch` has the mod revision `revision` (0: absent), and that none of the member
    keys in `absent` exists. Those are the members that the quorum replaces without proof of death. If a
    condition fails, the answer is `ProposalFailed`. The watch reports a successful write.

    If `finished_revision` is given, the key `finished` must have that mod revision (0: absent), so that the
    proposer cannot miss the end of the job (I11). That key is then deleted, unless the quorum has
    `finished_at`. With None, the key is neither compared nor deleted.

    `by_time` means that etcd has lost quorums of this job, so the id must be at least `number_by_time` (I9).
    """

    quorum: Quorum
    revision: int
    absent: tuple[str, ...] = ()
    by_time: bool = False
    finished_revision: int | None = None


class WatchTickets(msgspec.Struct, frozen=True):
    """Start or stop watching `tickets/` in etcd. Only proposers watch it."""

    on: bool


class AckControl(msgspec.Struct, frozen=True):
    """Ask etcd to delete an operator's request, which is now being carried out."""

    what: str


class Offer(msgspec.Struct, frozen=True, kw_only=True, tag="offer"):
    """An instruction to the ranks to enter this quorum, with the records of the members to connect to.

    Ranks that are training enter it at the first vote in which all members of their quorum are ready. See
    `Quorum.after`.
    """

    quorum: Quorum
    records: Mapping[str, Record]


class AbortWork(msgspec.Struct, frozen=True, tag="abort"):
    """A notice to the ranks that this quorum has ended, and that they must abort the work in flight."""

    quorum_id: int
    why: str
    left_out: bool = False
    """Whether the other members have continued without this group, whose step then cannot be salvaged."""


class Suspects(msgspec.Struct, frozen=True, tag="suspects"):
    """A notice to the ranks of the members whose keys are missing without proof of death, if any."""

    quorum_id: int
    names: tuple[str, ...]


class Waiting(msgspec.Struct, frozen=True, tag="waiting"):
    """A notice to the ranks of the reason why the next quorum has not formed yet."""

    reason: str


class Leave(msgspec.Struct, frozen=True, tag="leave"):
    """An instruction to the ranks to leave the job.

    The reason is an operator's request, for the next step boundary (`drain`) or for now (`evict`), or that
    the other members have `finished`.
    """

    what: str


RankEffect: TypeAlias = Offer | AbortWork | Suspects | Waiting | Leave
"""The messages from the state machine to the ranks."""

Effect: TypeAlias = Hold | Depart | PutAbort | PutQuorum | WatchTickets | AckControl | RankEffect
