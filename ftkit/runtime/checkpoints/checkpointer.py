"""Decide when a rank saves a checkpoint and when it resumes from one.

The checkpointer is a `Feature`, so it is called when the set of replicas changes, during each step, and at
exit. `Saver` and `Resumer` do the actual writing and reading.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import compress

from ftkit.checkpoint.limits import LEAST_S, limited
from ftkit.checkpoint.store import Checkpoint, CheckpointStore
from ftkit.config import FIELDS
from ftkit.core.checkpoints import (
    SaveSchedule,
    has_missed_resume,
    has_no_state,
    is_result_stored,
    may_be_outdated,
    patience_s,
)
from ftkit.core.model import BROKEN, Quorum, Record, Version
from ftkit.core.rank import Phase
from ftkit.errors import FINAL_EXIT, LEFT_EXIT, Aborted, CheckpointError, ConfigError, FtkitError, GroupError
from ftkit.keeper.messages import CheckpointReport, Renewal
from ftkit.keeper.progress import StepPhase
from ftkit.process.exit_code import note_final_save, unsaved_code
from ftkit.runtime.activity.sections import section
from ftkit.runtime.checkpoints.attempt import Directory, WriteResult
from ftkit.runtime.checkpoints.claim import Claim, Owner
from ftkit.runtime.checkpoints.contents import PROVISIONAL, Contents, Reason, version_of
from ftkit.runtime.checkpoints.joiner import JoinerCheck
from ftkit.runtime.checkpoints.loop_watch import LoopWatch
from ftkit.runtime.checkpoints.membership import Attendance
from ftkit.runtime.checkpoints.ownership import Ownership
from ftkit.runtime.checkpoints.resume import Resumer
from ftkit.runtime.checkpoints.saver import Saver
from ftkit.runtime.checkpoints.snapshots import Snapshots
from ftkit.runtime.feature import Feature, Numbers, SaveStatus
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.trainings import Training

logger = logging.getLogger(__name__)

HAND_OVER_S = 0.5
"""How long a replica waits at exit to see whether its peers continue training, in seconds.

