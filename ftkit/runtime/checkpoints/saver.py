"""Write checkpoints: in the background while training continues, or at once when training has stopped."""

from __future__ import annotations

import hashlib
import logging
import math
import os
import secrets
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from ftkit.checkpoint.finite import describe
from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.manifest import rank_name
from ftkit.checkpoint.retention import KEEP_EVERY
from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import Checkpoint, checkpoint_name
from ftkit.core.checkpoints import SaveSchedule
from ftkit.core.model import BROKEN, Quorum, QuorumMember, Version
from ftkit.errors import CheckpointDirInUse, CheckpointError, GroupError, StorageError
from ftkit.keeper.messages import CheckpointReport
from ftkit.runtime.checkpoints.attempt import Assignment, Directory, SaveAttempt, WriteResult
from ftkit.runtime.checkpoints.contents import DIRECTORY, Collected, Contents, Reason
from ftkit.runtime.checkpoints.staging import Staging, prepare_memory
from ftkit.runtime.checkpoints.switch import INNER
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.garbage import rare_collections
from transport import UnsupportedState

logger = logging.getLogger(__name__)

PATIENCE_S = 3.0
"""How long a blocking save waits for the other replicas to write their parts, in seconds.

The wait is short because a peer may not be saving at all, in which case its part never arrives.
"""
_POLL_S = 0.1
FIRST_PAUSE_S = 0.5
LAST_PAUSE_S = 10.0
"""The shortest and the longest pause between two tries of the last checkpoint before an exit."""


