"""The connections between the replicas that train together (a quorum).

One connection carries the commit votes, and a process group carries the gradients. Both are created and
aborted together, and last as long as the quorum. The next quorum can connect while the current one is still
training.

A third channel connects the ranks within one replica group. It stays open when the quorum changes, so that
these ranks can always agree on what to do next.

Creating an NCCL communicator may deadlock while the script uses its own communicators on the same GPU, as
FSDP2 does. A replica group with several ranks therefore postpones the creation until it needs the
communicator, or until a heal blocks the script anyway. It then waits for the GPU to be idle (invariant H8).

If every replica group has one rank, the script has no communicators of its own. When a replica joins or
leaves, the next communicator is then created in the background while training continues. So is a gloo group.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

import msgspec
import torch
from torch.distributed import Work

from ftkit.config import Settings
from ftkit.config.addresses import LOOPBACK
from ftkit.config.values import WILDCARDS
from ftkit.core.model import Quorum, Record
from ftkit.core.plane import Plane, plane_of
from ftkit.errors import Aborted, GroupError
from ftkit.groups.ballots import BallotBox
from ftkit.groups.base import ProcessGroup
from ftkit.groups.direct import DirectWork, is_small
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.mixed_sharding import MixedShardingWork, Part, ShardTable
from ftkit.groups.nccl import ProcessGroupNCCL
from ftkit.groups.quantized import Codec, QuantizedWork
from ftkit.groups.rendezvous import Attempt
from ftkit.runtime.state.digest import WRAP
from ftkit.telemetry.logs import plain
from transport.state.boxes import Box
from transport.threadpool import Task, ThreadPool

logger = logging.getLogger(__name__)

_FORMS_S = 1.0
"""How many seconds `abort` waits for a process group whose rendezvous is still running."""

_PREPARATIONS = 2
"""How many attempts in a row may fail to create the next process group in the background.

