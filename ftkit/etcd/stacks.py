"""Pass the stacks of a replica group's ranks from its keeper to an operator, through etcd.

The operator writes the request `control/stack/<replica_id>`, which needs the same access as a request to
drain the group. The keeper replaces the request with a compressed answer. Both keys belong to the operator's
lease, so they disappear when the operator's command exits or dies.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import msgspec

from ftkit.etcd.client import Delete, Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, encode

STACK = "stack"
"""The value of `Control.what` in a request for stacks."""
MOST_BYTES = 100_000
"""The size limit of a compressed answer. etcd keeps deleted values until it compacts its history."""
_MOST_PLAIN_BYTES = 64 << 20


def answer_key(keys: JobKeys, revision: int) -> str:
    """Return the key of the answer to the request that was written at an etcd revision.

    The key sorts after `timeline/`, so neither keepers nor dashboards receive the answer.
    """
    return f"{keys.prefix}traces/{revision}"


def pack(stacks: Sequence[str]) -> bytes:
    """Compress one text per rank. Truncate the texts if the result would be too large."""
    limit = max(map(len, stacks), default=0)
    while True:
        texts = [text if len(text) <= limit else f"{text[:limit]}\n(truncated)" for text in stacks]
        packed = zlib.compress(encode(texts))
        if len(packed) <= MOST_BYTES or not limit:
            return packed
        limit //= 2


def unpack(value: bytes) -> list[str]:
    """Return the texts in an answer, or raise ValueError."""
    try:
        return msgspec.json.decode(zlib.decompressobj().decompress(value, _MOST_PLAIN_BYTES), type=list[str])
    except (zlib.error, msgspec.DecodeError) as error:
        raise ValueError(str(error)) from None


def answer(etcd: Etcd, keys: JobKeys, replica_id: str, revision: int, stacks: Sequence[str]) -> None:
    """Replace the request that was written at `revision` with its answer, unless it has been withdrawn."""
    request = etcd.get(keys.control_of(STACK, replica_id))
    if request is not None:
        # Without a lease, nothing would ever delete the answer.
        put = [Put(answer_key(keys, revision), pack(stacks), request.lease)] if request.lease else []
        etcd.txn([Unchanged(request.key, revision)], [*put, Delete(request.key)])
