"""Decide which releases of ftkit may share a job, and which revision of the protocol a quorum uses.

Replicas with different *versions* of the protocol refuse to share a job. Within a version, each release has a
*revision*, and can also use all lower ones. A quorum uses the lowest revision of its members (invariant I22),
so a job can be upgraded one replica at a time.

To change what replicas exchange, increase the revision of `PROTOCOL`, and use the new form only while
`Quorums.revision` is at least that number. The members read each other's revisions from etcd before they
connect, so even their first message may depend on it. If the old form cannot be kept, increase `SCHEMA`
instead, and set the revision to 0. The etcd keys of every earlier version must remain readable.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

SCHEMA = 6
"""The version of the protocol between replicas."""


class Protocol(NamedTuple):
    """The version and the revision of the protocol that a release implements."""

    version: int
    revision: int


PROTOCOL = Protocol(SCHEMA, 2)
"""Since revision 1, the final comparison asks how many weights each script has changed after its last step,
and with a planned batch, Lightning and the Trainer exchange their logged values in each step.
Since revision 2, a quorum with a planned batch agrees on whether a part has skipped its backward pass.
"""

UNSTATED = Protocol(5, 0)
"""The protocol that is assumed for a replica that states none. Releases up to 0.6.0 state none."""

_RELEASES = {1: "0.1.0", 2: "0.1.0", 3: "0.2.0", 4: "0.3.0", 5: "0.4.0 to 0.6.0", 6: "0.7.0 or later"}


def name_version(version: int) -> str:
    """Name a version of the protocol together with the releases that use it."""
    releases = f"ftkit {_RELEASES[version]}" if version in _RELEASES else "a later release of ftkit"
    return f"protocol version {version} ({releases})"


def common_revision(members: Iterable[Protocol]) -> int:
    """Return the revision that a quorum with these members uses."""
    return min(protocol.revision for protocol in members)
