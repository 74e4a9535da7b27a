"""Decide which chunks a joiner requests from the sources, and which it expects from other joiners.

A joiner is a process that downloads a state. A swarm is a set of joiners that download the same version. With
K joiners, each is responsible for 1/K of the chunks. It gets those chunks from the sources, and all other
chunks from the other joiners. The sources therefore send each byte about once. If a joiner is gone, late or
slow, its chunks are divided among the others.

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
"""How many seconds to wait for another downloading process that makes no progress.

After that time, the remaining processes take over its part of the download. On a slow network the wait is
longer: it is at least the time to transfer four chunks.
"""
SLOWER: Final = 4
"""How many times slower than the sources a peer may be before this process stops downloading from it.

A peer is another process that is downloading the same state. Peers pass chunks to each other to reduce the
load on the sources.
"""


@dataclass(slots=True)
class SwarmPeer:
    """The known status of another process that is fetching the same state (a joiner)."""

    turn: int
    have: Mask
    progress_at: float
    """The time at which the other process was last seen to make progress in its download."""
    good: bool = False
    """Whether the other process is reachable and answers requests."""
    chunk_s: float = 0.0
    """The seconds that the other process needs to send one chunk on one connection.

    The value is 0 until the time has been measured.
    """

    def update(self, have: Mask, now: float) -> None:
        """Record which chunks the other process has downloaded so far."""
        if have.sum() > self.have.sum():
            self.progress_at = now
        self.have = have


def neighbours(joiners: Sequence[str], own: str) -> tuple[list[str], int]:
    """Return the processes with which this process shares the work of a download.

    `joiners` lists the addresses of all downloading processes, and `own` is this process's address. The list
    is split into groups of at most `MAX_SWARM`. The result is the group that contains `own`, and the index of
    `own` in that group. If `own` is not listed, the group contains only `own`.
    """
    everyone = list(dict.fromkeys(joiners))
    if own not in everyone:
        return [own], 0
    first = everyone.index(own) // MAX_SWARM * MAX_SWARM
    swarm = everyone[first : first + MAX_SWARM]
    return swarm, swarm.index(own)


class Swarm:
    """The division of work among processes that download the same state at the same time.

    With four processes, each gets a quarter of the chunks from the sources and the rest from the other three.
    Every process computes the division for itself, from what it knows about the others.
    """

    def __init__(self, num_chunks: int, num_joiners: int, turn: int, started: float) -> None:
        self.num_chunks = num_chunks
        self.num_joiners = num_joiners
        self.turn = turn
        self.started = started
        self._assignments: dict[tuple[int, ...], list[Mask]] = {}

    @property
    def first(self) -> int:
        """Return the index of the first chunk that this process is assigned to get from the sources."""
        return self.turn * self.num_chunks // self.num_joiners

    def wanted(self, peers: Sequence[SwarmPeer], open_chunks: Mask, now: float, chunk_s: float) -> Mask:
        """Return the chunks that this process should download from the original sources.

        The downloading processes divide the chunks among themselves. This process takes the chunks that are
        assigned to it, except those that it can get from another of these processes. The result has one
        boolean per chunk.

        `open_chunks` marks the missing chunks that no thread is downloading yet. Only those are considered.
        `chunk_s` is the seconds that a source needs for one chunk on one connection, or 0 if unknown.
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
        return open_chunks & self._assign(turns)[turns.index(self.turn)] & ~here

    @staticmethod
    def _slow(peer: SwarmPeer, open_chunks: Mask, chunk_s: float) -> bool:
        """Return whether `peer`, another downloading process, is too slow to download from.

        `open_chunks` marks the chunks that are still needed, and `peer` has some of them. `peer` is too slow
        if the original sources could send those chunks much faster.
        """
        count = int((peer.have & open_chunks).sum())
        return bool(chunk_s) and count * peer.chunk_s > SLOWER * count * chunk_s + PATIENCE_S

    def _hopeful(self, peer: SwarmPeer, now: float, chunk_s: float) -> bool:
        """Return whether `peer`, another downloading process, will probably have its assigned chunks soon.

        If so, this process waits and gets those chunks from `peer`. Otherwise those chunks are reassigned to
        the remaining processes.
        """
        patience_s = max(PATIENCE_S, 4 * chunk_s)
        got = int(peer.have.sum())
        if got == self.num_chunks:
            return True
        if now - peer.progress_at >= patience_s:
            return False
        if now - self.started < patience_s:
            return True  # It is too early to estimate the joiner's rate.
        everyone = tuple(range(self.num_joiners))
        missing = int((self._assign(everyone)[peer.turn] & ~peer.have).sum())
        theirs_s = missing * (now - self.started) / got if got else 0.0
        return not chunk_s or theirs_s <= 2 * missing * chunk_s + patience_s

    def _assign(self, turns: tuple[int, ...]) -> list[Mask]:
        """Reassign the chunks of processes that have left the download, and return one mask per process.

        Each remaining process keeps its original chunks, and takes an equal part of the reassigned ones.
        `turns` holds the indices of the remaining processes.
        """
        masks = self._assignments.get(turns)
        if masks is None:
            masks = [np.zeros(self.num_chunks, np.bool_) for _ in turns]
            for turn in range(self.num_joiners):
                low = turn * self.num_chunks // self.num_joiners
                high = (turn + 1) * self.num_chunks // self.num_joiners
                if turn in turns:
                    masks[turns.index(turn)][low:high] = True
                    continue
                for i, mask in enumerate(masks):
                    a, b = (low + (high - low) * j // len(masks) for j in (i, i + 1))
                    mask[a:b] = True
            self._assignments[turns] = masks
        return masks
