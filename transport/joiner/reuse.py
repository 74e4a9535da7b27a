"""Find the chunks that the destination already holds, so that only the other chunks are fetched.

This module hashes the destination's memory chunk by chunk and compares the hashes with the source's
checksums. It starts with a sample of evenly spaced chunks. If no sampled chunk matches, the remaining chunks
are not hashed. That is the usual case after an optimizer step, because most optimizers change every chunk.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Final

from transport.joiner.ask import TROUBLE, ask_checksums
from transport.joiner.context import FetchContext, Over
from transport.joiner.ledger import Ledger
from transport.joiner.link import Link
from transport.state.destination import Destination
from transport.state.manifest import checksum

logger = logging.getLogger(__name__)

SAMPLE: Final = 16
"""The number of chunks in the spot check for data that this process already has.

If none of these chunks matches the source's checksum, the other chunks are not compared.
"""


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

    def run(self) -> None:
        """Compare all chunks, and record the matching ones in the ledger."""
        try:
            self._run()
        except Over:
            with self._context.changed:
                self._check()

    def _run(self) -> None:
        _, ledger, destination = self._context.work
        begun = time.monotonic()
        for number in range(ledger.num_chunks):
            here = destination.in_place(*ledger.bounds(number))
            if here and not self._compare(ledger, destination, number):
                break
        logger.info(
            "%d of %d MB of version %s were already present; the comparison took %.3f s",
            self._context.bytes_kept // 10**6,
            ledger.size // 10**6,
            self._context.version,
            time.monotonic() - begun,
        )

    def finds_any(self) -> bool:
        """Spot-check a few chunks, and return whether a comparison of all chunks is worthwhile.

        The result is True if the local data of any checked chunk is already correct. It is also True if the
        source did not send the checksums.
        """
        try:
            return self._sample()
        except Over:
            with self._context.changed:
                self._check()
            return True

    def _sample(self) -> bool:
        context = self._context
        _, ledger, destination = context.work
        assert context.reference is not None
        link = context.new_link(context.reference)
        try:
            for i in range(count := min(SAMPLE, ledger.num_chunks)):
                number = (2 * i + 1) * ledger.num_chunks // (2 * count)
                if not destination.in_place(*ledger.bounds(number)):
                    continue
                expected = ledger.expected(number) or self._ask(link, number)
                if expected == checksum(destination.views(*ledger.bounds(number))):
                    return True
        except TROUBLE as error:
            logger.info("source %s did not send checksums: %r", context.reference.address, error)
            return True
        finally:
            context.drop_link(link)
        return False

    def _ask(self, link: Link, number: int) -> bytes:
        (digest,) = ask_checksums(link, self._context.version, f"hashes?first={number}&last={number + 1}", 1)
        return digest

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
        if checksum(destination.views(*ledger.bounds(number))) == expected:
            context.keep(number)
        return True
