"""Find out why node 0 refuses a node. This module performs no I/O.

A connection between nodes is authenticated with a key that contains the names of the job, the run and the
replica, and the token. A failed handshake does not show which of them differs. The refused node therefore
connects once more with a public key, and sends hashes of its names. Node 0 answers with one `Difference`, and
closes that connection. The answer only explains a refusal, and admits nobody.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

INQUIRY_KEY = b"why is this node refused?"


class Names(NamedTuple):
    """The parts of a key that are no secret."""

    job: str
    run_id: str
    replica_id: str

    def hashed(self) -> Names:
        """Return what a node may tell a host that it has not authenticated."""
        return Names(*(hashlib.sha256(name.encode()).hexdigest()[:16] for name in self))


class Difference(Enum):
    """The part of the key in which two nodes differ."""

    JOB = "job name"
    RUN = "run id"
    REPLICA = "replica id"
    TOKEN = "token"


_ADVICE = {
    Difference.JOB: "Give all nodes of a replica the same FTKIT_JOB, and another job another port",
    Difference.RUN: "If they are separate Slurm jobs that form one replica, give all the same --run-id and "
    "--replica-id. If they belong to different runs, give each run its own port",
    Difference.REPLICA: "Give all nodes of a replica the same --replica-id, and another replica another port",
    Difference.TOKEN: "Give all nodes the same FTKIT_TOKEN",
}

UNEXPLAINED = (
    "it has an older release of ftkit, and another job name, run id, replica id or token, or it is another "
    "program. Install the same release on all nodes, or choose another port"
)
"""The reason if node 0 does not answer the inquiry."""


def find_difference(admitted: Sequence[Names], offered: Sequence[Names]) -> Difference:
    """Return the first difference between the two keys that are most alike. `offered` is hashed."""
    found = [
        [part for part, one, other in zip(Difference, own.hashed(), names, strict=False) if one != other]
        for own in admitted
        for names in offered
    ]
    fewest = min(found, key=len)
    return fewest[0] if fewest else Difference.TOKEN


def explain(difference: Difference) -> str:
    """Return the reason for a refusal, which suits the logs of both nodes."""
    return f"the two nodes have a different {difference.value}. {_ADVICE[difference]}"
