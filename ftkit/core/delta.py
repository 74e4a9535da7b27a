"""Describe a quorum by its difference from the previous one.

etcd sends each new quorum to every member, so whole member lists would cost N² bytes per change. The size of
a delta depends only on the change. The module has no side effects.
"""

from __future__ import annotations

import hashlib
from itertools import repeat
from operator import itemgetter

import msgspec
from msgspec.structs import replace

from ftkit.core.model import Quorum, QuorumMember, Version


class Delta(msgspec.Struct, frozen=True, kw_only=True, tag="delta"):
    """A quorum, for readers that know the previous one."""

    head: Quorum
    """The quorum without its members."""
    kept: tuple[tuple[int, int, Version], ...]
    """The members that stay, as slices of the previous member list. Each slice has one new version."""
    added: tuple[tuple[int, QuorumMember], ...]
    """The other members, each with its rank."""
    digest: str
    """A hash of the new member list, so that a reader with another previous quorum notices it (I2)."""

    def describes(self, quorum: Quorum) -> bool:
        """Return whether `quorum` is the quorum that this delta stands for."""
        return replace(quorum, members=()) == self.head and _digest(quorum) == self.digest

    def apply(self, previous: Quorum) -> Quorum | None:
        """Return the whole quorum, or None if it cannot be derived from `previous`."""
        members: list[QuorumMember] = []
        for start, stop, version in self.kept:
            # Every keeper does this for every member, and a loop over the constructor is much slower.
            part = previous.members[start:stop]
            fields = zip(map(itemgetter(0), part), map(itemgetter(1), part), repeat(version))
            members += map(tuple.__new__, repeat(QuorumMember), fields)
        for rank, entry in self.added:
            members[rank:rank] = [entry]
        quorum = replace(self.head, members=tuple(members))
        return quorum if self.describes(quorum) else None


def delta_between(previous: Quorum, quorum: Quorum) -> Delta:
    """Return the delta that turns `previous` into `quorum`."""
    ranks = {entry[:2]: rank for rank, entry in enumerate(previous.members)}
    kept: list[tuple[int, int, Version]] = []
    added = []
    for rank, entry in enumerate(quorum.members):
        before = ranks.get(entry[:2])
        if before is None:
            added.append((rank, entry))
        elif kept and kept[-1][1:] == (before, entry.version):
            kept[-1] = (kept[-1][0], before + 1, entry.version)
        else:
            kept.append((before, before + 1, entry.version))
    head = replace(quorum, members=())
    return Delta(head=head, kept=tuple(kept), added=tuple(added), digest=_digest(quorum))


def _digest(quorum: Quorum) -> str:
    return hashlib.sha256(msgspec.msgpack.encode(quorum.members)).hexdigest()[:32]
