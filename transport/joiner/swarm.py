"""Decide which chunks a joiner requests from the sources, and which it expects from other joiners.

A swarm is a set of joiners that fetch the same version. Each of its K joiners owns one K-th of the chunks. A
joiner fetches its own chunks from the sources and all other chunks from their owners, so the sources send
each byte about once. The chunks of a joiner that is gone, late or slow are divided among the other joiners.

This module uses no sockets and no locks (the caller holds a lock), and takes the time as an argument.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from transport.joiner.ledger import Mask

MAX_SWARM: Final = 16
"""The maximum number of fetching processes that exchange chunks with each other.

If there are more processes, they are split into several independent sets.
"""
PATIENCE_S: Final = 1.0
"""The minimum number of seconds without progress before another joiner counts as stalled.

If transferring four chunks takes longer than this value, that transfer time is used instead.
"""
SLOWER: Final = 4
"""How many times slower than the sources another fetching process may send its chunks.

If that process is even slower, the chunks are requested from the sources instead.
"""


@dataclass(slots=True)
class Peer:
    """The known status of another process that is fetching the same state (a joiner)."""

    turn: int
    have: Mask
    news_at: float
    """The time at which the joiner was last seen to have received a new chunk."""
    good: bool = False
    """True if the joiner is reachable and responds."""
    chunk_s: float = 0.0
    """The seconds that the joiner needs to send a chunk on one connection, or 0 if unknown."""

    def update(self, have: Mask, now: float) -> None:
        """Record which chunks the joiner has."""
        if have.sum() > self.have.sum():
            self.news_at = now
        self.have = have


def neighbours(joiners: Sequence[str], own: str) -> tuple[list[str], int]:
    """Return the addresses of the fetching processes that exchange chunks with the process at `own`.

    The result is a pair: a list of addresses that includes `own`, and the index of `own` in that list. If
    `own` is not in `joiners`, the list contains only `own`.
    """
    everyone = list(dict.fromkeys(joiners))
    if own not in everyone:
        return [own], 0
    first = everyone.index(own) // MAX_SWARM * MAX_SWARM
    swarm = everyone[first : first + MAX_SWARM]
    return swarm, swarm.index(own)


class Swarm:
    """The division of the chunks among the processes that fetch the same version (the joiners).

    Each joiner has its own instance, which reflects what that joiner knows.
    """

    def __init__(self, num_chunks: int, num_joiners: int, turn: int, started: float) -> None:
        self.num_chunks, self.num_joiners, self.turn, self.started = num_chunks, num_joiners, turn, started
        self._shares: dict[tuple[int, ...], list[Mask]] = {}

    @property
    def first(self) -> int:
        """Return the index of the chunk that this joiner fetches first."""
        return self.turn * self.num_chunks // self.num_joiners

    def wanted(self, peers: Sequence[Peer], open_chunks: Mask, now: float, chunk_s: float) -> Mask:
        """Return a mask of the chunks to request from the sources instead of from other joiners.

        Only the chunks in `open_chunks`, which no worker is fetching yet, are considered. `chunk_s` is the
        number of seconds that a source needs to send one chunk on one connection, or 0 if that time is
        unknown.
        """
        here = np.zeros(self.num_chunks, np.bool_)
        hopeful = {self.turn}
        for peer in peers:
            if not peer.good or self._slow(peer, open_chunks, chunk_s):
                continue
            here |= peer.have
            if self._hopeful(peer, now, chunk_s):
                hopeful.add(peer.turn)
        turns = tuple(sorted(hopeful))
        return open_chunks & self._share_out(turns)[turns.index(self.turn)] & ~here

    @staticmethod
    def _slow(peer: Peer, open_chunks: Mask, chunk_s: float) -> bool:
        """Return True if the sources would send the chunks much faster than `peer` would.

        Only chunks that `peer` has and that are in `open_chunks` are considered.
        """
        count = int((peer.have & open_chunks).sum())
        return bool(chunk_s) and count * peer.chunk_s > SLOWER * count * chunk_s + PATIENCE_S

    def _hopeful(self, peer: Peer, now: float, chunk_s: float) -> bool:
        """Return True if waiting for `peer` is worthwhile.

        That is the case if `peer` is expected to receive its assigned chunks soon.
        """
        patience_s = max(PATIENCE_S, 4 * chunk_s)
        got = int(peer.have.sum())
        if got == self.num_chunks:
            return True
        if now - peer.news_at >= patience_s:
            return False
        if now - self.started < patience_s:
            return True  # It is too early to estimate the joiner's rate.
        everyone = tuple(range(self.num_joiners))
        missing = int((self._share_out(everyone)[peer.turn] & ~peer.have).sum())
        theirs_s = missing * (now - self.started) / got if got else 0.0
        return not chunk_s or theirs_s <= 2 * missing * chunk_s + patience_s

    def _share_out(self, turns: tuple[int, ...]) -> list[Mask]:
        """Divide all chunks among the joiners whose indices are in `turns`; return one mask per joiner."""
        shares = self._shares.get(turns)
        if shares is None:
            shares = [np.zeros(self.num_chunks, np.bool_) for _ in turns]
            for turn in range(self.num_joiners):
                low = turn * self.num_chunks // self.num_joiners
                high = (turn + 1) * self.num_chunks // self.num_joiners
                if turn in turns:
                    shares[turns.index(turn)][low:high] = True
                    continue
                for i, share in enumerate(shares):
                    a, b = (low + (high - low) * j // len(shares) for j in (i, i + 1))
                    share[a:b] = True
            self._shares[turns] = shares
        return shares
