"""Let a new replica copy a peer's state before it asks to join the job.

The other replicas keep training during the copy, so its large tensors may be outdated or torn. When the new
replica then joins, a heal compares checksums, and sends only what differs. A copy that fails or is out of
date therefore costs only time (invariant I14). `copy_source.py` has the peer's side.

The replica first measures the job and the link, and `core/join_plan.py` chooses its stages from the result.

A spare replica may wait for a long time before it joins. It refreshes the tensors that are not trained.
"""

from __future__ import annotations

import gc
import logging
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from itertools import compress
from typing import NamedTuple, Protocol

import msgspec

from ftkit.core.join_plan import Conditions, Stages, choose_stages, loss_s
from ftkit.core.model import BROKEN, FRESH, Version
from ftkit.core.rank import Phase
from ftkit.errors import GroupError
from ftkit.keeper import messages as msg
from ftkit.keeper.progress import StepPhase
from ftkit.runtime.activity.timer import Use
from ftkit.runtime.feature import Feature
from ftkit.runtime.joining.copy_source import AGAIN, LATER, NEXT, PACE, PROBE, Answer, JobPace
from ftkit.runtime.joining.frozen import checksum_s, frozen_weights, sample_hashes
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.quorum.transfer_report import TransferReport
from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.garbage import rare_collections
from ftkit.runtime.state.live import SMALL_STATE, LiveState
from ftkit.runtime.state.registry import StateRegistry
from transport import Progress, StateMismatch, TransportAborted, TransportError
from transport.state.match import Examples

logger = logging.getLogger(__name__)

ATTEMPTS = 3
"""How many times a new replica tries to copy the state before it joins without a copy."""

ANSWER_S = 2.0
"""How many seconds to wait for the keeper to list the replicas that are training."""

REFRESH_S = 2.0
"""The seconds between two checks, by a waiting spare replica, of whether a peer still holds the state."""

REST = 50
"""The ratio of a spare's waiting time to its time for refreshing, for which the peer hashes its tensors."""

_Fetch = Callable[..., tuple[str, list[str]]]
"""`HTTPTransport.fetch_offer` for one source. It takes the tensors to fill."""


class Copy(NamedTuple):
    """A copy that a new replica has loaded. All ranks of the replica group have the same values."""

    version: Version
    """The version of the peer's state when the copy began."""
    quorum_id: int
    """The id of the peer's quorum."""
    members: tuple[str, ...]
    """The ids of the replicas that were training."""
    num_loops_left: int
    """How many loops over epochs or steps the peer's script had left."""
    is_exact: bool
    """Whether the copy is exactly the state of `version`."""


class StoredState(Protocol):
    """What a copy needs from the job's checkpoints."""

    def before_join(self) -> None:
        """Record the script's setup, which a received state may change."""

    def replace_partial_copy(self) -> bool:
        """Arrange for a checkpoint to replace a partial copy, and return whether one exists."""


