"""What happens to a member (events), and what its machine wants done about it (effects).

`ftkit.core.machine.Member` handles an event and returns effects. An effect states what should be true in
etcd, or what the ranks should know; the machine repeats it until an event shows that it is so. Types with a
tag are also the messages between the ranks of a replica group and their keeper (`ftkit.keeper.messages`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, TypeAlias

import msgspec

from ftkit.core.model import FRESH, Abort, Departed, Finished, Quorum, Record, Run, Ticket, Version

Section = Literal["members", "tickets", "epoch", "abort", "departed", "control", "finished"]
"""A part of the prefix. `epoch`, `abort` and `finished` are single keys, each with the name ""."""


class Changed(msgspec.Struct, frozen=True):
    """A key was put, or deleted (`value` is None)."""

    section: Section
    name: str
    value: object
    """Record, Ticket, Quorum, Abort, Departed, Control or Finished, as the section says."""
    revision: int = 0
    """When it was written: its mod revision."""


class Listed(msgspec.Struct, frozen=True):
    """The keeper has read all keys of a section: what `found` does not hold is gone."""

    section: Section
    found: tuple[Changed, ...] = ()


class Ready(msgspec.Struct, frozen=True, kw_only=True):
    """All ranks of the group are connected.

    `running` is set when a new keeper takes over from a dead one: the quorum last offered to the ranks,
    even if they have left it. What they said of it follows at once: `Entered`, `Want` or `Goodbye`.
    """

    record: Record
    running: Quorum | None = None
    run: Run = Run()


class Want(msgspec.Struct, frozen=True, kw_only=True, tag="want"):
    """All ranks ask for the next quorum: they stand at a step boundary, and have left the one they were in.

    Each rank says it for itself; the keeper makes one of all and hands that to the machine.
    """

    version: Version
    failed: str = ""
    """Why the quorum that they left is over; empty when they were in none."""
    left: int = 0
    """The newest quorum that they have been in: they do not go on from it any more, nor from one before."""
    shrink_only: bool = False
    few_will_do: bool = False
    """As in `Ticket`."""
    unreached: tuple[str, ...] = ()
    """Members whose machines a rank could not reach when the last quorum came to nothing.

    It asks again when that changes.
    """
    trains_since: int | None = None
    """See `Ticket.trains_since`."""
    offered: int | None = None
    """The newest quorum that the ranks had been offered when they asked; None when they do not say.

    A wish that crosses an offer on its way to the keeper is void: the ranks will find the offer. Ranks that
    have thrown an offer away count it here, and give a reason in `failed`.
    """

    def may_take(self, quorum: Quorum) -> bool:
        """Say whether a quorum has taken the place of the one that the ranks have just given up.

        To ask for yet another would end it for those who wait in it: they would do the same, in turn.
        """
        return self.offered is not None and self.offered < quorum.id and self.left < quorum.after


class Entered(msgspec.Struct, frozen=True, tag="entered"):
    """The ranks are in this quorum, which they were offered while they were in another or in none.

    `version` is a state that all its members have reached, once there is one: after the first committed step,
    or once local training has begun.
    """

    quorum_id: int
    version: Version | None = None


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """A rank has found that this quorum does not work any more; the other ranks of its group may not know."""

    quorum_id: int
    why: str


class Leaving(msgspec.Struct, frozen=True, tag="leaving"):
    """The ranks are to leave; they train on until a quorum without them is ready, if that comes soon.

    Or, if nobody has `asked` them to, they have come to their end, and only stand aside.
    """

    asked: bool = True


class Died(msgspec.Struct, frozen=True):
    """The group is dead: a rank's connection closed without a goodbye, or it was declared hung."""

    how: str
    version: Version = FRESH


class Goodbye(msgspec.Struct, frozen=True, kw_only=True, tag="goodbye"):
    """The ranks have left in order and are about to end: their closing connections are no death.

    Each rank says it for itself. The machine hears it when all have, or a moment after one has that does not
    leave as planned.

    `finished`: nobody has asked them to; training has come to its own end.
    """

    how: str = "left"
    version: Version = FRESH
    planned: bool = False
    """The others have gone on to the next quorum at the same vote."""
    finished: bool = False
    trains_since: int = 0
    """See `Finished.trains_since`."""


class Frozen(msgspec.Struct, frozen=True):
    """A rank's process has been stopped (SIGSTOP, debugger) for `freeze_grace`, or goes on again."""

    on: bool


