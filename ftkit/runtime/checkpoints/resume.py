"""Load the newest checkpoint, unless a running replica has a newer state.

All replicas in the quorum (the set of replicas that train together) read the checkpoint. They then form a new
quorum, just as they do when a script loads its own checkpoint before its first step.

The new quorum continues from the newest state that any member holds (invariant I4). Its id is higher than all
quorum ids from before the checkpoint (invariant I9).
"""

from __future__ import annotations

import logging
import math
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial

from ftkit.checkpoint.limits import GLANCE_S, limited
from ftkit.checkpoint.manifest import OF_RANK, rank_name
from ftkit.checkpoint.storage import redact
from ftkit.checkpoint.store import Checkpoint, CheckpointStore, mismatch
from ftkit.config import is_set
from ftkit.core.checkpoints import has_no_state, is_newer
from ftkit.core.model import BROKEN, Version
from ftkit.errors import (
    Aborted,
    CheckpointTooNew,
    ConfigError,
    FtkitError,
    GroupError,
    JobMismatch,
    NoUsableCheckpoint,
    StorageError,
)
from ftkit.runtime.checkpoints.attempt import Directory
from ftkit.runtime.checkpoints.contents import Contents, Reason, version_of
from ftkit.runtime.checkpoints.probe import probe
from ftkit.runtime.checkpoints.saver import Saver
from ftkit.runtime.checkpoints.snapshots import Snapshots
from ftkit.runtime.checkpoints.source import choose, open_source
from ftkit.runtime.checkpoints.switch import Switch
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.garbage import rare_collections
from ftkit.runtime.state.tree import memory_of
from transport import StateMismatch, UnsupportedState
from transport.state.match import Examples
from transport.state.tree import flatten

logger = logging.getLogger(__name__)

LOOK_S = 5.0
"""The timeout for listing the checkpoints while the job is already running, in seconds.

A running job lists them to find out whether one is newer than the state in memory.
"""
_ADVICE = ". Count with manager.epochs() or manager.steps(), and not with a local counter"
_OWN_WEIGHTS = (
    "it was written by another number of ranks, each of which has trained its own %s. Resume with that "
    "number, or pass --accept-changes to give all ranks the first one's"
)
_OTHER_SIZE = (
    "the checkpoint %s was written by another number of ranks, whose states differed. All ranks continue "
    "from the state of the first one"
)