class Saver:
    """Writes the checkpoints of one rank. Storage errors are logged, not raised."""

    def __init__(
        self, directory: Directory, quorums: Quorums, contents: Contents, schedule: SaveSchedule
    ) -> None:
        self._directory = directory
        self._settings = directory.settings
        self._quorums = quorums
        self._contents = contents
        self._schedule = schedule
        self.saved = BROKEN
        """The version of the newest training state that this rank knows to be in a checkpoint."""
        self.saved_at = time.monotonic()
        """When this rank last helped to write a checkpoint, or else when it started."""
        self._whole_s = 0.0
        """An estimate of the seconds that one replica needs to write the whole state."""
        self.unsavable = ""
        """Names a value in the state that no checkpoint can hold."""
        self._is_hopeless = False
        """Whether the last failure has a cause that waiting does not cure."""
        self.has_failed = False
        """Whether the last periodic checkpoint failed on this rank.

        The rank reports the failure to the other replicas in the vote at the end of a step.
        """
        self.diverged: set[str] = set()
        """The ids of the replicas that must not write, because their final state differs from the others'."""
        self._attempt: SaveAttempt | None = None
        self._thread: threading.Thread | None = None
        self._overdue_at = math.inf
        self.staged = threading.Event()
        """An event that is set when no tensors are being copied for a checkpoint.

        Training waits for this event before the optimizer step, which would change the tensors during the
        copy.
        """
        self.staged.set()
        self._unstable: set[str] = set()
        """The names of tensors that the script has changed while a checkpoint was copying them.

        Later checkpoints copy these tensors before the step begins, instead of in the background.
        """
        self._used: set[str] = set()
        """The checkpoint names that this rank has already tried in `save`. A name must not be used twice."""
        self._prepared_in: int | None = None
        """The id of the last quorum for which `warm_up` has done its work."""

    @property
    def is_busy(self) -> bool:
        """Whether a periodic checkpoint is in progress on this rank."""
        return self._thread is not None and self._thread.is_alive()

    def holders(self) -> tuple[QuorumMember, ...]:
        """Return the replicas that can split the writing of one checkpoint among themselves.

        These replicas must have the newest state. They must also shard their tensors over their ranks in the
        same way, so that their parts fit together.
        """
        quorum = self._quorums.quorum
        rank = self._quorums.rank
        assert quorum is not None, "a quorum has been joined"
        assert rank.plan is not None, "the rendezvous has made a plan"
        has_committed = rank.version.epoch == quorum.id
        sources = set(rank.plan.sources)
        entries = [entry for entry in quorum.members if has_committed or entry.replica_id in sources]
        entries = [entry for entry in entries if entry.replica_id not in self.diverged] or entries[:1]
        shardings = self._contents.shardings
        return tuple(
            entry for entry in entries if shardings[entry.replica_id] == shardings[entries[0].replica_id]
        )

    def _prepare(
        self, state: Collected, writers: Sequence[QuorumMember], reason: Reason, salt: str = ""
    ) -> SaveAttempt:
        """Work out which part of `state` this rank writes, and return the `SaveAttempt` that will write it.

        `writers` are the replicas that divide the work. Each of them computes the same name for the
        checkpoint without communicating. A replica that stops before an epoch's head has another state than
        one that stops after it, although their versions are equal. They choose different names, so that one
        of them ends up writing the whole state.
        """
        settings = self._settings
        quorum = self._quorums.quorum
        version = self._quorums.rank.version
        assert quorum is not None, "a quorum has been joined"
        run = self._directory.claim.token
        if reason not in (Reason.PERIODIC, Reason.FINAL) and (place := self._contents.loop.place()):
            salt += f"@{place}"
        key = repr((run, quorum.id, [entry[:2] for entry in writers], reason.value, salt))
        digest = hashlib.blake2b(key.encode(), digest_size=6).hexdigest()
        assignment = Assignment(
            name=checkpoint_name(version.step, digest + Lineage(run).suffix),
            version=version,
            quorum=quorum,
            writers=tuple(writers),
            info={
                **self._contents.describe(reason),
                DIRECTORY: self._directory.store.location,
                KEEP_EVERY: settings.checkpoint_keep_every,
            },
            is_last=reason in (Reason.FINAL, Reason.EXIT) and len(writers) == len(quorum.members),
        )
        (rank, ranks), own = self._contents.place(settings), self._contents.own
        copies = settings.group_world_size // ranks  # Ranks with the same state divide it among themselves.
        share = Share(
            state.state,
            writer=[entry.replica_id for entry in writers].index(settings.replica_id) * copies
            + settings.group_rank % copies,
            writers=len(writers) * copies,
            rank=rank,
            ranks=ranks,
            private=[INNER],
            learned=self._contents.learned(),
            own=None if own is None else (own.owner, own.save()),
            differing=state.differing,
            name=rank_name(settings.group_rank, copies) if self._is_among(writers[:1]) else "",
        )
        return SaveAttempt(self._directory, assignment, share)

    def _is_among(self, entries: Sequence[QuorumMember]) -> bool:
        return any(entry.replica_id == self._settings.replica_id for entry in entries)

    # -- in the background -----------------------------------------------------------------------------

    def warm_up(self) -> None:
        """Prepare the memory for the next periodic checkpoint, once in each quorum.

        This waits for the quorum's first committed step, which creates the state of a new optimizer.
        """
        quorum = self._quorums.quorum
        if quorum is not None and self._prepared_in != quorum.id == self._quorums.rank.version.epoch:
            self._prepared_in = quorum.id
            if not self.is_busy and self._is_among(writers := self.holders()):
                copies = self._settings.group_world_size // self._contents.place(self._settings)[1]
                prepare_memory(self._contents.trained(), len(writers) * copies)

    @rare_collections()
    def start(self) -> None:
        """Start writing a periodic checkpoint in the background. All replicas have agreed that it is due."""
        writers = self.holders() if self._schedule.is_shared else self.holders()[:1]
        self._schedule.begin(time.monotonic())
        self.stop()
        self._attempt = None
        self.has_failed = False
        if not self._is_among(writers):
            return
        try:
            group = self._quorums.connections.group_votes
            with self._contents.to_save(group, with_inner=self._is_among(writers[:1])) as state:
                attempt = self._prepare(state, writers, Reason.PERIODIC)
                staging = Staging(attempt.share, self._contents.trained(), self._unstable)
        except Exception as error:
            self.has_failed = True
            self._fail(self._quorums.rank.version, error)
            return
        self._attempt, self._overdue_at = attempt, time.monotonic() + self._settings.heal_timeout
        self.staged.clear()
        arguments = (attempt, staging, self._thread if self.is_busy else None, time.monotonic())
        self._thread = threading.Thread(
            target=self._run, args=arguments, name="ftkit-checkpoint", daemon=True
        )
        self._thread.start()

    def _run(
        self, attempt: SaveAttempt, staging: Staging, previous: threading.Thread | None, began: float
    ) -> None:
        changed: set[str] = set()
        try:
            changed = staging.finish()
        except Exception as error:  # The host may be out of memory.
            attempt.error = error
        finally:
            self.staged.set()
        if sys.platform == "linux":  # There, `nice` affects only this thread and the threads that it starts.
            with suppress(OSError):
                os.nice(10)  # Training no longer waits for this thread, so training gets the CPU first.
        if previous is not None:
            previous.join()
        if changed:
            logger.info(
                "the tensor %s changed within a step while a checkpoint was copying it, so the "
                "checkpoint will be retried",
                min(changed),
            )
            self._unstable |= changed
        if not (changed or attempt.error) and attempt.write():
            outcome = attempt.complete(self._settings.heal_timeout)
        else:
            outcome = WriteResult.FAILED
            attempt.share.release()
            attempt.discard()
        if outcome is WriteResult.LATE:
            attempt.error = CheckpointError(
                f"the other replicas' checkpoint files did not appear in {self._directory.store.url} within "
                "heal_timeout. All replicas must see the same checkpoint_dir"
            )
        self._conclude(attempt, outcome, began)
        if attempt is self._attempt and outcome is not WriteResult.COMMITTED:
            self.has_failed = outcome is WriteResult.FAILED or attempt.commits
            if attempt.cannot_be_shared and len(attempt.assignment.writers) > 1:
                self._schedule.can_share = False
                self._schedule.requested = True
            elif attempt.error is None and not attempt.has_failed_elsewhere:
                self._schedule.requested = True

    def check_duration(self, now: float) -> None:
        """Report an error if a background write has been running for longer than `heal_timeout`.

        This check is needed because a write to a hung file system blocks without raising an error.
        """
        attempt = self._attempt
        if now > self._overdue_at and attempt is not None:
            self._overdue_at = math.inf
            if self.is_busy and not attempt.write_s:
                why = f"writing to {self._directory.store.url} did not finish within heal_timeout"
                self._fail(attempt.assignment.version, StorageError(why))

    def stop(self, *, has_failed: bool = False) -> None:
        """Tell the background checkpoint to stop waiting for other replicas; see `SaveAttempt.stop`."""
        if self._attempt is not None:
            self._attempt.stop(has_failed=has_failed)

    def wait(self, timeout_s: float) -> None:
        """Wait until the periodic checkpoint has ended on this rank."""
        if self._thread is not None:
            self._thread.join(timeout_s)

    def finish(self) -> None:
        """End the periodic checkpoint before a blocking one, and commit it if the other shares arrive soon.

        The time for this rank's share is spent either way, and a notice may not last for a second checkpoint.
        """
        attempt = self._attempt
        until = time.monotonic() + self._settings.timeout
        while attempt is not None and self.is_busy and time.monotonic() < until:
            if attempt.write_s:
                self.wait(max(PATIENCE_S, attempt.write_s))
                break
            self.wait(_POLL_S)
        self.stop()
        self.wait(max(_POLL_S, until - time.monotonic()))

    # -- at once ---------------------------------------------------------------------------------------

    def save(self, reason: Reason, left_s: Callable[[], float]) -> WriteResult:
        """Write the current state and block until that is done. All ranks get the same result.

        A failed try is repeated as long as `left_s` returns a positive number of seconds on all ranks. The
        result is `LOST` if the job has continued without this replica.
        """
        pause_s = FIRST_PAUSE_S
        while (outcome := self._try(reason)) in (WriteResult.FAILED, WriteResult.LATE):
            if self._quorums.connections.agree([self._is_hopeless or left_s() <= 0])[0]:
                break
            if pause_s == FIRST_PAUSE_S and self._settings.group_rank == 0:
                text = "this replica is about to exit, so it retries the checkpoint for up to %.0f s"
                logger.warning(text, left_s())
            time.sleep(max(0.0, min(pause_s, left_s())))
            pause_s = min(2 * pause_s, LAST_PAUSE_S)
        return outcome

    @rare_collections()
    def _try(self, reason: Reason) -> WriteResult:
        """Try once to store the current state.

        All ranks of the replica group must call this method. The replica does not know whether the other
        replicas are saving too. It first assumes that they are, and writes only its own part of the state.

        If one of the replicas dies, the others divide the state among themselves again. If a replica is alive
        but its part does not arrive, the replicas stop dividing the work. They then take turns to write the
        whole state, until one of them succeeds.
        """
        quorum = self._quorums.quorum
        version = self._quorums.rank.version
        began = time.monotonic()
        assert quorum is not None, "a quorum has been joined"
        self._is_hopeless = False
        try:
            with self._contents.to_save(self._quorums.connections.group_votes, with_inner=True) as state:
                outcome = self._save(state, quorum, reason, began)
        except GroupError:
            raise
        except Exception as error:
            self._fail(version, error)
            outcome = self._agree(WriteResult.FAILED)  # The other ranks wait for this rank's next result.
        if outcome is WriteResult.COMMITTED:
            self.saved = version
        return outcome

    def _save(self, state: Collected, quorum: Quorum, reason: Reason, began: float) -> WriteResult:
        own = quorum.entry(self._settings.replica_id)
        assert own is not None, "this replica was a member"
        holders = self.holders()
        turn_s = PATIENCE_S
        outcome = WriteResult.LOST
        while outcome is WriteResult.LOST:
            writers = self._remaining(quorum, holders)
            if own not in writers or len(writers) == 1:
                break
            attempt = self._prepare(state, writers, reason)
            if attempt.assignment.name in self._used:
                turn_s = max(turn_s, 2 * self._whole_s)  # After an outage, not all must write at once.
                break
            self._used.add(attempt.assignment.name)
            outcome = self._write(attempt, PATIENCE_S, began)
            turn_s = max(turn_s, 2 * attempt.write_s * len(writers))
        if outcome in (WriteResult.COMMITTED, WriteResult.FAILED):
            return outcome
        queue = holders if own in holders else (*holders, own)
        since = time.monotonic()
        while own in (remaining := self._remaining(quorum, queue)):
            found = self._is_stored(reason)
            is_next = time.monotonic() >= since + remaining.index(own) * turn_s
            decision = self._agree(
                WriteResult.COMMITTED if found else WriteResult.LATE if is_next else WriteResult.LOST
            )
            if decision is WriteResult.LATE:
                attempt = self._prepare(state, [own], reason, self._random_salt())
                return self._write(attempt, self._settings.timeout, began)
            if decision is not WriteResult.LOST:
                return decision
            time.sleep(_POLL_S)
        return WriteResult.LOST

    def _write(self, attempt: SaveAttempt, patience_s: float, began: float) -> WriteResult:
        if self._agree(WriteResult.LOST if attempt.write() else WriteResult.FAILED) is WriteResult.FAILED:
            attempt.discard()
            self._conclude(attempt, WriteResult.FAILED, began)
            return WriteResult.FAILED
        outcome = attempt.complete(patience_s) if self._settings.group_rank == 0 else WriteResult.LOST
        if attempt.cannot_be_shared and len(attempt.assignment.writers) > 1:
            return self._agree(WriteResult.LATE)
        if outcome is WriteResult.LATE and len(attempt.assignment.writers) == 1:
            attempt.error = CheckpointError("etcd did not confirm that this replica is still in the job")
        self._conclude(attempt, outcome, began)
        return self._agree(outcome)

    def _is_stored(self, reason: Reason) -> bool:
        """Return whether a peer has already saved a checkpoint of this rank's state or of a newer state."""
        version = self._quorums.rank.version
        lineage = self._directory.lineage()

        def is_usable(one: Checkpoint) -> bool:
            # The resume has skipped an earlier run's non-finite checkpoint, whose version may be higher.
            is_skipped = one.non_finite and Lineage.of(one).run != lineage.run
            return not (is_skipped or one.problem) and lineage.owns(one)

        found = self._directory.store.newest(is_usable)
        if found is None or not self._contents.covers(found, version, reason):
            return False
        self.report(found)
        return True

    def _remaining(self, quorum: Quorum, entries: Sequence[QuorumMember]) -> list[QuorumMember]:
        """Return the replicas in `entries` that are still in the job.

        All ranks of the replica group get the same result. A replica counts as gone if any rank has found
        that it is gone.
        """
        found = set(self._directory.membership.remaining(quorum, entries))
        gone = self._quorums.connections.agree([entry not in found for entry in entries])
        return [entry for entry, is_gone in zip(entries, gone, strict=True) if not is_gone]

    def _agree(self, outcome: WriteResult) -> WriteResult:
        """Combine the outcomes of the replica group's ranks, so that all take the same next action.

        `COMMITTED` has the highest priority, followed by `FAILED`, `LATE` and `LOST`.
        """
        order = [WriteResult.LOST, WriteResult.LATE, WriteResult.FAILED, WriteResult.COMMITTED]
        return order[self._quorums.connections.agree([order.index(outcome)])[0]]

    def _random_salt(self) -> str:
        return str(self._quorums.connections.agree([secrets.randbits(62)])[0])

    # -- reporting -------------------------------------------------------------------------------------

    def _conclude(self, attempt: SaveAttempt, outcome: WriteResult, began: float) -> None:
        assignment = attempt.assignment
        seconds = time.monotonic() - began
        if outcome is WriteResult.COMMITTED:
            self.saved = max(self.saved, assignment.version)
            self.saved_at = time.monotonic()
            self._schedule.measure(seconds, attempt.write_s, len(assignment.writers))
            self._whole_s = attempt.write_s * len(assignment.writers)
            self.report(attempt.committed or Checkpoint(assignment.name, None), publishes=attempt.commits)
            self._quorums.record("checkpoint", saved=assignment.version.step, seconds=seconds)
            text = "wrote the checkpoint %s to %s in %.2f s (%s)"
            level = logging.INFO if attempt.commits else logging.DEBUG
            url = self._directory.store.url
            logger.log(level, text, assignment.name, url, seconds, assignment.info["reason"])
            if attempt.committed is not None and attempt.committed.non_finite:
                logger.error(
                    "the training state is not finite: the checkpoint of step %d has %s. ftkit keeps the "
                    "finite checkpoints, and a restart of the job resumes from the newest of them",
                    assignment.version.step,
                    describe(attempt.committed.non_finite),
                )
        elif attempt.error is not None and not self._was_given_up(attempt):
            self._fail(assignment.version, attempt.error)

    def _was_given_up(self, attempt: SaveAttempt) -> bool:
        """Return whether a write lacks its files because the peers of a lost writer have deleted them."""
        quorum = attempt.assignment.quorum
        writers = attempt.assignment.writers
        has_vanished = isinstance(getattr(attempt.error, "__context__", None), FileNotFoundError)
        return has_vanished and len(self._directory.membership.remaining(quorum, writers)) < len(writers)

    def _fail(self, version: Version, error: Exception) -> None:
        why = first_line(error) if isinstance(error, CheckpointError) else repr(error)
        logger.error("could not write the checkpoint of step %d: %s", version.step, why)
        self._is_hopeless = isinstance(error, CheckpointDirInUse) or not isinstance(error, CheckpointError)
        self.unsavable = str(error) if isinstance(error, UnsupportedState) else ""
        self._schedule.retry_later(time.monotonic())
        self._quorums.record("checkpoint_failed", why=why)
        self._quorums.tell_keeper(CheckpointReport(error=why, failed_step=version.step))

    def report(self, newest: Checkpoint | None, *, publishes: bool = False) -> None:
        """Report the newest checkpoint, or that there is none, to the group's helper process (keeper).

        With `publishes`, the keeper also stores the report in etcd, where `ftkit status` reads them. See
        `CheckpointReport`.
        """
        step, at = (None, 0.0) if newest is None else (newest.step, newest.time)
        non_finite = newest is not None and bool(newest.non_finite)
        self._quorums.tell_keeper(
            CheckpointReport(
                step=step,
                time=at,
                non_finite=non_finite,
                directory=self._directory.store.location,
                token=self._directory.claim.token,
                publishes=publishes,
                interval_s=self._schedule.auto.interval_s if self._schedule.auto else None,
            )
        )
