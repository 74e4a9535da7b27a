"""Seal the members' records with the job's token, so that access to etcd does not make anyone a member.

A record names the addresses that peers connect to, and holds the key of the member's rendezvous store. In
etcd, the sealed key takes that key's place, and authenticates the whole record. The other fields stay
readable, so `ftkit status` needs no token.
"""

from __future__ import annotations

import logging

from msgspec.structs import replace

from ftkit.core.model import Record
from ftkit.etcd.keys import decode, encode
from ftkit.keeper.sealing import seal, unseal

logger = logging.getLogger(__name__)


def encode_record(key: str, record: Record, token: str | None) -> bytes:
    """Return the value of a member's etcd key."""
    if not token:
        return encode(record)
    address = record.rendezvous.partition("#")[0]
    public = encode(replace(record, rendezvous=f"{address}#"))
    sealed = seal(token, record.rendezvous.removeprefix(address).encode(), key.encode() + public)
    return encode(replace(record, rendezvous=f"{address}#{sealed}"))


def decode_record(key: str, value: bytes, token: str | None) -> Record | None:
    """Return a member's record. Log a warning and return None if a holder of the token did not write it."""
    record: Record | None = decode("members", key, value)
    if record is None or not token:
        return record
    address, _, sealed = record.rendezvous.partition("#")
    try:  # The stored bytes count, because another release may know other fields.
        suffix = unseal(token, sealed, key.encode() + value.replace(sealed.encode(), b"", 1))
    except ValueError:
        logger.warning("the etcd key %r is ignored, because it was not written with this job's token", key)
        return None
    return replace(record, rendezvous=address + suffix.decode())