class CopyAhead(Feature):
    """Copies a peer's state to one rank of a new replica, before that replica joins the job."""

    def __init__(
        self,
        quorums: Quorums,
        state: StateRegistry,
        checkpoints: StoredState | None,
        streamed_bytes: Callable[[], int],
    ) -> None:
        """`streamed_bytes` returns how much of the state can follow during the first step (`stream.py`)."""
        self._quorums = quorums
        self._state = state
        self._checkpoints = checkpoints
        self._streamed_bytes = streamed_bytes
        self._healer = quorums.healer
        self._settings = quorums.settings
        self._rank = quorums.rank
        self._mailbox = quorums.mailbox
        self._progress = quorums.progress
        self._connections = quorums.connections
        limit_s = self._settings.heal_timeout + self._settings.quorum_timeout
        self._agree = partial(self._connections.agree, timeout_s=limit_s)
        self._has_tried = self._stopping = False
        self._failures = 0
        self._trained: set[int] = set()
        """The addresses of the trained parameters and of their optimizer state."""
        self.stages = Stages()
        """The stages that all ranks of this replica have chosen for its join."""
        self.result: Copy | None = None
        """The copy that this rank has loaded."""

    def copy(self, *, may_rehearse: bool = True) -> Copy | None:
        """Copy and load the state of a training replica. Return None if that is impossible or does not pay.

        All ranks must call this method on the training thread. Only the first call copies, and only before
        the first quorum, because the job may need the state of a member.
        """
        has_tried = self._has_tried
        self._has_tried = True
        live = self._healer.live
        if not has_tried and self._checkpoints is not None:
            self._checkpoints.before_join()
        if has_tried or live is None:
            return self.result
        self._progress.mark(StepPhase.HEALING)
        # The group's next exchange reports that a rank has exited.
        with suppress(GroupError), self._quorums.timer.spend(Use.QUORUM):
            for _ in range(ATTEMPTS):
                if self._attempt(live, may_rehearse=may_rehearse):
                    break
                self._failures += 1
        self._progress.return_to_script()
        if self.result is not None and not self.result.is_exact:
            gc.collect(1)  # Otherwise the startup's young objects are collected while the others wait.
        return self.result

    @rare_collections()
    def _attempt(self, live: LiveState, *, may_rehearse: bool) -> bool:
        """Try to copy the state. Return False if the transfer has failed and should be retried."""
        try:
            own: object = self._state.save()
            live.note(own)
        except Exception as error:  # A heal reports the error if it persists.
            logger.debug("could not collect the training state, so this replica copies nothing: %r", error)
            own = None
        settings = self._settings
        trained = min(live.nbytes, sum(tensor.nbytes for tensor in plain_tensors(self._state.learned())))
        # The heal sends the trained tensors again.
        failed, untrained = self._agree([own is None, live.nbytes - trained])
        is_large = untrained > SMALL_STATE
        if failed or settings.copy_ahead is False or not (is_large or may_rehearse or settings.copy_ahead):
            return True
        source = self._choose_source()
        name = zlib.crc32(source.replica_id.encode()) if source and source.shards_alike else -1
        highest, lowest = self._agree([name, -name])
        if source is None or lowest > 0 or highest != -lowest:
            return lowest > 0
        self.stages = self._choose_stages(self._measure(live, source, trained), may_rehearse)
        if not self.stages.copy_ahead:
            return True
        # The first rank decides on the step, so that all ranks get their outlines from one step boundary.
        is_first = self._settings.group_rank == 0
        downloads = self._healer.downloads
        answer = self._ask(live, source, NEXT) if is_first else None
        (step,) = self._agree([-1 if answer is None else answer.version.step])
        if step < 0:
            return True
        if downloads and not is_first:
            answer = self._ask(live, source, str(step))
        if self._agree([downloads and (answer is None or answer.version.step != step)])[0]:
            return False
        began = time.monotonic()
        received = None
        moved = 0
        kept = 0
        if answer is not None:
            try:
                received, moved, kept = self._receive(live, source, answer, own)
            except TransportError as error:
                text = "could not copy the state of %s before joining: %s"
                logger.info(text, source.replica_id, first_line(error))
        failed, is_written = self._agree([downloads and received is None, self._rank.version == BROKEN])
        if is_written:
            self._rank.begin_heal()
        if failed:
            return False
        seconds = time.monotonic() - began
        if self._state.is_received_once:
            received = self._healer.pass_on(0, received, into=own)
        if self._load(live, received, own):
            self._conclude(answer)
        if downloads:
            self._record_copy(source, moved, kept, seconds)
            text = "copied %.1f MB from %s in %.3f s before joining; %.1f MB were already present"
            logger.debug(text, moved / 1e6, source.replica_id, seconds, kept / 1e6)
        return True

    def _measure(self, live: LiveState, source: msg.LiveSource, trained_bytes: int) -> Conditions | None:
        """Return the highest measurements of all ranks, or None if the source has not answered a rank."""
        pace = JobPace()
        s_per_byte = 0.0
        missing_bytes = 0
        frozen = frozen_weights(self._state)
        try:
            if self._healer.downloads:  # These ranks share the link now as they would in a transfer.
                pace = msgspec.msgpack.decode(live.transport.ask(source.address, PACE), type=JobPace)
                present = compress(frozen, map(set(pace.frozen).__contains__, sample_hashes(frozen)))
                missing_bytes = max(trained_bytes, live.nbytes - sum(one.nbytes for one in present))
                began = time.monotonic()
                nbytes = len(live.transport.ask(source.address, f"{PROBE}{missing_bytes}"))
                s_per_byte = (time.monotonic() - began) / max(nbytes, 1)
            failed = False
        except (TransportError, msgspec.MsgspecError):
            failed = True
        # The host counts much of a GPU's computation as waiting.
        work_s = pace.work_s if self._state.gpu() is None else pace.step_s
        transfers = (missing_bytes * s_per_byte, trained_bytes * s_per_byte)
        streamed_s = self._streamed_bytes() * s_per_byte
        times = (pace.step_s, work_s, pace.warm_up_s, *transfers, checksum_s(frozen), streamed_s)
        has_hung = self._mailbox.sources is not None and self._mailbox.sources.follows_hang
        any_failed, num_members, compiles, follows_hang, *micros = self._agree(
            [failed, pace.num_members, pace.compiles, has_hung, *(int(s * 1e6) for s in times)]
        )
        if any_failed:
            return None
        step_s, work_s, warm_up_s, transfer_s, trained_s, compare_s, streamed_s = (n / 1e6 for n in micros)
        return Conditions(
            *(num_members, step_s, work_s, warm_up_s, transfer_s, trained_s),
            is_spare=0 < self._settings.max_replicas <= num_members,
            timeout_s=self._settings.timeout,
            compiles=bool(compiles),
            follows_hang=bool(follows_hang),
            compare_s=compare_s,
            streamed_s=streamed_s,
        )

    def _choose_stages(self, found: Conditions | None, may_rehearse: bool) -> Stages:
        if found is None:
            return Stages()
        settings = self._settings
        stages = choose_stages(found, settings.copy_ahead, may_rehearse and settings.rehearse)
        logger.info(
            "joining through %s; %d member(s) will lose about %.2f s (%.2f s with only a heal), because "
            "a step takes %.3g s, a first step %.3g s more, and the state's transfer %.3g s",
            *(stages, found.num_members, loss_s(stages, found), loss_s(Stages(), found)),
            *(found.step_s, found.warm_up_s, found.transfer_s),
        )
        return stages

    def _ask(self, live: LiveState, source: msg.LiveSource, question: str) -> Answer | None:
        """Wait for a peer's outline, or return None if the peer does not send one."""
        with suppress(TransportError, msgspec.MsgspecError):
            while (raw := live.transport.ask(source.address, question)) == LATER and not self._must_stop():
                question = AGAIN if question == NEXT else question
            answer = msgspec.msgpack.decode(raw, type=Answer)
            self._quorums.note_holder()
            return answer
        return None

    def _must_stop(self) -> bool:
        return self._stopping or bool(self._mailbox.fatal or self._rank.leaving)

    @contextmanager
    def _downloading(
        self, live: LiveState, source: msg.LiveSource
    ) -> Iterator[tuple[TransferReport, _Fetch]]:
        """Yield a report, and a fetch from `source` that feeds it and ends when this replica must stop."""

        def update(progress: Progress) -> None:
            report.update(progress)
            if self._must_stop():
                raise TransportAborted("this replica no longer needs the copy")

        fetch = live.transport.fetch_offer
        limit_s = self._settings.heal_timeout
        with TransferReport(f"copying the state of {source.replica_id}", self._progress.transfer) as report:
            yield report, partial(fetch, source.address, deadline_s=limit_s, progress=update, verify=False)

    def _receive(
        self, live: LiveState, source: msg.LiveSource, answer: Answer, own: object
    ) -> tuple[object, int, int]:
        """Return the peer's state, and the numbers of bytes that were sent and that were already present."""
        with self._downloading(live, source) as (report, fetch):
            # I5: the state becomes a mixture of two.
            receive = partial(live.fill, answer.outline, self._rank.begin_heal, fetch=fetch)
            try:
                received = receive(own)
            except StateMismatch:
                received = receive(Examples(self._state.trained(), own))
        done, kept = (0, 0) if report.last is None else (report.last.bytes_done, report.last.bytes_kept)
        return received, sum(map(len, answer.outline.blocks.values())) + done - kept, kept

    def _load(self, live: LiveState, received: object, own: object) -> bool:
        """Load the copy, and return whether all ranks have succeeded."""
        is_rebuild = failed = False
        with suppress(Exception):  # `load` raises the same error.
            is_rebuild = self._state.is_rebuild(received, own)
        is_rebuild = bool(self._agree([is_rebuild])[0])
        try:
            self._state.load(received, is_rebuild=is_rebuild, own=own)
        except Exception as error:  # A heal reports the error if it persists.
            logger.info("could not load the copied state before joining: %r", error)
            failed = True
        if self._agree([failed])[0]:
            return False
        live.note(self._state.save())  # Loading may have replaced tensors.
        return True

    def _conclude(self, answer: Answer | None) -> None:
        """Agree on the result with the other ranks."""
        is_exact = not self._agree([answer is not None and not answer.outline.is_whole])[0]
        told = msgspec.msgpack.encode(
            answer and Copy(answer.version, answer.quorum_id, answer.members, answer.num_loops_left, is_exact)
        )
        if (group := self._connections.group_votes) is not None:
            told = group.all_gather(told)[0]
        self.result = msgspec.msgpack.decode(told, type=Copy)
        if is_exact:  # As after loading a checkpoint, the replica still heals from any that has trained.
            self._rank.adopt(self.result.version)

    def during(self, phase: Phase, *, in_step: bool) -> AbstractContextManager[None]:
        """Use the time in which this rank waits for a quorum."""
        return self._copying() if phase is Phase.OUT else nullcontext()

    @contextmanager
    def _copying(self) -> Iterator[None]:
        """Copy the state unless that was considered before, and refresh the copy while the block runs."""
        self.copy(may_rehearse=False)
        live = self._healer.live
        rank = self._rank
        if live is None or rank.version != BROKEN or rank.plan is not None:
            yield
            return
        self._stopping, self._trained = False, {t.data_ptr() for t in plain_tensors(self._state.learned())}
        task = self._connections.pool.start(partial(self._keep_fresh, live), "ftkit-copy-ahead")
        try:
            yield
        finally:
            self._stopping = True
            self._mailbox.wake()
            live.abort()
            task.wait()

    def _keep_fresh(self, live: LiveState) -> None:
        """Watch the peers while this replica waits with an incomplete state, and refresh that state."""
        due_at = 0.0
        while not self._stopping:
            self._mailbox.wait(lambda: self._stopping, REFRESH_S)
            source = None if self._stopping else self._choose_source()
            if source is not None and not self._stopping:
                began = time.monotonic()
                try:
                    live.transport.fetch_offer(source.address, {}, deadline_s=ANSWER_S)
                    self._quorums.note_holder()
                    if began >= due_at:
                        self._refresh(live, source)
                        due_at = began + (time.monotonic() - began) * REST
                except TransportError as error:
                    logger.debug("could not refresh the copy from %s: %s", source.replica_id, error)
                    self._failures += 1
            elif (
                not self._stopping
                and self._rank.version == BROKEN
                and (self._checkpoints is not None and self._checkpoints.replace_partial_copy())
            ):
                # Untrained members resume from the checkpoint, which replaces the mixed state (C3).
                self._rank.resume(FRESH)
                self._mailbox.wake()

    def _refresh(self, live: LiveState, source: msg.LiveSource) -> None:
        """Download what has changed in the tensors that are not trained. The others change in every step."""
        into = {
            name: memory for name, memory in live.memories().items() if memory.data_ptr() not in self._trained
        }
        if not into or not source.shards_alike or not self._healer.downloads:
            return
        with self._downloading(live, source) as (report, fetch):
            if not fetch(into, before_write=self._rank.begin_heal)[1]:  # This peer has offered nothing yet.
                live.transport.ask(source.address, NEXT)
        if report.last is not None and (moved := report.last.bytes_done - report.last.bytes_kept):
            self._record_copy(source, moved, report.last.bytes_kept, report.last.elapsed_s)

    def _record_copy(self, source: msg.LiveSource, moved: int, kept: int, seconds: float) -> None:
        self._quorums.record(
            "copied_ahead", source=source.replica_id, bytes=moved, bytes_kept=kept, seconds=seconds
        )

    def _choose_source(self) -> msg.LiveSource | None:
        """Ask the keeper for a training replica to copy from. After a failure, choose another one."""
        mailbox = self._mailbox
        mailbox.sources = None
        self._quorums.tell_keeper(msg.AskSources())
        mailbox.wait(lambda: mailbox.sources or self._must_stop(), ANSWER_S)
        found: msg.Sources | None = mailbox.sources
        # A checkpoint from a later quorum is newer than the state of the others, and must stay intact.
        if found is None or not found.sources or self._rank.version.epoch > found.quorum_id:
            return None
        return found.sources[self._failures % len(found.sources)]
