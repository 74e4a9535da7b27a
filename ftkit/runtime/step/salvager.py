"""Finish the current step after another replica has died, by redoing the all-reduce among the survivors.

This is called salvaging. It runs on a background thread while the training thread keeps computing. It works
only if the script has not received an averaged gradient yet, and if all ranks of all survivors can take part.
Otherwise the survivors repeat the whole step.

The background thread must not call NCCL while the script may be using its own NCCL communicators (invariant
H8). In that case it only regroups the survivors, and the training thread redoes the all-reduce in
`TrainingStep.reduce`.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from queue import Queue

from ftkit.core.rank import Phase
from ftkit.errors import FtkitError, GroupError
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.step.collectives import Collectives

logger = logging.getLogger(__name__)


class Salvager:
    """A background thread that tries to finish the current step when another replica dies.

    It connects to the remaining replicas and redoes the step's all-reduces. The training thread keeps
    computing meanwhile.
    """

    def __init__(self, quorums: Quorums, collectives: Collectives, may_salvage: Callable[[], bool]) -> None:
        """Start the thread. `may_salvage` returns whether the current step's all-reduce can be redone."""
        self._quorums = quorums
        self._collectives = collectives
        self._may_salvage = may_salvage
        self._requests: Queue[bool] = Queue()
        """The thread's work queue.

        True means that a failure has interrupted a step. False tells the thread to stop.
        """
        self._thread = threading.Thread(target=self._run, name="ftkit-salvager", daemon=True)
        self._thread.start()

    def wake(self) -> None:
        """Tell the thread that a failure has interrupted the current step. Any thread may call this."""
        self._requests.put(True)

    @property
    def busy(self) -> bool:
        """Whether the recovery thread is handling a failure, or has one in its queue."""
        return self._requests.unfinished_tasks > 0

    def waiting_since(self) -> list[float]:
        """Count a salvage as a wait for peers that keeps making progress; see `Waits`."""
        return [time.monotonic()] if self.busy else []

    def wait_idle(self) -> None:
        """Wait until this thread has handled every quorum failure that was reported.

        Afterwards, either the surviving replicas have restarted the step's all-reduces, or the step has
        failed.
        """
        if self._requests.unfinished_tasks:
            with self._quorums.connections.script_waits():
                self._requests.join()

    def close(self) -> None:
        """Stop the thread."""
        if self._thread.is_alive():
            self._requests.put(False)
            self._thread.join()

    def _run(self) -> None:
        while self._requests.get():
            try:
                self._save()
            # the training thread is waiting, and sees the failure next
            except (Exception, SystemExit) as error:
                if not isinstance(error, (FtkitError, SystemExit)):
                    logger.exception("could not redo the step's all-reduce among the surviving replicas")
                self._quorums.fail(GroupError(first_line(error)))
                self._collectives.fail()
            finally:
                self._requests.task_done()
        self._collectives.fail()
        self._requests.task_done()

    def _save(self) -> None:
        """Try to redo the step's all-reduces in a new quorum. Retry if more replicas die meanwhile."""
        quorums = self._quorums
        collectives = self._collectives
        rank = self._quorums.rank
        with quorums.driving:
            while rank.error or rank.resumes:
                if rank.resumes:  # The group's ranks have already agreed to resume.
                    collectives.pause()
                else:
                    # The abort comes first, because a launch holds the queue's lock while it waits for peers.
                    quorums.abort_collectives()
                    collectives.pause()
                    if collectives.opened or collectives.failed:
                        break
                    quorums.agree(can_salvage=self._may_salvage())
                if not rank.resumes:
                    break
                quorums.advance(can_resume=collectives.can_salvage)
                if rank.phase is not Phase.COMPUTING:
                    break
                quorums.record("salvaged")
                if not quorums.connections.is_postponed:
                    collectives.resume()
            else:
                return
            collectives.fail()