After that, training pauses while the group is created. An attempt fails, for example, if the GPU lacks the
memory for two communicators.
"""

_ANY_TIME = nullcontext()
_SOURCE = re.compile(r"\[/[^\]]*\.(cc|cpp|h):\d+\] ")
LAST_WORK_S = 5.0
"""The maximum number of seconds to wait for aborted work to finish. It normally takes milliseconds."""


class Connections:
    """All connections between one rank and its peers."""

    def __init__(self, settings: Settings, data: ProcessGroup, boxes: Callable[[], list[Box]] = list) -> None:
        """Set up the connections, without contacting any other process yet.

        `data` is the process group for gradients. The commit votes use a separate channel, a `BallotBox`.
        `boxes` is a function that returns the slices of the model that this rank holds.
        """
        self._boxes = boxes
        self.shard_table: ShardTable | None = None
        """A table of which rank holds which slice of each parameter.

        It is needed only if the replica groups shard the model differently. Otherwise it is None.
        """
        self.copies = 1
        """The size of this group if its ranks hold copies of the model, and otherwise 1; see `Copies`."""
        self._settings = settings
        self._bind = settings.bind
        self.data = data
        self.votes = self._box()
        self.group_votes: BallotBox | None = None
        """The channel to the other ranks of this group, open from `connect_group` until `close`."""
        self._group_store = ""
        self._group_data: ProcessGroup | None = None
        """The process group of `sum_in_group`, which creates it."""
        self._of_loaders: BallotBox | None = None
        """The channel of `gather_aside`, which creates it."""
        self.pool = ThreadPool()
        """The threads for background work."""
        self._forming: Task | None = None
        self._form_error: Exception | None = None
        self._postponed: Callable[[], None] | None = None
        """The postponed call that creates the NCCL process group once the GPU is idle, or None."""
        self._forming_since: float | None = None
        self._launching_since: float | None = None
        self._ahead: dict[int, BallotBox] = {}
        """The connections that were opened in advance for the next set of replicas (quorum), by quorum id.

        They are opened in the background while training continues. They will carry the commit votes.
        """
        self._prepared: dict[int, Attempt] = {}
        """The attempts to create the process groups of upcoming quorums in the background, by quorum id."""
        self._failed_preparations = 0
        self._newest_met = 0
        """The id of the newest quorum to whose members this rank has connected in advance."""
        self._previous: BallotBox | None = None
        """The connection that carried the commit votes before the set of replicas changed.

        It stays open for a while, because a slower replica may still be reading the last vote.
        """
        self._meetings: list[Task] = []
        """The background tasks that connect to the next set of replicas.

        There can be several, because the planned set may change while a task is still running.
        """
        self._lock = threading.Lock()
        self._aborted: str | None = "not configured yet"

    def _box(self) -> BallotBox:
        return BallotBox(timeout_s=self._settings.collective_timeout, hostname=self.host())

    def host(self) -> str:
        """Return the address to listen on, or "" if the network route to the peers determines it."""
        return "" if self._bind in WILDCARDS else self._bind

    def move(self, bind: str) -> None:
        """Accept the connections of later quorums on another address."""
        self._bind = bind

    # -- the ranks of this group -----------------------------------------------------------------------

    def connect_group(self, store: str) -> None:
        """Connect to this replica group's other ranks through `store`, if not connected yet.

        A rank may need much longer than the others for its setup, for example with a cold cache. Raise
        GroupError if one has not arrived within `quorum_timeout`.
        """
        settings = self._settings
        if settings.group_world_size == 1 or self.group_votes is not None:
            return
        host = LOOPBACK if settings.is_on_one_host else self.host()
        self.group_votes = BallotBox(timeout_s=settings.quorum_timeout, hostname=host)
        self._group_store = store
        place = (settings.group_rank, settings.group_world_size)
        limit_s = settings.quorum_timeout
        try:
            self.group_votes.configure(store, f"{settings.job}/group_votes", *place, timeout_s=limit_s)
        except GroupError as error:
            raise type(error)(
                f"a rank of {settings.replica_id} has exited, or has not finished its setup within "
                f"{limit_s:g} s (quorum_timeout): {error}"
            ) from None

    def agree(self, numbers: list[int], *, timeout_s: float | None = None) -> list[int]:
        """All-reduce `numbers` with MAX within this replica group. Raise GroupError if a rank has exited."""
        return numbers if self.group_votes is None else self.group_votes.highest(numbers, timeout_s=timeout_s)

    def gather(self, number: int) -> list[int]:
        """All-gather a non-negative integer within this group. Raise GroupError if a rank has exited."""
        return [number] if self.group_votes is None else gather_integers(self.group_votes, number)

    def gather_aside(self, payload: bytes) -> list[bytes]:
        """All-gather bytes within this connected group, over a channel that the salvager does not use."""
        settings = self._settings
        if self.group_votes is None:
            return [payload]
        if self._of_loaders is None:
            limit_s = settings.quorum_timeout
            host = LOOPBACK if settings.is_on_one_host else self.host()
            self._of_loaders = BallotBox(timeout_s=limit_s, hostname=host)
            place = (settings.group_rank, settings.group_world_size)
            self._of_loaders.configure(
                self._group_store, f"{settings.job}/loaders", *place, timeout_s=limit_s
            )
        return self._of_loaders.all_gather(payload)

    def sum_in_group(self, tensors: Sequence[torch.Tensor]) -> None:
        """All-reduce tensors in place within this group. Raise GroupError if a rank has exited."""
        settings = self._settings
        if self._group_data is None:
            limit = settings.quorum_timeout
            device = tensors[0].device
            if device.type == "cuda":
                self._group_data = ProcessGroupNCCL(timeout_s=limit, device=device)
            else:
                host = LOOPBACK if settings.is_on_one_host else self.host()
                self._group_data = ProcessGroupGloo(timeout_s=limit, hostname=host)
            place = (settings.group_rank, settings.group_world_size)
            self._group_data.configure(
                self._group_store, f"{settings.job}/group_data", *place, timeout_s=limit
            )
        for work in [self._group_data.allreduce(tensor) for tensor in tensors]:
            work.wait()

    # -- the members of a quorum -----------------------------------------------------------------------

    def allow_meeting(self) -> None:
        """Reset the aborted flag, so that `meet` can connect to a new set of replicas.

        A later `abort` sets the flag again. That cancels `meet`, even if `meet` has not started yet.
        """
        with self._lock:
            self._aborted = None

    def meet(self, quorum: Quorum, records: Mapping[str, Record]) -> None:
        """Open the connection over which a quorum's members agree on whether each step has succeeded.

        If `meet_ahead` has already opened that connection, switch to it.

        Raises:
            Aborted: `abort` was called in the meantime.
            GroupError: the rendezvous failed or took longer than `rendezvous_timeout`.
        """
        with self._lock:  # an abort either happens before this block or aborts the new channel
            self._check()
            ahead = self._ahead.pop(quorum.id, None)
            self.close_previous()
            self._previous = self.votes
            self.votes = self._box() if ahead is None else ahead
        if ahead is None:
            self._configure(self.votes, quorum, records)
            if quorum.after:
                self._prepare(self.votes, quorum, records)  # as the members do in `meet_ahead`
        elif self._newest_met < quorum.id:
            raise GroupError("the members of the quorum did not all connect")
        self.drop_ahead("another quorum was entered", keep=quorum.id)
        self._note_shards(self._place(quorum, records, "votes")[0])
        self._check()

    def _place(self, quorum: Quorum, records: Mapping[str, Record], purpose: str) -> tuple[Plane, str, str]:
        """Return what this rank needs for a rendezvous of `quorum`, whose `purpose` is "votes" or "data".

        The result has three items: the set of ranks that this rank connects to across the replica groups, the
        address of the store, and the key prefix in the store.
        """
        plane = plane_of(quorum, records, self._settings.replica_id, self._settings.group_rank, self.copies)
        # A store serves every member of a rendezvous, so each rendezvous uses another member's store. The
        # first member comes last, because it also proposes the quorum and collects the votes.
        turn = 1 + 2 * plane.number + (purpose == "data")
        store = records[quorum.members[turn % len(quorum.members)].replica_id].rendezvous
        return plane, store, f"{self._settings.job}/{quorum.id}/{plane.name}/{purpose}"

    def _configure(self, votes: BallotBox, quorum: Quorum, records: Mapping[str, Record]) -> None:
        plane, store, name = self._place(quorum, records, "votes")
        payload = msgspec.msgpack.encode(self._boxes()) if plane.groups else None
        limit = self._settings.rendezvous_timeout
        votes.configure(store, name, plane.rank, plane.size, timeout_s=limit, payload=payload)

    def _note_shards(self, plane: Plane) -> None:
        """Read which slices each rank holds, if the replica groups shard the model differently."""
        self.shard_table = None
        if plane.groups:
            try:
                boxes = [msgspec.msgpack.decode(part, type=list[Box]) for part in self.votes.payloads]
                self.shard_table = ShardTable(plane, boxes)
            except msgspec.MsgspecError as error:
                raise GroupError(f"a replica sent an invalid description of its shards: {error}") from error

    @property
    def represents(self) -> bool:
        """Whether this rank contributes its replica group's value to a collective.

        Normally every rank does. If the groups shard the model differently, all their ranks share one
        collective. Only one rank per group then contributes, so that each group counts once.
        """
        return self.shard_table is None or self.shard_table.plane.represents

    def add_up(self, number: int) -> int:
        """Add up the partial hashes (`number`) of the ranks in this replica group.

        The sum is taken modulo `WRAP`. A sum of 0 is returned as 1. All ranks of all replica groups must call
        this method.
        """
        assert self.shard_table is not None, "only replicas that shard differently call this"
        plane = self.shard_table.plane
        numbers = gather_integers(self.votes, number)
        return sum(numbers[place] for place in plane.groups[plane.group]) % WRAP or 1

    def meet_ahead(self, quorum: Quorum, records: Mapping[str, Record]) -> None:
        """Connect to the members of the next quorum while the current quorum is still training.

        Raises GroupError if a member is missing, or if the process group could not be prepared.
        """
        votes = self._box()
        with self._lock:
            self._ahead[quorum.id] = votes
        self._configure(votes, quorum, records)
        self._prepare(votes, quorum, records)
        self._newest_met = max(self._newest_met, quorum.id)

    @property
    def prepares(self) -> bool:
        """Whether this rank can create the next process group while it trains with the current one."""
        may_try = not self.shares_device and self._failed_preparations < _PREPARATIONS
        return may_try and self.data.has_room_for_next()

    def _prepare(self, votes: BallotBox, quorum: Quorum, records: Mapping[str, Record]) -> None:
        """Create the process group for the next quorum while training continues.

        The replicas first meet in a barrier. The group is created only if all of them can create it early.
        """
        (is_refused,) = votes.highest([not self.prepares])
        plane, store, name = self._place(quorum, records, "data")
        if is_refused or plane.size == 1:  # a single member never waits for its process group
            return
        self._wait_formed()
        limit = self._settings.rendezvous_timeout
        with self._lock:  # an abort either happens before this block or discards the attempt
            if not votes.configured:
                raise Aborted(f"quorum {quorum.id} was aborted")
            attempt = self.data.prepare(store, name, plane.rank, plane.size, timeout_s=limit)
            self._prepared[quorum.id] = attempt
        try:
            attempt.result()
        except Exception as error:
            why = first_line(error)
            if not isinstance(error, Aborted):
                self._failed_preparations += 1
                logger.warning(
                    "could not create the process group for the next quorum (id %d) in the background: %s",
                    quorum.id,
                    why,
                )
            votes.abort(why)  # a joining replica must not wait for this member
            self._discard(quorum.id, why)
            if isinstance(error, GroupError):
                raise
            raise GroupError(why) from error

    def _discard(self, quorum_id: int, why: str) -> None:
        """Abort and free the process group that was prepared for a quorum, if there is one."""
        with self._lock:
            attempt = self._prepared.pop(quorum_id, None)
        if attempt is not None:
            attempt.discard(why)

    def beside(self, work: Callable[[], None]) -> None:
        """Run `work`, the rendezvous for an upcoming quorum, on a background thread.

        `close` waits for that thread. A thread that is still inside torch's native code at exit would crash
        the process.
        """
        under_way = [task for task in self._meetings if not task.wait(0)]
        self._meetings = [*under_way, self.pool.start(work, "ftkit-meet")]

    def is_ready(self, quorum_id: int) -> bool:
        """Return True if all members of an upcoming quorum have connected and are still connected."""
        votes = self._ahead.get(quorum_id)
        return votes is not None and votes.configured and self._newest_met >= quorum_id

    def abort_ahead(self, quorum_id: int, why: str) -> None:
        """Abort the connection that was opened in advance for the quorum `quorum_id`.

        That planned set of replicas has failed before this rank could switch to it. Any thread may call this
        method.
        """
        votes = self._ahead.get(quorum_id)
        if votes is not None:
            votes.abort(why)
        self._discard(quorum_id, why)

    def drop_ahead(self, why: str, *, keep: int = 0) -> None:
        """Close all connections that were opened in advance. Keep the process group of quorum `keep`."""
        with self._lock:
            dropped = self._ahead
            self._ahead = {}
        for votes in dropped.values():
            votes.abort(why)
            votes.close()
        self._discard_all(why, keep=keep)

    def _discard_all(self, why: str, *, keep: int = 0) -> None:
        with self._lock:
            numbers = self._prepared.keys() - {keep}
        for quorum_id in numbers:
            self._discard(quorum_id, why)

    def close_previous(self) -> None:
        """Close the connection that carried the commit votes before the set of replicas changed.

        Call this only when all replicas have switched to the new connection.
        """
        before = self._previous
        self._previous = None
        if before is not None:
            before.close()

    def form(self, quorum: Quorum, records: Mapping[str, Record]) -> None:
        """Create the process group for gradients in the background. The first all-reduce waits for it.

        If `meet_ahead` has already created the group, switch to it immediately. If the script may be using
        NCCL on the same GPU (`shares_device`), postpone the creation until `formed` is called.
        """
        plane, store, name = self._place(quorum, records, "data")
        limit = self._settings.rendezvous_timeout
        if self.shares_device:  # the peers arrive at the end of their backward pass, as for an all-reduce
            limit += self._settings.collective_timeout

        def work() -> None:
            try:
                self.data.configure(store, name, plane.rank, plane.size, timeout_s=limit)
            except Exception as error:  # re-raised by the first all-reduce
                self._form_error = error

        self._wait_formed()
        self._form_error = None
        self._failed_preparations = 0
        if self._adopt(quorum.id):
            return
        if not self.shares_device:
            self._forming = self.pool.start(work, "ftkit-form")
            return
        self._postponed = work
        if self.data.configured:  # after a planned change, which happens between two steps
            with self.script_waits():
                self.data.wait_for_device()
                self.data.abort("another quorum was entered")

    def _adopt(self, quorum_id: int) -> bool:
        """Switch to the process group that was prepared for a quorum. Return False if there is none."""
        attempt = self._prepared.get(quorum_id)
        if attempt is None:
            return False
        try:
            self.data.adopt(attempt)
        except GroupError as error:  # re-raised by the first all-reduce
            self._form_error = error
        with self._lock:
            self._prepared.pop(quorum_id, None)
        return True

    @property
    def shares_device(self) -> bool:
        """Whether ftkit and the training script may both run NCCL collectives on this rank's GPU."""
        return not self.data.takes_host_tensors and self._settings.group_world_size > 1

    def script_waits(self) -> AbstractContextManager[None]:
        """Mark a `with` block in which the script does not use NCCL. ftkit can safely abort NCCL there."""
        return self.data.script_waits() if self.shares_device else _ANY_TIME

    @property
    def is_postponed(self) -> bool:
        """Whether the process group does not exist yet, and the next call of `formed` creates it."""
        return self._postponed is not None

    def waiting_since(self) -> list[float | None]:
        """Return since when a thread has been blocked by the process group, and by each vote; see `Waits`.

        A thread blocks while the group forms. That wait ends when the group has formed, even if a signal
        handler still blocks the thread. With NCCL, a launch can block too, inside a native call (H1). A group
        of copies counts as waiting only if all its ranks wait, so its own exchanges count too.
        """
        forming = self._forming
        blocked = self._launching_since if forming is None or forming.has_ended else self._forming_since
        boxes = (self.votes, self.group_votes if self.copies > 1 else None)
        return [blocked, *(box.waiting_since() for box in boxes if box is not None)]

    def _wait_formed(self) -> None:
        if self._forming is not None and not self._forming.has_ended:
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
        """Start an in-place all-reduce of a tensor, after waiting for the process group to form.

        With a `codec`, the tensor is sent quantized. The dequantized values are then written to `sent`.
        `parts` lists the parameter shards that the tensor contains. That list is needed if the replica groups
        shard the model differently.
        """
        data = self.formed()
        self._launching_since = None if data.takes_host_tensors else time.monotonic()
        try:
            if self.shard_table is not None and parts:
                return MixedShardingWork(data, tensor, self.shard_table, parts)
            # the callers of other reductions may need a future
            if is_bucket and codec is None and is_small(tensor, data):
                return DirectWork(data, tensor)
            return data.allreduce(tensor) if codec is None else QuantizedWork(data, tensor, codec, sent)
        finally:
            self._launching_since = None

    def formed(self) -> ProcessGroup:
        """Return the process group for gradients once it is ready, or raise the error from its creation.

        If the creation was postponed (`is_postponed`), this call starts it, and must run on the script's
        thread. All ranks of the replica group must call it at the same point in the script. Otherwise, NCCL
        may deadlock (invariant H8).
        """
        if self._postponed is not None:
            with self.script_waits():
                self.begin_forming()
                return self.formed()
        if self._forming is not None and not self._forming.has_ended:
            self._await_forming()
        if self._form_error is not None:
            raise self._form_error
        return self.data

    def begin_forming(self) -> None:
        """Start a postponed creation of the process group, under the conditions of `formed`.

        The script must not run until `await_forming` has returned. Raise Aborted if the quorum has ended.
        """
        if self._postponed is not None:
            with self.script_waits():
                self.data.wait_for_device()
                with self._lock:  # an abort either happens before this block or aborts the new group
                    self._check()
                    self._forming = self.pool.start(self._postponed, "ftkit-form")
                    self._postponed = None

    def await_forming(self) -> None:
        """Wait for the end of `begin_forming`. The first all-reduce raises its error."""
        if self.shares_device:
            with self.script_waits():
                self._await_forming()

    def _await_forming(self) -> None:
        self._forming_since = time.monotonic()
        try:
            self._wait_formed()
        finally:
            self._forming_since = None

    def _check(self) -> None:
        if self._aborted is not None:
            raise Aborted(self._aborted)

    def is_missed_before(self) -> bool:
        """Detect and break a deadlock between the old and the new connection for commit votes.

        Another replica may still be waiting on the old connection after this rank has switched to the new
        one. In that case, abort the old connection and return True. Any thread may call this method.
        """
        before = self._previous
        if before is None or not before.is_missed(1):
            return False
        before.abort("the other replicas are in the next quorum")
        return True

    def abort(self, why: str, *, is_due: Callable[[], bool] = lambda: True) -> None:
        """Abort all running collectives and rendezvous, unless `is_due` returns False.

        When this method returns, no collective writes to a tensor any more. Any thread may call it.
        """
        with self._lock:
            if not is_due():
                return
            self._aborted = self._aborted or why
            votes = self.votes
        votes.abort(why)
        self._discard_all(why)  # this comes first, so that `form` cannot adopt a group after the abort
        forming = self._forming
        until = time.monotonic() + _FORMS_S
        self.data.abort(why)
        while forming is not None and not forming.wait(0.005) and time.monotonic() < until:
            self.data.abort(why)  # the first abort may have come before the group started to form
        for quorum_id in tuple(self._ahead):
            self.abort_ahead(quorum_id, why)

    def close(self) -> None:
        """Close all connections and stop the background threads."""
        self.drop_ahead("the rank is shutting down")
        self.close_previous()
        self.votes.close()
        self.data.close()
        for within in (self.group_votes, self._of_loaders, self._group_data):
            if within is not None:
                within.close()
        self._wait_formed()
        for meeting in self._meetings:
            meeting.wait(LAST_WORK_S)
        self.pool.close()


def gather_integers(votes: BallotBox, number: int) -> list[int]:
    """All-gather a non-negative integer over the connection `votes`. The result is in rank order."""
    return votes.highest([number * (rank == votes.rank) for rank in range(votes.size)])


def first_line(error: BaseException) -> str:
    """Return the first line of an error message, without torch's source locations, advice and C++ stack."""
    lines = str(error).strip().splitlines()
    if not lines:
        return type(error).__name__
    text = _SOURCE.sub("", lines[0]).partition(" This is typically caused by")[0]
    return plain(text.strip()[:300]) or type(error).__name__
