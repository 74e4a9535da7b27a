"""Download the expected checksums of all chunks while the worker threads download the data.

The checksums are requested from the source that sent the manifest, which is called the reference. If that
source stops responding, they are requested from any other live source.
"""

from __future__ import annotations

import logging
from typing import Final

from transport import wire
from transport.errors import SourceError
from transport.joiner.ask import NotPublished, ask_checksums
from transport.joiner.context import FetchContext, Source
from transport.joiner.ledger import Checklist
from transport.joiner.link import Garbled, Link, Lost

logger = logging.getLogger(__name__)

HASH_BATCH: Final = 16
PAUSE_S: Final = 0.05


class Auditor:
    """The thread that downloads the checksums, while other threads download the data.

    The data is split into chunks, and each chunk is verified against one checksum. This thread uses its own
    connection.
    """

    def __init__(self, context: FetchContext) -> None:
        self.context = context

    def run(self) -> None:
        """Request checksums until all of them are known or the fetch has ended."""
        link: Link | None = None
        source: Source | None = None
        context = self.context
        _, ledger, _ = context.work
        try:
            while True:
                with context.changed:
                    wanted = ledger.next_unknown(HASH_BATCH if context.selection is None else 1)
                    if wanted is None:
                        return
                    best = self._choose()
                if link is None or best is not source:
                    if link is not None:
                        self.context.drop_link(link)
                    link = self.context.take_link(best)
                    source = best
                self._get(link, best, ledger, *wanted)
        finally:
            if link is not None:
                self.context.drop_link(link)

    def _choose(self) -> Source:
        """Choose the source to ask for checksums, and wait if none is usable.

        The source with the fewest failed checksum requests is chosen. In a tie, the source that sent the
        manifest wins.
        """
        context = self.context
        while True:
            self.context.check()
            up = [s for s in context.sources if (s.ready or s is context.reference) and s.dead is None]
            if up:
                return min(up, key=lambda s: (s.audit_failures, s is not context.reference, s.turn))
            context.wait()

    def _get(self, link: Link, source: Source, ledger: Checklist, first: int, last: int) -> None:
        try:
            selection = self.context.selection
            query = self.context.route("hashes", f"first={first}&last={last}")
            if selection is not None:
                query = f"rows?at={selection.spec(*ledger.bounds(first))}&digest=1"
            digests = ask_checksums(link, self.context.version, query, last - first)
        except (NotPublished, Lost, Garbled, wire.PeerStalled) as error:
            # The source's workers decide whether the source is dead.
            logger.info("source %s did not send checksums: %r", source.address, error)
            link.close()
            with self.context.changed:
                source.audit_failures += 1
                self.context.wait(PAUSE_S)
            return
        except SourceError as error:
            self.context.kill(source, error)
            return
        for number, digest in enumerate(digests, first):
            with self.context.changed:
                right = ledger.expect(number, digest)
            if right is not None:
                self.context.settle(number, right)
        if not self.context.begun:
            with self.context.changed:
                # `keep_intact` is waiting to compare local data with these checksums.
                self.context.changed.notify_all()
