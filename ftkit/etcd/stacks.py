"""Send the Python stack traces of a replica group's ranks to the `ftkit stack` command, through etcd.

The command writes a request to the key `control/stack/<replica_id>`. Writing this key needs the same etcd
permissions as asking the group to leave the job. The group's helper process (the keeper) then deletes the
request and writes a compressed answer to another key.

Both keys are attached to the command's etcd lease. They therefore disappear when the command exits or dies.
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
"""The maximum size of the compressed stack traces that a replica group writes to etcd.

The traces must stay small, because even a deleted value takes up space until etcd compacts its history.
"""
_MOST_PLAIN_BYTES = 64 << 20


def answer_key(keys: JobKeys, revision: int) -> str:
    """Return the etcd key under which a replica group writes the stack traces that were requested.

    `revision` is the etcd revision of the request. The key sorts after `timeline/`, which puts it outside the
    key ranges that keepers and dashboards watch. Those processes therefore never download the stack traces.
    """
    return f"{keys.prefix}traces/{revision}"


def pack(stacks: Sequence[str]) -> bytes:
    """Compress the stack traces of all ranks into one value, truncating them if it would be too large."""
    limit = max(map(len, stacks), default=0)
    while True:
        texts = [text if len(text) <= limit else f"{text[:limit]}\n(truncated)" for text in stacks]
        packed = zlib.compress(encode(texts))
        if len(packed) <= MOST_BYTES or not limit:
            return packed
        limit //= 2


def unpack(value: bytes) -> list[str]:
    """Decompress the stack traces that `pack` has compressed. Raise ValueError if `value` is invalid."""
    try:
        return msgspec.json.decode(zlib.decompressobj().decompress(value, _MOST_PLAIN_BYTES), type=list[str])
    except (zlib.error, msgspec.DecodeError) as error:
        raise ValueError(str(error)) from None


def answer(etcd: Etcd, keys: JobKeys, replica_id: str, revision: int, stacks: Sequence[str]) -> None:
    """Write the stack traces to etcd and delete the request for them, in one transaction.

    `revision` is the etcd revision of the request. Nothing is written if that request has been deleted or
    overwritten in the meantime.
    """
    request = etcd.get(keys.control_of(STACK, replica_id))
    if request is not None:
        # Without a lease, nothing would ever delete the answer.
        put = [Put(answer_key(keys, revision), pack(stacks), request.lease)] if request.lease else []
        etcd.txn([Unchanged(request.key, revision)], [*put, Delete(request.key)])
