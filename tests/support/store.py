"""Ranks that meet in a rendezvous store."""

from __future__ import annotations

import time

from ftkit.groups.link import StoreLink
from ftkit.groups.store import RendezvousStore


def meet(store: RendezvousStore, prefix: str, rank: int, size: int) -> StoreLink:
    return meet_as(store.address, prefix, rank, size)


def meet_as(address: str, prefix: str, rank: int, size: int) -> StoreLink:
    link = StoreLink(address)
    link.join(prefix, rank, size, time.monotonic() + 10)
    return link
