"""Handle requests for the Python stack traces of a replica group's ranks.

The traces go either to the log of the group's helper process (the keeper), or to the `ftkit stack` command.
"""

from __future__ import annotations

import logging
import threading
from concurrent.futures import Future, wait
from functools import partial

from ftkit.core import events as ev
from ftkit.errors import EtcdError
from ftkit.etcd import stacks
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys
from ftkit.keeper.stacks import StackCollector, waits_for_ranks

logger = logging.getLogger(__name__)

_JUDGEMENT_S = 2.5
"""How long the keeper waits to learn which rank hangs. Its ranks would replace it after 5 s of silence."""


class StackRequests:
    """Collects the ranks' stack traces on request, and logs them or sends them to `ftkit stack`.

    The work is done on background threads, and only `waiting_ranks` blocks the caller.
    """

    def __init__(self, etcd: Etcd, keys: JobKeys, replica_id: str, num_ranks: int) -> None:
        self._etcd = etcd
        self._keys = keys
        self._replica_id = replica_id
        self.collector = StackCollector(num_ranks)
        self._num_ranks = num_ranks
        self._judged: Future[list[str]] = Future()

    def log(self) -> threading.Thread:
        """Log the stacks of all ranks, and return the thread that does so."""
        self._judged = Future()
        return self.collector.start(partial(self._log, self._judged), judges=self._num_ranks > 1)

    def waiting_ranks(self) -> dict[int, bool | None]:
        """Return whether each rank was waiting for another one at the last `log`. None means unknown."""
        if self._num_ranks > 1 and wait([self._judged], _JUDGEMENT_S).done:
            return dict(enumerate(map(waits_for_ranks, self._judged.result())))
        return {}

    def note(self, event: ev.Event) -> None:
        """Check whether an etcd event holds a request from `ftkit stack` for this group, and answer if so."""
        if not isinstance(event, ev.Listed | ev.Changed) or event.section != "control":
            return
        for change in event.found if isinstance(event, ev.Listed) else (event,):
            if change.name == f"{stacks.STACK}/{self._replica_id}" and change.value is not None:
                self.collector.start(partial(self._answer, change.revision))

    def _log(self, judged: Future[list[str]], texts: list[str]) -> None:
        judged.set_result(texts)
        for rank, text in enumerate(texts):
            logger.warning("the stacks of rank %d of %s:\n%s", rank, self._replica_id, text)

    def _answer(self, revision: int, texts: list[str]) -> None:
        try:
            stacks.answer(self._etcd, self._keys, self._replica_id, revision, texts)
        except EtcdError as error:
            logger.warning("could not answer the request for the stacks of %s: %s", self._replica_id, error)
