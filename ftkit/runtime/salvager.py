"""Save a step whose peer has died: form the next quorum meanwhile, and average again among the survivors.

The training thread goes on computing. It works only while no averaged gradient has been handed out, and only
if all ranks of all survivors can; otherwise the step is repeated, in the quorum that stands by then.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from queue import Queue

from ftkit.core.rank import Phase
from ftkit.errors import FtkitError, GroupError
from ftkit.runtime.collectives import Collectives
from ftkit.runtime.connections import first_line
from ftkit.runtime.quorums import Quorums

logger = logging.getLogger(__name__)


class Salvager:
    """The thread that drives a rank while its training thread is in the middle of a step."""

    def __init__(self, quorums: Quorums, collectives: Collectives, may_salvage: Callable[[], bool]) -> None:
        """`may_salvage` says whether the step that is under way can be averaged again."""
        self._quorums = quorums
        self._collectives = collectives
        self._may_salvage = may_salvage
        self._news: Queue[bool] = Queue()
        """An entry for each time that the running quorum was over in the middle of a step; False: no more."""
        self._thread = threading.Thread(target=self._run, name="ftkit-salvager", daemon=True)
        self._thread.start()

    def wake(self) -> None:
        """The running quorum is over in the middle of a step. Any thread."""
        self._news.put(True)

    @property
    def busy(self) -> bool:
        """Whether the members are being changed right now."""
        return self._news.unfinished_tasks > 0

    def wait_idle(self) -> None:
        """Wait until the step is either saved or lost."""
        if self.busy:
            self._news.join()

    def close(self) -> None:
        """End the thread."""
        if self._thread.is_alive():
            self._news.put(False)
            self._thread.join()

    def _run(self) -> None:
        while self._news.get():
            try:
                self._save()
            except (Exception, SystemExit) as error:  # the training thread waits for this, and hears it next
                if not isinstance(error, (FtkitError, SystemExit)):
                    logger.exception("could not save the step")
                self._quorums.fail(GroupError(first_line(error)))
                self._collectives.fail()
            finally:
                self._news.task_done()
        self._collectives.fail()
        self._news.task_done()

    def _save(self) -> None:
        """One attempt, or several when members keep dying."""
        quorums, collectives, rank = self._quorums, self._collectives, self._quorums.rank
        with quorums.driving:
            while rank.error or rank.resumes:
                collectives.pause()
                if not rank.resumes:  # else all ranks of the group have agreed on it
                    quorums.cut()
                    if collectives.opened or collectives.failed:
                        break
                    quorums.agree(can_salvage=self._may_salvage())
                if not rank.resumes:
                    break
                quorums.advance(can_resume=collectives.can_salvage)
                if rank.phase is not Phase.COMPUTING:
                    break
                quorums.record("salvaged")
                collectives.resume()
            else:
                return
            collectives.fail()
