"""Send one request to one source, and turn error responses into exceptions.

A source is a process that serves a state over HTTP. The caller decides whether to retry a failed request.
"""

from __future__ import annotations

import json
from typing import Final
from urllib.parse import quote

import xxhash

from transport import wire
from transport.errors import SourceError, TokenRefused, VersionMismatch
from transport.joiner.link import Garbled, Link, Lost, Reply
from transport.source.routes import CHECKSUM
from transport.state.manifest import HASH_BYTES

SMALL_BODY: Final = 1 << 20


class NotPublished(Exception):
    """The source has not published any state at the moment."""


class SourceBusy(Lost):
    """The source has reached its limit of connections, and asks the client to try again."""


class OtherLayout(VersionMismatch):
    """Two sources serve the same version of a state, but arrange its bytes differently.

    A byte range would mean different data at each source. The fetch therefore cannot use both.
    """


TROUBLE: Final = (NotPublished, Lost, Garbled, SourceError, wire.PeerStalled)
"""The exceptions that a request to a source can raise."""


def ask(
    link: Link,
    version: str,
    what: str,
    headers: dict[str, str] | None = None,
    *,
    method: str = "GET",
    wait_s: float = 0.0,
) -> Reply:
    """Send a request and return the response's status and headers; raise if the status is an error."""
    path = f"/v1/{quote(version, safe='')}/{what}"
    reply = link.request(method, path, headers or {}, patience_s=wait_s)
    if reply.status in (200, 206):
        return reply
    detail = link.read_body(reply, SMALL_BODY)
    if reply.status in (401, 403):
        raise TokenRefused("the source refused the token")
    if reply.status == 404:
        raise NotPublished
    if reply.status == 412 and "etag" in reply.headers:
        raise OtherLayout(
            "this source's tensors differ in name, shape or layout from those of the other sources"
        )
    if reply.status == 412:
        raise _other(detail)
    if reply.status == 503:
        raise SourceBusy("the source is busy")
    raise Garbled(f"the source responded with HTTP status {reply.status}")


def checked_body(link: Link, reply: Reply, limit: int) -> bytes:
    """Read a response body, verify it against the checksum in its header, and return it."""
    raw = link.read_body(reply, limit)
    if xxhash.xxh3_128_hexdigest(raw) != reply.headers.get(CHECKSUM):
        raise Garbled("the source's response was corrupted in transit")
    return raw


def ask_checksums(link: Link, version: str, what: str, count: int) -> list[bytes]:
    """Request `count` chunk checksums from a source, and return them as a list."""
    raw = checked_body(link, ask(link, version, what), SMALL_BODY)
    if len(raw) != HASH_BYTES * count:
        raise Garbled("the source sent a different number of checksums than requested")
    return [raw[at : at + HASH_BYTES] for at in range(0, len(raw), HASH_BYTES)]


def _other(detail: bytes) -> VersionMismatch:
    try:
        latest = str(json.loads(detail)["latest"])
    except (ValueError, KeyError, TypeError, RecursionError):
        return VersionMismatch("the source serves a different version")
    error = VersionMismatch(f"the source serves version {latest[:200]!r}")
    error.latest = latest
    return error
