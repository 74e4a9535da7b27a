"""Take snapshots: frequent checkpoints that stay on the group's hosts, with a copy on the next host.

A snapshot has two stages, and a vote ends each (`core/snapshots.py`). First each rank writes its part, as it
writes its share of a stored checkpoint. Then a rank of the next host downloads that part. A failure never
stops training, and a snapshot never replaces a stored checkpoint (invariant S4).
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial

from msgspec.structs import replace

from ftkit.checkpoint.finite import describe
from ftkit.checkpoint.leftovers import describe_leftovers, locked
from ftkit.checkpoint.limits import GLANCE_S, LEAST_S
from ftkit.checkpoint.manifest import CheckpointManifest, rank_name
from ftkit.checkpoint.parts import HostParts
from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import Checkpoint, CheckpointStore, checkpoint_name
from ftkit.config.scrub import scrub
from ftkit.core.checkpoints import SaveSchedule
from ftkit.core.model import Quorum, Record
from ftkit.core.rank import Phase
from ftkit.core.snapshots import Cycle, NewestSnapshot, SnapshotStage, copied_parts, writers_of
from ftkit.errors import CheckpointError, ConfigError, StorageError
from ftkit.runtime.checkpoints.attempt import Directory
from ftkit.runtime.checkpoints.contents import Contents, Reason, version_of
from ftkit.runtime.checkpoints.hosts import GROUP, STORED, WRITERS, Hosts
from ftkit.runtime.checkpoints.saver import Saver
from ftkit.runtime.checkpoints.staging import Staging
from ftkit.runtime.feature import Feature, Numbers, SaveStatus
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.garbage import rare_collections

logger = logging.getLogger(__name__)

_POLL_S = 0.02


class Snapshots(Feature):
    """One rank's snapshots. The feature must come before `Checkpointer`, whose schedule it reads."""

    def __init__(
        self,
        directory: Directory,
        quorums: Quorums,
        contents: Contents,
        saver: Saver,
        schedule: SaveSchedule,
        stalling: Callable[[], AbstractContextManager[None]],
    ) -> None:
        settings = self._settings = directory.settings
        assert settings.snapshot_dir is not None, "the setting has asked for this feature"
        self._directory = directory
        self._quorums = quorums
        self._contents = contents
        self._saver = saver
        self._schedule = schedule
        self._stalling = stalling
        self._parts = HostParts(settings.snapshot_dir, directory.store.location, settings.replica_id)
        self._in_use = ExitStack()
        self._occupy()
        self._has_looked = False
        self._hosts = Hosts(self._parts, quorums, contents)
        self._cycle = Cycle(settings.snapshot_interval)
        self._transport = self._hosts.listen() if settings.group_world_size > 1 else None
        self._addresses: list[str] = []
        """Where each rank serves its part, if the group has several hosts."""
        self._thread = threading.Thread()
        self._has_failed = False
        self._given_up = threading.Event()
        """Set when another rank has failed at this snapshot, or when this rank exits."""
        self._has_fitted = False
        """Whether all ranks have once found room for a snapshot."""
        self._kept_bytes = 0
        """The memory that the process has kept from the last copy. A checkpoint may be using its own."""
        self._report = NewestSnapshot()
        self._staged = threading.Event()
        self._staged.set()
        self._unstable: set[str] = set()
        self._previous: CheckpointManifest | None = None
        """This rank's last finite part, which tells a new infinity from one that is there on purpose."""

    def _occupy(self) -> None:
        with suppress(OSError, StorageError):  # The first snapshot reports an unusable directory.
            self._parts.require_answer(GLANCE_S)
            self._in_use.enter_context(locked(self._parts.root))

    def find(self, stored: Checkpoint | None, least_step: int) -> tuple[CheckpointStore, Checkpoint] | None:
        """Return this rank's part of the snapshot to resume from; see `Hosts.find`."""
        if self._contents.local is not None:
            raise ConfigError("snapshot_dir does not work with DiLoCo or LocalSGD; use checkpoint_interval")
        self._schedule.requested |= stored is None  # A snapshot counts only beside a stored checkpoint (S3).
        if self._parts.follow(self._directory.store.location):
            self._occupy()
        with suppress(OSError):  # Unlike a directory that hangs, one that fails has no snapshot to lose.
            self._parts.require_answer(LEAST_S)
        self._warn_of_leftovers()
        found = self._hosts.find(stored, least_step)
        if found is not None:
            self._cycle.complete = version_of(found[1])
        return found

    def _warn_of_leftovers(self) -> None:
        names = self._hosts.names
        rank = self._settings.group_rank
        looks = not self._has_looked and names.index(names[rank]) == rank
        self._has_looked = True
        if looks and (text := describe_leftovers(self._parts.root)):
            logger.warning("%s", text)

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Let the copy of the tensors end, because a heal may follow."""
        self._staged.wait()

    def save_status(self) -> SaveStatus:
        """Return whether a snapshot is due."""
        return SaveStatus.DUE if self._cycle.stage is SnapshotStage.DUE else SaveStatus.NONE

    def before_step(self) -> None:
        """Begin a snapshot that is due, unless a stored checkpoint begins in this step."""
        rank = self._quorums.rank
        if self._cycle.stage is not SnapshotStage.DUE or self._schedule.due:
            return
        if rank.phase is Phase.READY and rank.role.may_serve and not rank.loop.place:
            self._cycle.begin(rank.version, time.monotonic())
            self._has_failed = False
            self._given_up.clear()
            with self._stalling():
                self._attempt(self._begin)

    @rare_collections()
    def _begin(self) -> None:
        if self._transport is not None and not self._addresses and len(set(self._hosts.names)) > 1:
            self._addresses = self._hosts.gather(self._transport.address, str)
        writers = writers_of(self._hosts.names, self._settings.group_rank, are_copies=self._are_copies)
        share = None
        try:
            share = self._plan(writers)
            self._warn_of_leftovers()  # A joiner has not called `find`.
        finally:
            # The first copy takes memory for good, so no rank begins it before all have found room.
            self._has_fitted = self._has_fitted or all(self._hosts.gather(share is not None, bool))
        if not self._has_fitted:  # The rank that has failed reports the reason.
            return
        staging = Staging(share, self._contents.trained(), self._unstable)
        self._kept_bytes = share.nbytes
        info = self._contents.describe(Reason.PERIODIC)
        info |= {GROUP: self._hosts.group, STORED: self._saver.saved, WRITERS: writers}
        self._staged.clear()
        self._start(partial(self._write, share, staging, info, writers[0]))

    @property
    def _are_copies(self) -> bool:
        return self._contents.place(self._settings)[1] == 1

    def _plan(self, writers: list[int]) -> Share:
        """Return what this rank writes, or raise `StorageError` if its host lacks the room. Copy nothing."""
        own = self._contents.own
        hosts = self._hosts.names
        rank = self._settings.group_rank
        with self._contents.to_save(self._quorums.connections.group_votes) as (state, differing):
            share = Share(
                state,
                writer=writers.index(rank),
                writers=len(writers),
                learned=self._contents.learned(),
                own=None if own is None else (own.owner, own.save()),
                differing=differing,
                name=rank_name(rank, len(hosts)),
            )
        num_ranks = hosts.count(hosts[rank])
        files = (4 if self._addresses else 2) * share.nbytes  # old and new, also for the previous host
        self._parts.require_answer(GLANCE_S)
        if not self._has_fitted:  # The leftovers of an earlier start may take the memory.
            self._parts.keep_only([self._cycle.complete])
        self._parts.require_room(num_ranks * files, num_ranks * max(0, share.nbytes - self._kept_bytes))
        return share

    def _start(self, work: Callable[[], None]) -> None:
        self._thread = threading.Thread(
            target=self._attempt, args=(work,), name="ftkit-snapshot", daemon=True
        )
        self._thread.start()

    def _attempt(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self._has_failed = True
            text = "could not take the snapshot of step %d, so a restart loads an older state: %s"
            logger.error(text, self._cycle.current.step, error)
            self._report = replace(self._report, error=scrub(first_line(error)))
            self._quorums.tell_keeper(self._report)

    def _write(self, share: Share, staging: Staging, info: Mapping[str, object], number: int) -> None:
        version = self._cycle.current
        folder = self._parts.path(version, number)
        try:
            self._unstable |= (changed := staging.finish())
        finally:
            self._staged.set()
        try:
            if changed:
                raise CheckpointError(f"{min(changed)} changed within a step; the next one copies it earlier")
            if self._transport is not None:
                self._transport.withdraw(keep=False)
            self._parts.keep_only([self._cycle.complete, version])
            self._parts.make_folder(version)
            store, name = CheckpointStore(folder), checkpoint_name(version.step, "0")
            receipt = store.write(name, share)
        finally:
            share.release()
        receipts = [receipt]
        until = time.monotonic() + self._settings.heal_timeout
        while len(receipts) < share.writers and time.monotonic() < until:  # `commit` reports a missing one.
            if share.writer or self._given_up.wait(_POLL_S):  # The first writer completes the part.
                return
            receipts = store.receipts(name)
        lineage = self._directory.lineage()
        part = store.commit(
            name, receipts, info=info, number=version.epoch, lineage=lineage, previous=self._previous
        )
        assert part is not None, "nothing can forbid this commit"
        if part.non_finite:
            raise CheckpointError(f"the state has {describe(part.non_finite)}")
        self._previous = part.manifest
        if self._transport is not None and self._addresses:
            self._transport.publish_folder(str(version.step), folder)

    def _copy(self) -> None:
        for part in copied_parts(self._hosts.names, self._settings.group_rank, are_copies=self._are_copies):
            self._hosts.download(self._addresses[part], self._cycle.current, part)

    def before_ballot(self) -> None:
        """Wait until the tensors are copied, because the optimizer is about to change them."""
        if not self._staged.is_set():
            with self._stalling():
                self._staged.wait()

    def ballot(self) -> Numbers:
        """Return this rank's status. All groups stall in the same steps, but each fails by itself."""
        numbers = self._cycle.ballot(time.monotonic(), busy=self._thread.is_alive())
        return Numbers(job=numbers, group=[self._has_failed])  # The thread sets the flag before it ends.

    def read_ballot(self, reduced: Numbers) -> None:
        """Go on to the next stage if all ranks have ended this one."""
        if reduced.group[0]:
            self._given_up.set()
        ended = self._cycle.count(reduced.job, time.monotonic(), failed=bool(reduced.group[0]))
        if ended is SnapshotStage.WRITING and self._addresses:
            self._start(self._copy)
        elif ended is SnapshotStage.COPYING:
            self._quorums.record("snapshot", saved=self._cycle.complete.step)
            self._report = NewestSnapshot(step=self._cycle.complete.step, time=time.time())
            self._quorums.tell_keeper(self._report)

    def close(self) -> None:
        """Stop serving. Free the host's memory if the state is in storage, or with peers that train on.

        Only the host's last rank deletes the snapshots, because another rank may still be writing.
        """
        self._given_up.set()
        if self._thread.is_alive() and self._cycle.stage is SnapshotStage.WRITING:
            self._thread.join(self._settings.timeout)
        if self._transport is not None:
            self._transport.close()
        self._in_use.close()
        rank = self._quorums.rank
        if rank.version.step > 0 and (
            self._saver.saved >= rank.version or (rank.planned and not rank.all_leave)
        ):
            with suppress(OSError, StorageError):
                self._parts.require_answer(GLANCE_S)
                self._parts.clear_if_unused()