The replica does not need to save a checkpoint if they continue.
"""
_NEED_DIRECTORY = ("checkpoint_", "resume_", "snapshot_")
_UNFINISHED = (
    "the job has not finished, because its last step, %d, could not be saved to %s. Repair the storage and "
    "start the job again, which trains the missing steps"
)


def create_checkpointer(
    quorums: Quorums,
    registry: StateRegistry,
    loop: LoopWatch,
    training: Training,
    ownership: Ownership,
    plan: Callable[[], int],
) -> Checkpointer | None:
    """Create the checkpointer, or return None if `checkpoint_dir` is not set.

    A script may run several trainings in sequence. If an environment variable sets the directory, all
    of them get the same path. The second training then uses the subdirectory `training-2`, and so on.
    """
    settings = quorums.settings
    url = settings.checkpoint_dir
    defaults = {one.name: one.default for one in FIELDS if one.name.startswith(_NEED_DIRECTORY)}
    if url is None:
        for name in (name for name, default in defaults.items() if getattr(settings, name) != default):
            raise ConfigError(f"{name} is set, but checkpoint_dir is not, so no checkpoint would be written")
        return None
    if "://" in (settings.snapshot_dir or ""):
        raise ConfigError("snapshot_dir must be a directory on each host, such as /dev/shm/ftkit, not a URL")
    if settings.snapshot_dir is None and settings.snapshot_interval != defaults["snapshot_interval"]:
        raise ConfigError("snapshot_interval is set, but snapshot_dir is not, so no snapshot would be taken")
    return Checkpointer(
        CheckpointStore(training.directory(url)), quorums, registry, loop, training, ownership, plan
    )


class Checkpointer(Feature):
    """The object that decides when one rank saves a checkpoint, and when it resumes from one."""

    def __init__(
        self,
        store: CheckpointStore,
        quorums: Quorums,
        registry: StateRegistry,
        loop: LoopWatch,
        training: Training,
        ownership: Ownership,
        plan: Callable[[], int],
    ) -> None:
        settings = self._settings = quorums.settings
        self._quorums = quorums
        self._rank = quorums.rank
        self._store = store
        self._request_s = max(LEAST_S, settings.timeout)
        """How long a start waits for one request to the storage."""
        self._training = training.index
        self._claim = Claim(
            store, settings.job, self._publish, lambda why: quorums.tell_keeper(CheckpointReport(outage=why))
        )
        self.membership = Attendance(quorums)
        directory = Directory(
            settings, store, self._claim, self.membership, training.index, training.is_trial
        )
        self._origin = directory.origin
        self.joiner = JoinerCheck(directory, quorums)
        self.schedule = SaveSchedule(
            settings.checkpoint_every, settings.checkpoint_interval, time.monotonic()
        )
        self.contents = Contents(registry, settings, loop, ownership, plan)
        self._saver = Saver(directory, quorums, self.contents, self.schedule)
        parts = (directory, quorums, self.contents, self._saver)
        self.snapshots = Snapshots(*parts, self.schedule, self._stalling) if settings.snapshot_dir else None
        self._resumer = Resumer(*parts, self.snapshots)
        self.replace_partial_copy = self._resumer.replace_partial_copy
        self._looks = self._saves = False
        """Whether the replicas must look for a checkpoint to resume from before they train.

        Similarly, `_saves` says whether they are too few to train, and may have to save their state first.
        `met` sets both flags after each membership change.
        """
        self._met_unsaved = False
        """Whether this rank of any replica was unsaved at that change.

        The ranks of a group may differ, because each hears by itself that a background save has ended.
        """
        self._gives_way = False
        """Whether this replica must end the new quorum, because it has missed its peers' resume."""
        self._tried = BROKEN
        """The state version that this rank last tried to save because too few replicas were left.

        A job with fewer than `min_replicas` replicas saves its state and then waits for more. This value
        prevents a second attempt to save the same state.
        """
        self._last = BROKEN, Reason.PERIODIC
        """The version that the method `save` has stored last, and the reason."""
        self._waits: dict[Version, float] = {}
        """When the last save before an exit first tried to store each version. A second one adds no wait."""
        self._has_failed = False
        """Whether the last call of `save` has given up on the final checkpoint."""
        self.script_has_failed = False
        """Whether local training has ended with a failure. The exit then saves nothing."""
        self._voting_since = 0.0
        self._discards = False
        """Whether the first step after a resume must be discarded.

        The checkpoint may already hold the script's last step, so another step could be one too many. See
        `before_ballot`.
        """
        self._discarded_at = 0
        """The step number of the loaded checkpoint if the step after the resume was discarded, or else 0.

        The value is reset to 0 when the script begins another step. See `before_ballot`.
        """
        self._reloads = False
        """Whether the replicas must load the same checkpoint a second time.

        The first step after a resume may be discarded. If the script then continues to train, reloading
        undoes that step's side effects, such as a scheduler step. See `before_ballot`.
        """

    @property
    def unsavable(self) -> str:
        """Names a value in the state for which the last checkpoint has failed, or is empty."""
        return self._saver.unsavable

    @property
    def is_branch(self) -> bool:
        """Whether the latest resume has loaded a checkpoint from `resume_from`."""
        return self._resumer.is_branch

    @property
    def resumed(self) -> Checkpoint | None:
        """The checkpoint that this rank has just resumed from, or None.

        The value becomes None again when the rank completes a training step.
        """
        loaded = self._resumer.loaded
        return loaded if loaded is not None and version_of(loaded) == self._rank.version else None

    def load_result(self) -> bool:
        """Load the final checkpoint of a training that the peers have finished, if there is one."""
        with limited(self._request_s):
            return self.contents.local is None and self._resumer.load_result()

    def _publish(self, owner: Owner) -> None:
        """Publish a renewal of the lock, for the joiners' `JoinerCheck`."""
        where = self._store.location
        training = self._training
        self._quorums.tell_keeper(
            Renewal(token=owner.token, time=owner.time, host=owner.host, directory=where, training=training)
        )

    def _stalling(self) -> AbstractContextManager[None]:
        """Mark a `with` block in which training waits for a checkpoint.

        Without the mark, hang detection could mistake a slow write for a stuck rank. The section has no time
        limit of its own, because such a limit would kill even the last holder of the state (invariant I16).
        """
        if self.contents.local is not None:  # This is not the training thread.
            return nullcontext()
        return section(self._quorums.progress, self._quorums.timer, "checkpoint", None)

    # -- a new quorum ----------------------------------------------------------------------------------

    @property
    def _is_unsaved(self) -> bool:
        """Whether this replica should save its state if too few replicas are left to continue training.

        The value is False if this state has been saved, or if an attempt to save it has already been made.
        """
        version = self._rank.version  # A replica without a state must not keep its peers from saving.
        return self._claim.token > 0 and (
            version == BROKEN or version not in (self._saver.saved, self._tried)
        )

    def save_status(self) -> SaveStatus:
        """Return whether a checkpoint is due, must be loaded or saved before the next step, or is missing."""
        flags = {
            SaveStatus.DUE: self.schedule.due,
            SaveStatus.UNSAVED: self._is_unsaved,
            SaveStatus.OWED: self._looks or self._saves,
            SaveStatus.LACKS_RESULT: self._lacks_result,
        }
        return SaveStatus(sum(flag.value for flag, holds in flags.items() if holds))

    def before_join(self) -> None:
        """Record the script's setup, which a received state may change."""
        self.contents.record_setup(is_trained=self._rank.version.step > 0)

    def greeting(self) -> list[int]:
        """Return this rank's checkpoint status as integers, to share it after a membership change.

        The replicas combine these integers with a MAX all-reduce, and pass the result to `met`.
        """
        schedule = self.schedule.greeting(time.monotonic())
        return [self._claim.token, self._origin.stamp, self._is_unsaved, self._discarded_at, *schedule]

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Decide whether the replicas must load or save a checkpoint before they train together.

        This method is called after a new set of replicas (`quorum`) has connected. `reduced` is the
        element-wise maximum of the lists that their `greeting` methods returned. `prepare` carries out the
        decision.
        """
        plan = self._rank.plan
        assert plan is not None, "the rendezvous has made a plan"
        self._saver.staged.wait()  # A heal may follow.
        if not quorum.after:  # After a failure, some members may never have begun their shares.
            self._saver.stop()
        self._gives_way = self._claim.token == 0 < reduced[0] and has_missed_resume(quorum, plan)
        self._claim.token, self._origin.stamp, unsaved, discarded_at, *schedule = reduced
        self.schedule.met(schedule, time.monotonic())
        self.contents.shardings = {name: record.sharding for name, record in records.items()}
        self._reloads = 0 < discarded_at == plan.version.step
        self._looks = (
            self._reloads
            or has_no_state(plan.version, self._claim.token)
            or may_be_outdated(quorum, plan.version)
        )
        self._saves = len(quorum.members) < self._rank.min_replicas and quorum.finished_at is None
        self._met_unsaved = bool(unsaved)
        self._keep_claim()

    @property
    def _leads(self) -> bool:
        """Whether this is the one rank in the job that does the checkpoint directory's housekeeping.

        For example, it renews the job's lock on the directory. This rank is rank 0 of the first replica that
        already has the newest state.
        """
        plan = self._rank.plan
        is_first = plan is not None and plan.sources[0] == self._settings.replica_id
        return is_first and self._settings.group_rank == 0

    def _keep_claim(self) -> None:
        quorum = self._quorums.quorum
        if quorum is not None and self._leads and self._claim.token:
            self._claim.keep(lambda: self.membership.is_proven(quorum, is_last=True))
        else:
            self._claim.keep(None)

    def prepare(self, *, may_block: bool) -> bool:
        """Load or save a checkpoint before training starts, if the method `met` has decided so.

        Return True if this rank's status may have changed. The caller must then synchronize the status of the
        group's ranks again.
        """
        phase = self._rank.phase
        if self._gives_way:
            self._gives_way = False
            self._rank.give_way()
            self._quorums.fail(Aborted("this replica has missed its peers' resume, and needs their state"))
            self._quorums.abort_collectives()
            return True
        # In these phases, the step was salvaged, or the quorum is over.
        if phase in (Phase.COMPUTING, Phase.OUT, Phase.LEAVING):
            self._looks = self._saves = False
        elif may_block and self._looks and phase is not Phase.MEETING:
            self._looks = False
            self._look()
            return True
        elif may_block and self._saves and phase is Phase.READY:
            self._saves = False
            if self._rank.lacks_members and self._quorums.departure.agree_or_end([self._met_unsaved])[0]:
                self._tried = self._rank.version
                self.save(Reason.WAITING)
                self._quorums.fail(Aborted("fewer than min_replicas replicas are left"))
                return True
        return False

    def _look(self) -> None:
        plan = self._rank.plan
        quorums = self._quorums
        assert plan is not None, "the rendezvous has made a plan"
        if self._rank.quorum is not None and self._rank.quorum.finished_at is not None:
            return
        quorums.progress.mark(StepPhase.HEALING)
        before = self._resumer.loaded
        try:
            is_new = has_no_state(plan.version, self._claim.token)
            with quorums.waits.regrouping(), limited(self._request_s):
                if is_new or self._reloads or self._resumer.is_outdated(plan.version, looks=self._leads):
                    self._resumer.resume(plan.version, leads=self._leads)
        except GroupError as error:
            quorums.fail(error)
            quorums.abort_collectives()
        except (CheckpointError, ConfigError) as error:
            self._claim.close(release=True)
            quorums.departure.give_up(type(error), first_line(error))
            raise
        self._keep_claim()
        resumed = self.resumed
        if self._reloads:
            self._discards = False
            self._discarded_at = 0
        elif resumed is not None and resumed is not before:
            self._discards = self._resumer.may_overshoot
            if resumed.info.get(PROVISIONAL) and resumed.info.get("reason") == Reason.EXIT.value:
                logger.warning(
                    "the checkpoint %s was written after sys.exit(), so the script may have failed. To save "
                    "only after a graceful exit, train inside a `with manager:` block",
                    resumed.name,
                )

    # -- a step ----------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Start writing a periodic checkpoint, if the replicas have agreed that one is due.

        This method runs between two steps. The checkpoint therefore holds the same state that a joining
        replica would copy from a peer.
        """
        if self._rank.loop.place or self._rank.phase is not Phase.READY:
            return
        if self._discarded_at:
            self._discards = False
            self._discarded_at = 0
        if self.schedule.due:
            self._block(self._saver.start)
        elif self._settings.checkpoint_every or self._settings.checkpoint_interval:
            self._saver.warm_up()

    def _block(self, work: Callable[[], object]) -> None:
        """Hold up training for a periodic checkpoint, and count that time as its cost."""
        began = time.monotonic()
        with self._stalling():
            work()
        if self.schedule.auto:
            self.schedule.auto.blocked_s += time.monotonic() - began

    def before_ballot(self) -> None:
        """Do the checkpoint work that must come before the replicas vote on whether a step succeeded.

        First, wait until a checkpoint in progress has copied its tensors, because the optimizer is about to
        change them.

        Second, discard the first step after a resume if that step may be one too many. A loop such as `while
        manager.current_step() < 1000` begins a step before the checkpoint is loaded. If the checkpoint holds
        step 1000, discarding the step lets the loop end without training further.

        If the loop continues after the discarded step, the replicas load the checkpoint again. This undoes
        side effects of the discarded step, such as an extra `scheduler.step()`.
        """
        if not self._saver.staged.is_set():
            self._block(self._saver.staged.wait)
        if self._discards and self.resumed is not None:
            self._discarded_at = self._rank.version.step
            self._quorums.fail(Aborted("the script may have reached its end at the step of the checkpoint"))

    def ballot(self) -> Numbers:
        """Return this rank's checkpoint status as integers, for the all-reduce that ends a step.

        They say whether this rank wants a checkpoint, is still writing one, or has failed to write one.
        """
        now = self._voting_since = time.monotonic()
        self._saver.check_duration(now)
        busy = self._saver.is_busy  # The thread sets `has_failed` before it ends.
        step = self._rank.version.step + 1
        status = self.schedule.ballot(step, now, busy=busy, failed=self._saver.has_failed)
        return Numbers(job=status, group=[int(self.schedule.has_notice)])

    def read_ballot(self, reduced: Numbers) -> None:
        """Update the checkpoint schedule after the replicas have voted that a step succeeded.

        `reduced` is the all-reduced result of the lists that their `ballot` methods returned.
        """
        self.membership.voted_at = self._voting_since
        self.contents.loop.commit()
        if any(reduced.group) and not self.schedule.has_notice:  # The replica goes with any of its hosts.
            self.schedule.hear_notice()
        if self.schedule.count(reduced.job, self._voting_since):
            self._saver.stop(has_failed=True)

    # -- saving at once --------------------------------------------------------------------------------

    def save(self, reason: Reason) -> bool:
        """Write a checkpoint of the current state if there is none yet. Return whether one exists now.

        All ranks of the group must call this method together, while the state does not change. The last save
        before an exit waits for a store that does not work.
        """
        rank = self._rank
        saver = self._saver
        connections = self._quorums.connections
        self._has_failed = False
        with self._stalling():
            try:
                has_state = rank.plan is not None and rank.held >= rank.plan.version and self._claim.token
                # A resume could neither repeat such an iteration nor complete it.
                is_cut = rank.loop.is_intact or (reason is Reason.EXIT and self._quorums.departure.was_asked)
                is_half_done = is_cut and not (rank.loop.is_at_top or rank.loop.can_undo)
                is_unfit = (
                    not has_state or rank.version.step <= 0 or (is_half_done and reason is not Reason.FINAL)
                )
                if connections.agree([is_unfit], timeout_s=self._settings.heal_timeout)[0]:
                    return False
                members = self._quorums.members()
                flags = connections.agree([self.contents.has_diverged(one) for one in members])
                saver.diverged = set(compress(members, flags))
                saver.finish()
                is_early = self._last[0] == rank.version and reason.replaces(self._last[1].value)
                if not connections.agree([saver.saved != rank.version or is_early])[0]:
                    return True
                outcome = saver.save(reason, partial(self._left_s, reason))
                if outcome is not WriteResult.COMMITTED:
                    is_replaced = outcome is WriteResult.LOST and self._quorums.mailbox.fatal is None
                    # An unknown exit may be a failure, whose own code must decide on a restart.
                    is_graceful = reason is Reason.EXIT and not self.contents.is_exit_unknown
                    if (reason is Reason.FINAL or is_graceful) and not is_replaced:
                        self._give_up()
                    return False
            except GroupError as error:
                if reason is Reason.REQUESTED:
                    raise FtkitError(
                        "save_checkpoint() failed, because another rank of this replica has exited or "
                        "did not call it. Call it on all ranks, without checking is_checkpoint_writer()"
                    ) from error
                logger.warning(
                    "no checkpoint was written, because another rank has exited: %s", first_line(error)
                )
                return False
        self._last = rank.version, reason
        note_final_save(self._store.location, 0)
        return True

    def _give_up(self) -> None:
        """Report that the last state is not stored, in the log and with the exit code."""
        self._has_failed = True
        logger.error(_UNFINISHED, self._rank.version.step, self._store.url)
        note_final_save(self._store.location, LEFT_EXIT if self._quorums.departure.was_asked else FINAL_EXIT)

    def _left_s(self, reason: Reason) -> float:
        """Return for how many more seconds a failed checkpoint is tried again."""
        if reason not in (Reason.FINAL, Reason.EXIT):
            return 0.0
        settings = self._settings
        now = time.monotonic()
        since = self._waits.setdefault(self._rank.version, now)
        if reason is Reason.EXIT or self._quorums.departure.was_asked:  # Someone is waiting for this exit.
            return since + settings.timeout - now
        unsaved_s = since - self._saver.saved_at
        return (
            since + patience_s(unsaved_s, least_s=settings.heal_timeout, most_s=settings.quorum_timeout) - now
        )

    @property
    def _lacks_result(self) -> bool:
        """Whether this replica does not know of a checkpoint that holds its last state.

        The record of a later training would also keep a restart from repeating an unsaved earlier one.
        """
        has_failed = unsaved_code() > 0 if self._training else self._has_failed
        return has_failed or not is_result_stored(self._rank.version, self._saver.saved)

    def before_exit(self, *, ended: bool) -> None:
        """Save a checkpoint before this replica exits.

        No checkpoint is needed if other replicas continue to train, because they have the same state. `ended`
        is True if training is complete.
        """
        rank = self._rank
        quorum = self._quorums.quorum
        if quorum is None or (self.script_has_failed and not ended):
            return
        self._quorums.progress.mark(StepPhase.LEAVING)
        if rank.planned and not rank.all_leave:
            self._saver.wait(self._settings.timeout)
            return
        if not (ended or rank.planned):
            self._wait_for_successors(quorum)
        is_saved = self.save(Reason.FINAL if ended else Reason.EXIT)
        self._claim.close(release=is_saved)
        with suppress(GroupError):  # The keeper expects all ranks to leave at the same time.
            self._quorums.connections.agree([0], timeout_s=self._settings.timeout)

    def _wait_for_successors(self, quorum: Quorum) -> None:
        until = time.monotonic() + HAND_OVER_S
        while time.monotonic() < until:
            names = [entry.replica_id for entry in self.membership.remaining(quorum, quorum.members)]
            if len(names) < 2 or self._settings.replica_id not in names:
                return
            time.sleep(HAND_OVER_S / 10)

    def close(self) -> None:
        """Stop the background threads."""
        self.joiner.close()
        self._saver.stop()
        self._saver.wait(self._settings.timeout)
        if self.snapshots is not None:
            self.snapshots.close()
        self._claim.close(release=len(self._quorums.members()) == 1)