class Resumer:
    """Loads a checkpoint if the replicas do not have a newer state in memory.

    The public methods run collectives, so all replicas must call them together.
    """

    def __init__(
        self,
        directory: Directory,
        quorums: Quorums,
        contents: Contents,
        saver: Saver,
        snapshots: Snapshots | None,
    ) -> None:
        self._directory = directory
        self._store = directory.store
        self._settings = directory.settings
        is_spent = directory.training > 0 and is_set("resume_from")  # The variable is for the first training.
        self._resume_from = None if is_spent else self._settings.resume_from
        self._source: CheckpointStore | None = None
        """The store for `resume_from`. If a mount hangs, `resume` opens it, because a joiner needs none."""
        if self._store.is_located:
            with suppress(StorageError), limited(GLANCE_S):
                self._source = open_source(self._store, self._resume_from)
        self._quorums = quorums
        self._contents = contents
        self._saver = saver
        self._snapshots = snapshots
        self.loaded: Checkpoint | None = None
        """The checkpoint that this rank has loaded last."""
        self.is_branch = False
        """Whether that checkpoint is from `resume_from`, and not from the job's own directory."""
        self._own: dict[str, bytes] = {}
        """What each replica has saved for itself in the checkpoint that was read last."""
        self.may_overshoot = False
        """Whether the first step after resuming from `loaded` may be one step too many.

        The reason is that the checkpoint may already hold the script's last step. The value is the same on
        all ranks of the replica group.
        """
        self._has_partial_copy = False
        self._compared = BROKEN
        """The version that the in-memory state had when this rank last checked for a newer checkpoint.

        `resume` sets this value, so that `is_outdated` need not list the checkpoints again for the same
        version.
        """

    def replace_partial_copy(self) -> bool:
        """Return whether a checkpoint exists, and if so, insist on loading it unless a peer sends its state.

        A spare calls this if a download has overwritten some of its tensors, and no peer is left to send the
        rest. The spare then reports itself as untrained, but must not train from those tensors.
        """
        exists = self._resume_from is not None or self._newest() > BROKEN
        self._has_partial_copy |= exists
        return exists

    def is_outdated(self, version: Version, *, looks: bool) -> bool:
        """Return whether storage has a checkpoint that is newer than `version`, the state in memory.

        For example, the current replicas may have been suspended for a while. Other replicas kept training,
        wrote a checkpoint and then died.

        Only a rank that passes `looks=True` lists the checkpoints. All ranks get the same result.
        """
        newest = self._newest() if looks and version != self._compared else BROKEN
        return bool(self._everyone(is_newer(newest, version), self._settings.timeout + LOOK_S))

    def _newest(self) -> Version:
        """Return the version of the newest usable checkpoint, or `BROKEN` if none is found in time."""
        found = [BROKEN]

        def look() -> None:
            with suppress(FtkitError):  # A storage failure must not stop a running job.
                newest = choose(self._store)
                if newest is not None and (newest.is_good if self._resume_from else not newest.problem):
                    found.append(version_of(newest))

        self._quorums.connections.pool.start(look, "ftkit-checkpoint-look").wait(LOOK_S)
        return max(found)

    def resume(self, version: Version, *, leads: bool) -> None:
        """Lock the checkpoint directory for this job, and load the newest checkpoint.

        `version` identifies the state that the replicas have in memory. Nothing is loaded if that state is at
        a later step than the checkpoint.

        Raises:
            CheckpointError: the directory cannot be read, or its checkpoints cannot be used.
            GroupError: the replicas must form a new quorum. This is normal if the directory has a checkpoint.
        """
        claim = self._directory.claim
        rank = self._quorums.rank
        limit_s = self._settings.heal_timeout
        self._source = self._source or open_source(self._store, self._resume_from)
        is_start = has_no_state(version, claim.token)
        claim.token = self._everyone(claim.propose(), limit_s)
        claim.wait_until_free(self._is_own_token)
        own = choose(self._store)
        if own is not None:
            self._contents.check_job(own, self._store)
        has_been_used = own is not None or self._store.has_been_used()
        store, chosen = self._pick(own, is_used=has_been_used)
        difference = None if chosen is None else self._contents.difference(chosen)
        # Only rank 0 can compare its model, because the other ranks may hold other stages of a pipeline.
        if self._agree(bool(difference) and self._settings.group_rank == 0) and chosen is not None:
            raise mismatch(chosen, store.url, difference or "the model of rank 0 differs")
        if is_start:
            if own is not None:
                self._contents.ownership.check(own, self._store.url)
            if not has_been_used:
                self._refuse_to_start_over(has_other_state=version.step > 0 or store is self._source)
            probe(self._store, lambda number: self._everyone(number, limit_s), leads=leads)
            claim.is_probed = True
        if leads:
            try:
                claim.renew()
                claim.keep(lambda: True)  # The members may read for a long time.
            except StorageError as error:
                logger.error("could not write to the checkpoint_dir: %s", error)
        good = None if chosen is None or chosen.problem else chosen
        is_ahead = version.step > (0 if good is None else good.step)
        if self._load_snapshot(good if store is self._store else None, version.step):
            checkpoint = good
        else:
            checkpoint = None if self._agree(is_ahead) else self._load_newest(store)
        is_first = chosen is None and not has_been_used
        if is_start and checkpoint is None and (leads if is_first else self._settings.group_rank == 0):
            logger.log(
                logging.INFO if is_first else logging.WARNING,
                "training starts from step %d%s, because %s has no %scheckpoint",
                version.step,
                ", which the script has loaded" if version.step > 0 else "",
                store.url,
                "" if chosen is None else "later usable ",
            )
        is_own = store is self._store
        if not is_own and own is not None and checkpoint is not None:
            text = "the checkpoints in %s are not finite, so training goes back to resume_from"
            logger.warning(text, self._store.url)
        # A script that has loaded a later state by itself is taken to continue the directory's training.
        self._directory.origin.set((checkpoint or chosen) if is_own else own, claim.token)
        self._saver.report((checkpoint or good) if is_own else None, publishes=leads)
        is_used = chosen is not None or checkpoint is not None
        if is_used:
            rank.resume(rank.version)
            self._compared = rank.version
        with suppress(StorageError):
            claim.check()  # Another job may have started at the same moment.
        if self._conclude(is_used=is_used, has_loaded=checkpoint is not None):
            raise Aborted("the replicas have resumed from a checkpoint")

    def _conclude(self, *, is_used: bool, has_loaded: bool) -> bool:
        """Return whether `is_used` holds on any replica, and make the replicas heal that may differ.

        A heal converts weights with another memory format (H4). It also completes a state that the script
        has loaded, if a peer has a snapshot of the same step (C6). All questions share one number, because
        ftkit 0.4 exchanges only that one, and only tests it for zero. It exceeds 1 if a replica has loaded.
        """
        rank = self._quorums.rank
        connections = self._quorums.connections
        number = int(is_used)
        holds_state = not self._agree(not has_loaded or rank.version == BROKEN)
        if holds_state:
            number += sum(set(connections.gather(self._contents.memory_format())))
        highest = self._everyone(number, self._settings.heal_timeout)
        if holds_state and number != highest:
            rank.begin_heal()
        elif not holds_state and highest > 1:
            rank.give_way()
        return highest > 0

    def _is_own_token(self, token: int) -> bool:
        """Return whether this job's record in etcd shows that it has held the lock with `token`."""
        quorum = self._quorums.quorum
        last = None if quorum is None else self._directory.membership.unfinished(quorum)
        return last is not None and last.token == token

    def _refuse_to_start_over(self, *, has_other_state: bool) -> None:
        """Raise an error if `checkpoint_dir` is empty, although etcd says that the job has a checkpoint.

        A new directory is intended if the job starts from another state, or if an earlier training of the
        same script has written that checkpoint.
        """
        assert self._quorums.quorum is not None, "a quorum has been joined"
        lost = self._directory.membership.unfinished(self._quorums.quorum)
        may_be_new = has_other_state or self._directory.training > 0 or self._directory.is_trial
        if lost is None or (may_be_new and lost.directory != self._store.location):
            return
        raise NoUsableCheckpoint(
            f"{self._store.url} has no checkpoint, although the job {self._settings.job!r} has saved step "
            f"{lost.step} to {lost.directory or 'its checkpoint_dir'}. Check the path, and that its file "
            f"system is mounted. To start over, run `ftkit delete {self._settings.job}` first, or use "
            "another job name"
        )

    def _pick(self, own: Checkpoint | None, *, is_used: bool) -> tuple[CheckpointStore, Checkpoint | None]:
        """Return the store to load from and its best checkpoint. `own` is the best in `checkpoint_dir`.

        `is_used` means that this directory has a checkpoint, or once had one.
        """
        if not is_used:
            self._store.refuse_renamed()
        if self._source is not None and own is not None and own.non_finite:
            start = choose(self._source)
            return (self._source, start) if start is not None and start.is_good else (self._store, own)
        if self._source is None or is_used:
            return self._store, own
        start = choose(self._source)
        if start is None and not self._source.has_been_used():
            self._source.refuse_renamed()
            self._source.refuse_dcp()
            raise NoUsableCheckpoint(
                f"resume_from={redact(self._settings.resume_from or '')} has no checkpoint"
            )
        return self._source, start

    def _load_snapshot(self, stored: Checkpoint | None, least_step: int) -> bool:
        """Load a snapshot that continues the `stored` checkpoint, and return whether there is one.

        The lineage and the last saved version keep naming the stored checkpoint, which joiners can find.
        """
        found = None if self._snapshots is None else self._snapshots.find(stored, least_step)
        if found is None or stored is None:
            return False
        self._load_newest(*found)
        self._saver.saved = version_of(stored)
        return True

    @rare_collections()
    def _load_newest(self, store: CheckpointStore, snapshot: Checkpoint | None = None) -> Checkpoint | None:
        began = time.monotonic()
        rank = self._quorums.rank
        until = math.inf
        if store is self._source:  # Another job may be writing there, and all ranks must read the same step.
            newest_us = max((math.ceil(one.time * 1e6) for one in store.checkpoints()), default=0)
            until = (1 - self._quorums.connections.agree([-newest_us])[0]) / 1e6
        with self._contents.collect(with_inner=True) as live:
            try:
                flatten(live)
            except UnsupportedState as error:
                raise ConfigError(f"the training state cannot be written to a checkpoint: {error}") from None
            read = partial(self._read, store, live=live)
            found = (
                (snapshot, read(snapshot)) if snapshot else store.resume(read, agree=self._agree, until=until)
            )
            if found is None and self._agree(self._has_partial_copy):
                rank.begin_heal()  # I5
                raise Aborted("the checkpoint that had to replace this spare's partial copy has disappeared")
            if found is None:
                return None
            checkpoint, (switch, stored) = found
            state = switch.convert(stored)
            is_rebuild = self._agree(self._contents.is_rebuild(state))
            self.may_overshoot = self._agree(self._contents.may_overshoot(checkpoint))
            # A branch from `resume_from` is made to differ, so it needs no acceptance.
            self.is_branch = store is self._source
            retunes = self._contents.ownership.accepts_changes or self.is_branch
            try:
                self._contents.load(state, live, is_rebuild=is_rebuild, retunes=retunes)
            except CheckpointTooNew:
                raise
            except FtkitError as error:
                raise mismatch(checkpoint, store.url, error.__cause__ or error) from error
        rank.resume(version_of(checkpoint)._replace(step=switch.step))
        if self._contents.own is not None:
            self._contents.own.load(
                self._own, is_new_rank=self._contents.place(self._settings)[0] >= checkpoint.ranks
            )
        self.loaded, self._saver.saved = checkpoint, version_of(checkpoint)
        seconds = time.monotonic() - began
        self._quorums.progress.healed(0, rank.version)
        self._quorums.record("resumed", bytes=checkpoint.nbytes, seconds=seconds)
        kind = "snapshot" if snapshot else "checkpoint"
        text = f"resumed at step %d from the {kind} %s in %s (%.1f MB in %.2f s)"
        text += ", not from resume_from" if self._source not in (None, store) else ""
        text += _ADVICE if self._contents.local is None and self._contents.loop.is_own() else ""
        logger.warning(text, switch.step, checkpoint.name, store.url, checkpoint.nbytes / 1e6, seconds)
        edits = self._contents.edits
        is_first = rank.plan is None or rank.plan.replica_rank == 0
        may_differ = self._agree(edits is not None and edits.adds_tensors)
        if may_differ and self._settings.init_sync and not is_first:
            rank.begin_heal()  # As at the start of a job, the first replica's initial values count.
        return checkpoint

    def load_result(self) -> bool:
        """Load the final checkpoint without any collective, and return whether there is one."""
        final = choose(self._store)
        if final is None or final.problem or final.info.get("reason") != Reason.FINAL.value:
            return False
        self._contents.record_setup(is_trained=False)
        with self._contents.collect() as live:
            switch, stored = self._read(self._store, final, live)
            state = switch.convert(stored)
            self._contents.load(state, live, is_rebuild=self._contents.is_rebuild(state))
        self._quorums.rank.resume(version_of(final))
        logger.warning("loaded the checkpoint %s, because the peers have finished this training", final.name)
        return True

    def _read(self, store: CheckpointStore, checkpoint: Checkpoint, live: object) -> tuple[Switch, object]:
        """Read a checkpoint and return its state, together with the conversion that it needs.

        `live` is the script's current state. If the checkpoint has the same structure, the data is read
        directly into the tensors of `live`. Otherwise new tensors are allocated.
        """
        rank, ranks = self._contents.place(self._settings)
        if rank == 0 and (difference := self._contents.difference(checkpoint)):
            raise mismatch(checkpoint, store.url, difference)
        self._quorums.rank.begin_heal()
        self._own = store.reader(checkpoint).own(rank % checkpoint.ranks)
        checkpoint = self._for_this_rank(store, checkpoint, live)
        switch = Switch.of(checkpoint, rank if checkpoint.ranks == ranks else 0, live)
        try:
            into = self._contents.destination(checkpoint, switch)
            return switch, store.read(checkpoint, into, rank=rank, ranks=ranks)
        except JobMismatch as error:
            raise mismatch(checkpoint, store.url, error) from None
        except StateMismatch as error:
            if checkpoint.ranks != ranks:  # Only live tensors tell which slices this rank needs.
                raise
            logger.info(
                "the checkpoint does not match this replica's tensors, so it is read into new tensors "
                "and passed to `load_state_dict`: %s",
                error,
            )
            return switch, store.read(
                checkpoint, Examples(self._contents.trained(), into), rank=rank, ranks=ranks
            )

    def _for_this_rank(self, store: CheckpointStore, checkpoint: Checkpoint, live: object) -> Checkpoint:
        """Return the checkpoint with this rank's state, if it has stored differences from the first rank."""
        reader = store.reader(checkpoint)
        rank = self._settings.group_rank
        size = self._settings.group_world_size
        others = reader.manifest.ranks[0].other_ranks()
        if rank_name(rank, size) in others:
            return replace(checkpoint, manifest=reader.of_rank(rank_name(rank, size)))
        if rank == 0 and others.keys() - {rank_name(one, size) for one in range(size)}:
            learned = {*map(memory_of, plain_tensors(self._contents.learned()))}
            own = {leaf.path for leaf in flatten(live)[1] if memory_of(leaf.tensor) in learned}
            stored = (one.tensor for one in reader.manifest.ranks[0].chunks if one.tensor.startswith(OF_RANK))
            lost = own.intersection(name.partition("/")[2] for name in stored)
            if lost and not (self._contents.ownership.accepts_changes or store is self._source):
                raise mismatch(checkpoint, store.url, _OWN_WEIGHTS % min(lost))
            logger.warning(_OTHER_SIZE, checkpoint.name)
        return checkpoint

    def _agree(self, flag: bool) -> bool:
        """Return whether `flag` is true on any rank of this group."""
        return bool(self._quorums.connections.agree([flag])[0])

    def _everyone(self, number: int, timeout_s: float) -> int:
        """Return the maximum of `number` over all ranks of all replicas in the quorum."""
        connections = self._quorums.connections
        failure = None
        try:
            (number,) = connections.votes.highest([number], timeout_s=timeout_s)
        except GroupError as error:
            failure = error
        number, failed = connections.agree([number, failure is not None])
        if failed:
            raise failure or GroupError("another rank of this replica could not reach the other replicas")
        return number
