"""Find the chunks that arrived intact before a transfer over a process group failed.

This module hashes the local memory chunk by chunk, and compares the hashes with the source's checksums. Only
the chunks that do not match are then downloaded over HTTP.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from transport.joiner.context import FetchContext, Over
from transport.joiner.ledger import Ledger
from transport.state.destination import Destination
from transport.state.manifest import checksum

logger = logging.getLogger(__name__)


class Reuse:
    """A search for parts of the state that the local tensors already hold.

    A chunk whose local checksum equals the source's checksum need not be downloaded. The search runs in the
    calling thread, before any data is requested.
    """

    def __init__(self, context: FetchContext, check: Callable[[], None]) -> None:
        """Prepare the search for reusable chunks.

        `check` is a callback that raises if the fetch must end. It is called while the lock `context.changed`
        is held.
        """
        self._context, self._check = context, check

    def run(self, arrived: int) -> None:
        """Verify the data that arrived before the transfer failed, and mark the correct chunks as done.

        `arrived` is the length of that data in bytes, counted from the start of the state.
        """
        try:
            self._run(arrived)
        except Over:
            with self._context.changed:
                self._check()

    def _run(self, arrived: int) -> None:
        _, ledger, destination = self._context.work
        begun = time.monotonic()
        for number in range(ledger.num_chunks):
            if number * ledger.chunk >= arrived or not self._compare(ledger, destination, number):
                break
        logger.info(
            "%d of %d MB of state version %s arrived intact before the transfer over the process group "
            "failed; verifying them took %.3f s",
            self._context.bytes_kept // 10**6,
            ledger.size // 10**6,
            self._context.version,
            time.monotonic() - begun,
        )

    def _compare(self, ledger: Ledger, destination: Destination, number: int) -> bool:
        """Mark a chunk as done if the destination already holds the correct bytes for it.

        Return False if the chunk's expected checksum does not arrive in time, and True otherwise.
        """
        context = self._context
        late = time.monotonic() + context.settings.stall_s
        with context.changed:
            while (expected := ledger.expected(number)) is None:
                if time.monotonic() >= late:
                    return False
                context.wait(late - time.monotonic())
            context.check()
        if checksum(destination.read(*ledger.bounds(number))) == expected:
            context.keep(number)
        return True
