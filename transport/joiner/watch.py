"""Decide when a joiner stops waiting for a source that sends over a process group.

A process group cannot tell a slow message from one that will never arrive, so the joiner asks over HTTP.
"""

from __future__ import annotations

import time
from typing import Final

from transport import wire
from transport.joiner.context import FetchContext, Source
from transport.joiner.link import Link

PROBE_S: Final = 0.5
"""The seconds without a message after which the source is asked whether it is still there."""


class SourceWatch:
    """The joiner's view of the source during one transfer. `link` is the connection of the request."""

    def __init__(self, context: FetchContext, source: Source, link: Link) -> None:
        self._context = context
        self._source = source
        self._link = link
        self.restart()

    def restart(self) -> None:
        """Record that the wait for the next message begins now."""
        self._since = self._probed_at = time.monotonic()

    def is_gone(self) -> bool:
        """Return whether the source has closed the connection. Raise if waiting longer would risk the fetch.

        A message gets half of the remaining time, so that the other half is left for HTTP.
        """
        context = self._context
        now = time.monotonic()
        if now - self._since > max(context.settings.stall_s, context.deadline - now):
            raise TimeoutError(f"no message has arrived for {now - self._since:.1f} s")
        others = (each for each in context.sources if each is not self._source)
        if now - self._probed_at > PROBE_S and any(each.dead is None for each in others):
            self._probe()
        return self._link.gone()

    def _probe(self) -> None:
        """Raise if the source does not answer within `stall_s`. Any status counts as an answer."""
        context = self._context
        source = self._source
        link = context.new_link(source)
        try:
            link.request("HEAD", "/", {})
        except wire.PeerStalled:
            silence = f"was silent for {context.settings.stall_s:g} s"
            source.audit_failures += 1  # Another source must supply the checksums.
            context.note(source, silence, context.settings.stall_s)
            raise TimeoutError(f"the source {silence}") from None
        finally:
            context.drop_link(link)
        self._probed_at = time.monotonic()
