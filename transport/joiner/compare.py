"""Check, before a download starts, that all sources offer the same content.

A fetch takes its checksums from one source. If another source's data differs, the fetch continues without
that source. That is the right behavior for a replica that heals. A user, however, may list the URLs of two
different files by mistake. Without this check, the user would receive one of the files and see no error.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

from transport.errors import MalformedState, TransportTimeout, VersionMismatch
from transport.joiner.ask import TROUBLE, ask, ask_checksums, checked_body
from transport.joiner.link import Link
from transport.state.manifest import MAX_MANIFEST, Manifest, parse

BATCH: Final = 4
"""The number of checksums to ask a source for in one request.

The source may have to read and hash one chunk of data for each checksum. The number is small, so that even a
source with a slow disk answers in time.
"""


@dataclass(slots=True)
class _Offer:
    """What one source has reported about its content so far.

    This is the list of tensors (the manifest) and the checksums of the data. These reports are compared to
    detect sources that serve different files.
    """

    address: str
    manifest: Manifest
    checksums: list[bytes] = field(default_factory=list)


def compare_sources(
    sources: Sequence[str], version: str, make_link: Callable[..., Link], deadline: float
) -> None:
    """Check that all sources serve the same content, and raise `VersionMismatch` if they do not.

    Both the arrangement of the bytes and their checksums are compared. A source that fails or lacks `version`
    is ignored here. The download itself copes with such sources.
    """
    addresses = list(dict.fromkeys(sources))
    if len(addresses) < 2:
        return
    ended = False

    def check() -> None:
        if ended or time.monotonic() >= deadline:
            raise TransportTimeout("the sources could not be compared within the time limit")

    def describe(address: str) -> _Offer | None:
        link = make_link(address, check=check)
        with contextlib.closing(link), contextlib.suppress(MalformedState, *TROUBLE):
            return _Offer(address, _manifest(link, version))
        return None

    def add_checksums(offer: _Offer) -> None:
        link = make_link(offer.address, check=check)
        manifest = offer.manifest
        with contextlib.closing(link), contextlib.suppress(*TROUBLE):
            for first in range(0, manifest.num_chunks, BATCH):
                check()
                last = min(first + BATCH, manifest.num_chunks)
                what = f"hashes?first={first}&last={last}"
                offer.checksums += ask_checksums(link, manifest.version, what, last - first)

    with ThreadPoolExecutor(len(addresses)) as pool:
        try:
            offers = [offer for offer in pool.map(describe, addresses) if offer is not None]
            if len(offers) > 1:
                _refuse_differences(offers)
                list(pool.map(add_checksums, offers))
                _refuse_differences(offers)
        finally:
            ended = True  # After Ctrl-C, the threads must not read the remaining checksums.


def _manifest(link: Link, version: str) -> Manifest:
    """Return the manifest of `version`, or of the source's current version if `version` is empty."""
    try:
        reply = ask(link, version, "manifest?hashes=0")
    except VersionMismatch as error:
        if version or not error.latest:
            raise
        return _manifest(link, error.latest)
    return parse(checked_body(link, reply, MAX_MANIFEST))


def _refuse_differences(offers: Sequence[_Offer]) -> None:
    fullest = max(offers, key=lambda offer: len(offer.checksums))
    for offer in offers:
        same_bytes = offer.checksums == fullest.checksums[: len(offer.checksums)]
        if offer.manifest.etag != fullest.manifest.etag or not same_bytes:
            raise VersionMismatch(
                f"the sources serve different content: {fullest.manifest.version!r} at {fullest.address} "
                f"differs from {offer.manifest.version!r} at {offer.address}; fetch different files one by "
                "one, or serve the folder that contains them"
            )
