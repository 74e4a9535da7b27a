"""Let a new replica download the tensors that do not change, before it asks to join the job.

The other replicas keep training during the download. When the new replica then joins, it receives the current
state from a peer. That transfer compares checksums, and sends only what is missing or has changed. A download
that fails or is out of date therefore costs only time.

A spare replica may wait for a long time before it joins. It updates its copy whenever the peer offers other
tensors or other content.
"""

from __future__ import annotations

import gc
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ftkit.config import Settings
from ftkit.core.model import BROKEN, FRESH
from ftkit.core.rank import Rank
from ftkit.keeper import messages as msg
from ftkit.keeper.client import KeeperClient
from ftkit.keeper.progress import StepPhase
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.quorum.transfer_report import TransferReport
from ftkit.runtime.state.unchanged.survey import Survey
from transport import TransportError
from transport.source.offer import OFFER

logger = logging.getLogger(__name__)

ATTEMPTS = 3
"""How many times a new replica tries to download the unchanged tensors before it joins without them."""

ANSWER_S = 2.0
"""How many seconds to wait for the sidecar process (the keeper) to list the replicas that are training."""

REFRESH_S = 2.0
"""The seconds between two checks of whether the copied tensors are out of date.

The checks run while this replica waits to join.
"""


class CopyAhead:
    """Downloads frozen tensors for one rank of a new replica, before that replica joins the job.

    Less data then remains to be sent when the replica joins and the other replicas have to wait.
    """

    def __init__(
        self,
        survey: Survey | None,
        settings: Settings,
        rank: Rank,
        *,
        keeper: KeeperClient,
        mailbox: Mailbox,
        progress: ProgressReporter,
        record: Callable[..., None],
    ) -> None:
        self._survey, self._settings, self._rank = survey, settings, rank
        self._keeper, self._mailbox, self._progress, self.record = keeper, mailbox, progress, record
        self._stopping = self._is_prepared = False
        self._source = self._copied = ""
        """`_source` is the id of the replica that was last chosen to copy from.

        `_copied` identifies the set of tensors (the offer) that was last copied completely. The same offer is
        not copied twice.
        """
        self._failures = 0
        self.has_checkpoint: Callable[[], bool] = lambda: False
        """A callback that returns whether the job has a checkpoint from which this replica can resume."""
        self.needs_checkpoint = False
        """Whether this rank must load a checkpoint or receive a peer's state before it trains.

        This is set if a download has overwritten some of the rank's tensors, and no peer is left to send the
        rest. The rank then reports itself as untrained, so that the job resumes from a checkpoint. It must
        not train from its partly overwritten state.
        """
        self.source_seen_at = -math.inf
        """The monotonic time at which a replica with the current state last answered."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Copy the tensors that do not change, and then enter the `with` block.

        While the block runs, a background thread keeps the copies up to date.

        A replica that has already been a member of the job copies nothing. The copy would overwrite its
        tensors, and the job may still need their values.
        """
        survey, rank, mailbox = self._survey, self._rank, self._mailbox
        if survey is not None:
            survey.begin()
        # Members that have just resumed from a checkpoint count as new, but must not overwrite each other.
        is_needed = rank.trains_since is not None or (rank.plan is not None and rank.version > FRESH)
        if survey is None or is_needed or not (survey.regions or survey.frozen):
            yield
            return
        if survey.state.is_equal_on_ranks and self._settings.group_rank:  # The heal copies from rank 0.
            yield
            return
        self._stopping = self._is_prepared = False
        self._progress.mark(StepPhase.HEALING)
        thread = threading.Thread(target=self._run, args=[survey], name="ftkit-copy-ahead", daemon=True)
        thread.start()
        try:
            mailbox.wait(lambda: self._is_prepared or mailbox.fatal or rank.leaving)
            gc.collect(1)  # otherwise the startup's young objects are collected while the others wait
            yield
        finally:
            self._stopping = True
            mailbox.wake()
            survey.transport.abort(OFFER)
            thread.join()
            survey.transport.abort()  # this allows later copies again

    def _run(self, survey: Survey) -> None:
        try:
            for _ in range(ATTEMPTS):
                if self._stopping or self._copy(survey):
                    break
            while not self._stopping:
                self._prepared()
                pause_s = REFRESH_S * 2 ** min(self._failures, 4)
                self._mailbox.wait(lambda: self._stopping, pause_s)
                if not self._stopping:
                    self._copy(survey)
        except Exception:
            logger.exception(
                "could not prefetch the tensors that training does not modify, such as frozen weights; this "
                "replica will receive them when it joins the job"
            )
        finally:
            self._prepared()

    def _prepared(self) -> None:
        self._is_prepared = True
        self._mailbox.wake()

    def _copy(self, survey: Survey) -> bool:
        """Make one attempt to copy the unchanged tensors from a training replica.

        Return False only if the transfer has failed and should be retried. Having no replica to copy from is
        not a failure.
        """
        source = self._choose_source()
        if source is None:
            if self._rank.version == BROKEN and self._rank.plan is None and self.has_checkpoint():
                # Untrained members resume from the checkpoint, which replaces the mixed state (C3).
                self.needs_checkpoint = True
                self._rank.resume(FRESH)
                self._mailbox.wake()
            return True
        name, address = source.replica_id, source.address
        regions = survey.regions if source.shards_alike else {}
        into = {key: memory for key, region in regions.items() if (memory := region.memory()) is not None}
        try:
            with TransferReport(f"copying unchanged tensors from {name}", self._progress.transfer) as report:
                offer, copied = survey.transport.fetch_offer(
                    address,
                    into,
                    deadline_s=self._settings.quorum_timeout,
                    progress=report.update,
                    before_write=self._rank.begin_heal,  # I5: the state becomes a mixture of two
                    unless=self._copied,
                )
        except TransportError as error:
            if not self._stopping:
                logger.info(
                    "could not download the unchanged tensors from %s before joining: %s",
                    name,
                    first_line(error),
                )
                self._failures, self._source = self._failures + 1, ""
            return False
        self._failures, self.source_seen_at = 0, time.monotonic()
        if offer != self._copied:
            self._copied, survey.skips_step = offer, True
            # The heal and the first vote need these checksums, while the other replicas wait.
            unchanged = [*survey.frozen, *(regions[key] for key in copied)]
            survey.checksums.learn(unchanged, stop=lambda: self._stopping)
        if copied and report.last is not None:
            kept, seconds = report.last.bytes_kept, report.last.elapsed_s
            received = report.last.bytes_done - kept
            self.record("copied_ahead", source=name, bytes=received, bytes_kept=kept, seconds=seconds)
            text = "copied %.1f MB of unchanged tensors from %s in %.3f s; %.1f MB were already present"
            logger.info(text, received / 1e6, name, seconds, kept / 1e6)
        return True

    def _choose_source(self) -> msg.Source | None:
        """Choose the replica to copy from, or return None if no replica is suitable.

        The keeper process lists the replicas that are training. The previous choice is kept while it is on
        that list, unless a copy from it fails.
        """
        mailbox = self._mailbox
        mailbox.sources = None
        self._keeper.send(msg.AskSources())
        mailbox.wait(lambda: mailbox.sources or self._stopping, ANSWER_S)
        found: msg.Sources | None = mailbox.sources
        # A checkpoint from a later quorum is newer than the state of the others, and must stay intact.
        if found is None or not found.sources or self._rank.version.epoch > found.quorum_id:
            return None
        other = found.sources[self._failures % len(found.sources)]
        source = next((s for s in found.sources if s.replica_id == self._source), other)
        self._source = source.replica_id
        return source
