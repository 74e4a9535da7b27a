"""Find the chunks that arrived intact before a transfer over a process group failed.

This module hashes the local memory chunk by chunk, and compares the hashes with the source's checksums. Only
the chunks that do not match are then downloaded over HTTP.
"""

from __future__ import annotations

import logging
import time

from transport.joiner.context import FetchContext
from transport.joiner.ledger import Checklist
from transport.state.manifest import checksum

logger = logging.getLogger(__name__)


def keep_intact(context: FetchContext, arrived: int) -> None:
    """Verify the data that arrived before the transfer failed, and mark the correct chunks as done.

    `arrived` is the length of that data in bytes, counted from the start of the state. A chunk whose local
    checksum equals the source's checksum need not be downloaded. The search runs in the calling thread,
    before any data is requested. It raises `Over` if the fetch must end.
    """
    _, ledger, destination = context.work
    begun = time.monotonic()
    for number in range(ledger.num_chunks):
        if number * ledger.chunk >= arrived or (expected := _expected(context, ledger, number)) is None:
            break
        if checksum(destination.read(*ledger.bounds(number))) == expected:
            context.accept(number, kept=True)
    logger.info(
        "%d of %d MB of state version %s arrived intact before the transfer over the process group "
        "failed; verifying them took %.3f s",
        context.bytes_kept // 10**6,
        ledger.size // 10**6,
        context.version,
        time.monotonic() - begun,
    )


def _expected(context: FetchContext, ledger: Checklist, number: int) -> bytes | None:
    """Wait for a chunk's expected checksum. Return None if it does not arrive in time."""
    late = time.monotonic() + context.settings.stall_s
    with context.changed:
        while (expected := ledger.expected(number)) is None:
            if time.monotonic() >= late:
                return None
            context.wait(late - time.monotonic())
        context.check()
    return expected
