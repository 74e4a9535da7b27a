"""What connects the members of one quorum: the votes, and the gradients' process group.

They are made together, aborted together, and live as long as the quorum. The members of the quorum that
follows can be met while this one goes on. Only what the ranks of one group tell each other outlives a quorum:
they go from phase to phase together, whatever becomes of it.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence

import msgspec
import torch
from torch.distributed import Work

from ftkit.config import Settings
from ftkit.config.values import WILDCARDS
from ftkit.core.model import Quorum, Record
from ftkit.core.plane import Plane, plane_of
from ftkit.errors import Aborted, GroupError
from ftkit.groups.ballots import BallotBox
from ftkit.groups.base import ProcessGroup
from ftkit.groups.direct import DirectWork, is_small
from ftkit.groups.quantized import Codec, QuantizedWork
from ftkit.groups.recut import Part, RecutWork, Shares
from ftkit.runtime.digest import WRAP
from transport.state.boxes import Box
from transport.threadpool import Task, ThreadPool

_FORMS_S = 1.0
"""How long an abort waits at most for a group that is still forming to give up."""

_SOURCE = re.compile(r"\[/[^\]]*\.(cc|cpp|h):\d+\] ")
LAST_WORK_S = 5.0
"""How long what has been aborted may take to end; it takes milliseconds."""


class Connections:
    """All that connects a rank with its peers."""

    def __init__(self, settings: Settings, data: ProcessGroup, boxes: Callable[[], list[Box]] = list) -> None:
        """Hold `data` for the gradients, and a ballot box for the votes.

        `boxes` says which part of the model lies on this rank.
        """
        self._boxes = boxes
        self.shares: Shares | None = None
        """Who holds what, in a quorum whose groups divide the model in different ways."""
        self._settings = settings
        self.data = data
        self.votes = self._box(settings.collective_timeout)
        self.group_votes: BallotBox | None = None
        """The other ranks of this group, from `connect_group` to the end."""
        self.pool = ThreadPool()
        """Threads for what is done beside the training thread."""
        self._forming: Task | None = None
        self._form_error: Exception | None = None
        self._ahead: dict[int, BallotBox] = {}
        """The votes of quorums whose members are met while another one goes on."""
        self._newest_met = 0
        """The newest of them whose members have all come."""
        self._previous: BallotBox | None = None
        """The votes of a quorum before, in which somebody may still read the last one."""
        self._meetings: list[Task] = []
        """Of quorums that are met beside the running one; there may be several, if one replaces another."""
        self._lock = threading.Lock()
        self._aborted: str | None = "not configured yet"

    def _box(self, timeout_s: float) -> BallotBox:
        bind = self._settings.bind
        return BallotBox(timeout_s=timeout_s, hostname="" if bind in WILDCARDS else bind)

    # -- the ranks of this group -----------------------------------------------------------------------

    def connect_group(self, store: str) -> None:
        """Meet the other ranks of this group at their store, once and for all; GroupError after `timeout`."""
        settings = self._settings
        if settings.group_world_size == 1 or self.group_votes is not None:
            return
        self.group_votes = self._box(settings.quorum_timeout)
        place = (settings.group_rank, settings.group_world_size)
        self.group_votes.configure(store, f"{settings.job}/group_votes", *place, timeout_s=settings.timeout)

    def agree(self, words: list[int], *, timeout_s: float | None = None) -> list[int]:
        """Return the greatest of each number over the ranks of this group; GroupError if one has ended."""
        return words if self.group_votes is None else self.group_votes.highest(words, timeout_s=timeout_s)

    def total_in_group(self, values: list[float]) -> list[float]:
        """Return the sum of each number over the ranks of this group, unless it is one over all already."""
        if self.group_votes is None or self.shares is not None:
            return values
        return self.group_votes.totals(values)

    def gather(self, word: int) -> list[int]:
        """Return what each rank of this group says, a number that is not negative; raises like `agree`."""
        return [word] if self.group_votes is None else told_by_each(self.group_votes, word)

    # -- the members of a quorum -----------------------------------------------------------------------

    def allow_meeting(self) -> None:
        """Allow the next `meet`; an `abort` from here on also stops one that is on its way."""
        with self._lock:
            self._aborted = None

    def meet(self, quorum: Quorum, records: Mapping[str, Record]) -> None:
        """Connect to the members of a quorum for their votes, unless that has been done ahead.

        Raises:
            Aborted: `abort` was called meanwhile.
            GroupError: the rendezvous failed or took longer than `rendezvous_timeout`.
        """
        with self._lock:  # an abort comes before this, or ends the new votes
            self._check()
            ahead = self._ahead.pop(quorum.id, None)
            self.close_previous()
            self._previous = self.votes
            self.votes = self._box(self._settings.collective_timeout) if ahead is None else ahead
        if ahead is None:
            self._configure(self.votes, quorum, records)
            if quorum.after:
                self.votes.highest([0])  # as those do who meet it ahead
        elif self._newest_met < quorum.id:
            raise GroupError("its members have not met")
        self.drop_ahead("another quorum was entered")
        self._note_shares(self._place(quorum, records)[0])
        self._check()

    def _place(self, quorum: Quorum, records: Mapping[str, Record]) -> tuple[Plane, str, str]:
        """Return who meets this rank, at which store, and under which name."""
        plane = plane_of(quorum, records, self._settings.replica_id, self._settings.group_rank)
        store = records[quorum.seats[0].replica_id].rendezvous
        return plane, store, f"{self._settings.job}/{quorum.id}/{plane.name}"

    def _configure(self, votes: BallotBox, quorum: Quorum, records: Mapping[str, Record]) -> None:
        plane, store, name = self._place(quorum, records)
        word = msgspec.msgpack.encode(self._boxes()) if plane.groups else None
        limit = self._settings.rendezvous_timeout
        votes.configure(store, f"{name}/votes", plane.rank, plane.size, timeout_s=limit, word=word)

    def _note_shares(self, plane: Plane) -> None:
        """Hear who holds what, where that differs from group to group."""
        self.shares = None
        if plane.groups:
            try:
                boxes = [msgspec.msgpack.decode(word, type=list[Box]) for word in self.votes.words]
                self.shares = Shares(plane, boxes)
            except msgspec.MsgspecError as error:
                raise GroupError(f"a member does not say what it holds: {error}") from error

    @property
    def speaks(self) -> bool:
        """Whether this rank speaks for its group, where one of each is enough."""
        return self.shares is None or self.shares.plane.speaks

    def add_up(self, word: int) -> int:
        """Return the sum over this group, modulo `WRAP` and never 0; all ranks of all groups ask together."""
        assert self.shares is not None, "else no rank of another group would ask"
        plane, words = self.shares.plane, told_by_each(self.votes, word)
        return sum(words[place] for place in plane.groups[plane.group]) % WRAP or 1

    def meet_ahead(self, quorum: Quorum, records: Mapping[str, Record]) -> None:
        """Connect to the members of a quorum while another one goes on; GroupError if not all have come."""
        votes = self._box(self._settings.collective_timeout)
        with self._lock:
            self._ahead[quorum.id] = votes
        self._configure(votes, quorum, records)
        votes.highest([0])  # all have come
        self._newest_met = max(self._newest_met, quorum.id)

    def beside(self, work: Callable[[], None]) -> None:
        """Begin to meet a quorum beside the running one; `close` waits for the end of it.

        A thread that is still in torch's own code when the process ends would end that with an error.
        """
        under_way = [task for task in self._meetings if not task.wait(0)]
        self._meetings = [*under_way, self.pool.start(work, "ftkit-meet")]

    def is_ready(self, quorum_id: int) -> bool:
        """Say whether the members of a quorum have been met, and are still there."""
        votes = self._ahead.get(quorum_id)
        return votes is not None and votes.configured and self._newest_met >= quorum_id

    def abort_ahead(self, quorum_id: int, why: str) -> None:
        """A quorum is over before it was entered; any thread."""
        votes = self._ahead.get(quorum_id)
        if votes is not None:
            votes.abort(why)

    def drop_ahead(self, why: str) -> None:
        """Give up the quorums that were to follow."""
        with self._lock:
            dropped, self._ahead = self._ahead, {}
        for votes in dropped.values():
            votes.abort(why)
            votes.close()

    def close_previous(self) -> None:
        """All members have come to the quorum that was met ahead: nobody reads the last vote before it."""
        before, self._previous = self._previous, None
        if before is not None:
            before.close()

    def form(self, quorum: Quorum, records: Mapping[str, Record]) -> None:
        """Form the gradients' group in the background: the first gradient will wait for it."""
        plane, store, name = self._place(quorum, records)
        limit = self._settings.rendezvous_timeout

        def work() -> None:
            try:
                self.data.configure(store, f"{name}/data", plane.rank, plane.size, timeout_s=limit)
            except Exception as error:  # raised when the first gradient comes
                self._form_error = error

        self._wait_formed()
        self._form_error = None
        self._forming = self.pool.start(work, "ftkit-form")

    def _wait_formed(self) -> None:
        if self._forming is not None:
            self._forming.wait()

    def reduce(
        self,
        tensor: torch.Tensor,
        codec: Codec | None = None,
        sent: torch.Tensor | None = None,
        parts: Sequence[Part] = (),
        *,
        is_bucket: bool = False,
    ) -> Work:
        """Start to sum a tensor over the members, in place; waits for the group if that is still forming.

        With a `codec` it travels as small integers, and `sent` is told which values these stand for. `parts`
        are what it holds of the model's tensors, for groups that divide these in different ways.
        """
        data = self.formed()
        if self.shares is not None and parts:
            return RecutWork(data, tensor, self.shares, parts)
        if is_bucket and codec is None and is_small(tensor, data):  # others may be asked for a future
            return DirectWork(data, tensor)
        return data.allreduce(tensor) if codec is None else QuantizedWork(data, tensor, codec, sent)

    def formed(self) -> ProcessGroup:
        """Return the gradients' group; waits while it is forming, and raises why it could not be formed."""
        self._wait_formed()
        if self._form_error is not None:
            raise self._form_error
        return self.data

    def _check(self) -> None:
        if self._aborted is not None:
            raise Aborted(self._aborted)

    def is_missed_before(self) -> bool:
        """Say whether a member asks something in the quorum before, while this one waits for it in the next.

        Then it is let go, too. Any thread.
        """
        before = self._previous
        if before is None or not before.is_missed(1):
            return False
        before.abort("the others are in the next quorum")
        return True

    def abort(self, why: str) -> None:
        """End all work in flight; returns when nothing can write into a tensor any more. Any thread."""
        with self._lock:
            self._aborted = self._aborted or why
        self.votes.abort(why)
        forming, until = self._forming, time.monotonic() + _FORMS_S
        self.data.abort(why)
        while forming is not None and not forming.wait(0.005) and time.monotonic() < until:
            self.data.abort(why)  # the group may not have begun to form when it was aborted
        for quorum_id in tuple(self._ahead):
            self.abort_ahead(quorum_id, why)

    def close(self) -> None:
        """Give everything back."""
        self.drop_ahead("the rank ends")
        self.close_previous()
        self.votes.close()
        self.data.close()
        if self.group_votes is not None:
            self.group_votes.close()
        self._wait_formed()
        for meeting in self._meetings:
            meeting.wait(LAST_WORK_S)
        self.pool.close()


def told_by_each(votes: BallotBox, number: int) -> list[int]:
    """Return the number, not negative, that each voter says, in the order of their ranks."""
    return votes.highest([number * (rank == votes.rank) for rank in range(votes.size)])


def first_line(error: BaseException) -> str:
    """Return the first line of an error's text, without what torch adds: source lines, advice, C++ stacks."""
    lines = str(error).strip().splitlines()
    if not lines:
        return type(error).__name__
    text = _SOURCE.sub("", lines[0]).partition(" This is typically caused by")[0]
    return text.strip()[:300] or type(error).__name__