class Held(msgspec.Struct, frozen=True):
    """The member key, and this ticket if any, were written under the current lease; or neither exists now."""

    ticket: Ticket | None
    member: bool = True
    """False: the last `Hold` was about to delete them, or the lease is gone, and a new one was granted."""


class Vanished(msgspec.Struct, frozen=True):
    """The `Depart` transaction went through."""


class ProposalFailed(msgspec.Struct, frozen=True):
    """The quorum key had changed since; the watch will show how."""


class Silence(msgspec.Struct, frozen=True):
    """etcd has not been heard for a while, or is heard again: what was seen before may be old news.

    Sent before any other event once the last word from etcd (a keep-alive that was answered) is older than
    a lease's life, also after the process itself stood still. Nobody is given up on such knowledge (I3).
    """

    on: bool
    stood_still: bool = False
    """It was this process, and so perhaps its whole group, that stood still."""


class Tick(msgspec.Struct, frozen=True):
    """Time has passed."""


RankEvent: TypeAlias = Want | Entered | Failed | Leaving | Goodbye
"""What a rank says to its keeper."""
Event: TypeAlias = (
    RankEvent | Listed | Changed | Ready | Died | Frozen | Held | Vanished | ProposalFailed | Silence | Tick
)


class Hold(msgspec.Struct, frozen=True):
    """To etcd: the member key and the ticket shall exist under my lease, or not if None. Answer: `Held`.

    A late copy of an older `Hold` must not undo a newer one: guard it with the revisions of both keys.
    """

    record: Record | None
    ticket: Ticket | None
    occasion: int = 0
    """Counts how often the keys had to be written anew: two equal `Hold`s are the same request, repeated."""


class Depart(msgspec.Struct, frozen=True):
    """To etcd: in one transaction delete the member key and ticket, and put the proof and what else is given.

    Then revoke the lease and answer `Vanished`.
    """

    departed: Departed
    abort: Abort | None
    finished: Finished | None = None


class PutAbort(msgspec.Struct, frozen=True):
    """To etcd: put `abort` unless one for this or a later quorum stands there."""

    abort: Abort


class PutQuorum(msgspec.Struct, frozen=True):
    """To etcd: if `epoch` has the mod revision `revision` (0: absent), put it, and a copy in the timeline.

    `absent`: and if none of these member keys exists (those whom the quorum replaces without proof of death).
    `finished_revision`: and if `finished` has this mod revision (0: absent), so that the proposer has not
    missed the end of the job (I11). `finished` is then deleted, unless the quorum has `finished_at`. With
    None, `finished` is neither compared nor deleted.
    `by_time`: etcd has lost quorums of this job, so let its number be at least `number_by_time` (I9).
    Answer `ProposalFailed` when it was not so. The put itself is shown by the watch.
    """

    quorum: Quorum
    revision: int
    absent: tuple[str, ...] = ()
    by_time: bool = False
    finished_revision: int | None = None


class WatchTickets(msgspec.Struct, frozen=True):
    """To etcd: watch `tickets/`, as only proposers do, or stop watching it."""

    on: bool


class AckControl(msgspec.Struct, frozen=True):
    """To etcd: delete the operator's request, it is under way."""

    what: str


class Offer(msgspec.Struct, frozen=True, kw_only=True, tag="offer"):
    """To the ranks: meet the members of this quorum, whose records these are, and enter it.

    Ranks at work enter it at the vote in which all members of their quorum are ready to; see `Quorum.after`.
    """

    quorum: Quorum
    records: Mapping[str, Record]


class AbortWork(msgspec.Struct, frozen=True, tag="abort"):
    """To the ranks: this quorum is over, abort the work in flight."""

    quorum_id: int
    why: str
    left_out: bool = False
    """The others have gone on without this group: what it has in flight cannot be salvaged."""


class Suspects(msgspec.Struct, frozen=True, tag="suspects"):
    """To the ranks: these members' keys vanished without proof of death (empty: all are back)."""

    quorum_id: int
    names: tuple[str, ...]


class Waiting(msgspec.Struct, frozen=True, tag="waiting"):
    """To the ranks: why there is no next quorum yet."""

    reason: str


class Leave(msgspec.Struct, frozen=True, tag="leave"):
    """To the ranks: an operator asks this group to leave, at the next boundary (`drain`) or now (`evict`).

    Or the others have `finished`, and there is nothing left to do.
    """

    what: str


RankEffect: TypeAlias = Offer | AbortWork | Suspects | Waiting | Leave
"""What the ranks are to be told."""

Effect: TypeAlias = Hold | Depart | PutAbort | PutQuorum | WatchTickets | AckControl | RankEffect
