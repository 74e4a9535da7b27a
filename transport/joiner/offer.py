"""Download tensors from a peer that is still using them.

The set of tensors that a peer serves in this way is called its offer. `source/offer.py` has the serving side.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace

import torch

from transport.errors import SourceError
from transport.joiner.context import FetchSettings
from transport.joiner.fetch import Fetch
from transport.source.offer import OFFER
from transport.state.pieces import JoinedPieces, pieces_of


class OfferFetch(Fetch):
    """One download of the tensors that a peer serves while it keeps using them.

    `HTTPTransport.fetch_offer` describes the arguments.
    """

    def __init__(
        self,
        source: str,
        into: Mapping[str, torch.Tensor],
        settings: FetchSettings,
        *,
        before_write: Callable[[], None],
        unless: str,
        pieces: Mapping[str, range] | None,
    ) -> None:
        # The peer may write to an offered tensor, so a wrong checksum is no sign of a fault.
        settings = replace(settings, fault_level=logging.INFO if pieces is None else logging.DEBUG)
        super().__init__([source], OFFER, None, settings)
        self._memories = into
        self._before_write = before_write
        self._unless = unless
        self._chosen = pieces

    def run(self) -> tuple[str, list[str]]:
        """Download the parts of the offered tensors that differ from the local tensors.

        Return two values: the id of the peer's offer, and the names of the local tensors that now equal the
        peer's tensors.
        """
        try:
            manifest = self.open()
            memories: list[torch.Tensor | None] = [None] * len(manifest.blocks)
            names = []
            if manifest.etag != self._unless:
                for entry in manifest.tensors:
                    memory = self._memories.get(entry.name)
                    if memory is not None and memory.numel() == manifest.blocks[entry.block].nbytes:
                        memories[entry.block] = memory
                        names.append(entry.name)
            if names:
                pieces = pieces_of(manifest)
                if self._chosen is None:
                    present = self._compare(pieces, memories)
                    wanted = [
                        memories[p.block] is not None and not has
                        for p, has in zip(pieces, present, strict=True)
                    ]
                else:
                    chosen = {entry.block: self._chosen.get(entry.name, ()) for entry in manifest.tensors}
                    present = [False] * len(pieces)
                    wanted = [
                        memories[p.block] is not None and p.low // manifest.chunk in chosen[p.block]
                        for p in pieces
                    ]
                if any(wanted):
                    self._before_write()
                in_use = self._chosen is not None  # The caller fetches chosen pieces while it trains.
                self._receive_part(
                    JoinedPieces(manifest, pieces, wanted), pieces, present, memories, in_use=in_use
                )
        finally:
            self.end()
        return manifest.etag, names

    def _raise_if_hopeless(self) -> None:
        """Raise an error if the download should be abandoned.

        Unlike an ordinary fetch, this download ends the first time that the peer is silent for `stall_s`
        seconds. The download is only an optimization, so it is not worth waiting for a slow peer.
        """
        super()._raise_if_hopeless()
        (source,) = self.sources
        if source.total_stalls:
            raise SourceError(f"{source.address} {source.last}", {source.address: source.report})
