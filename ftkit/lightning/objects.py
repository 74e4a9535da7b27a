"""Serialize and broadcast small Python objects between replicas, without pickle."""

from __future__ import annotations

import logging
import os
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ftkit.frameworks.numbers import exchange
from ftkit.frameworks.prepared import place_of
from ftkit.manager import Manager, share_in_setup
from transport.errors import UnsupportedState
from transport.state.encoded import decode, encode

logger = logging.getLogger(__name__)

_PATH = b"\0ftkit path\0"
"""The prefix of a byte string that stands for a `Path`, which a state cannot contain."""
_SETUP_BYTES = 256 << 10
"""The limit for a compressed value that passes through etcd."""
_NOT_RECEIVED = (
    "broadcast() returns this replica's own value, because the writer's value needs pickle or more than "
    f"{_SETUP_BYTES >> 10} KiB, or no running replica has made this call. Compute the value on each replica"
)


def broadcast(manager: Manager, value: Any, source: int) -> Any:
    """Return the value of the replica with rank `source`; all replicas must call this.

    If the source replica has died, or its value cannot be serialized, each replica gets its own `value` back.
    """
    data = b""
    if place_of(manager)[0] == source:
        try:
            data = serialize(value)
        except UnsupportedState as error:
            logger.warning("broadcast() cannot send this value, so each replica keeps its own: %s", error)
    received = [part for part in exchange(manager, data) if part]
    return deserialize(received[0]) if received and not data else value


def broadcast_in_setup(manager: Manager, value: Any, *, is_source: bool) -> Any:
    """Return the writer's value before this replica has joined, also if the job began long ago.

    Call this on the first rank of each group. The writer never sends an empty message, so nobody waits for a
    value that cannot be sent.
    """
    data = serialize([]) if is_source else b""
    with suppress(UnsupportedState):
        data = whole if is_source and len(whole := serialize([value])) <= _SETUP_BYTES else data
    received = share_in_setup(manager, data)
    if not (found := received and deserialize(received)):
        logger.warning(_NOT_RECEIVED)
    return found[0] if found and received != data else value


def serialize(value: Any) -> bytes:
    """Encode a value that consists of paths and of anything that a state can contain."""
    plain = _convert(value, lambda item: _PATH + bytes(item) if isinstance(item, Path) else item)
    return zlib.compress(encode(plain).tobytes(), 1)  # the header alone is padded to 4 KiB


def deserialize(data: bytes) -> Any:
    """Return the value that `serialize` has encoded."""
    return _convert(decode(zlib.decompress(data)), _restore_path)


def _restore_path(item: Any) -> Any:
    is_path = isinstance(item, bytes) and item.startswith(_PATH)
    return Path(os.fsdecode(item.removeprefix(_PATH))) if is_path else item


def _convert(value: Any, convert: Callable[[Any], Any]) -> Any:
    if type(value) in (list, tuple, set):
        return type(value)(_convert(item, convert) for item in value)
    if type(value) is dict:
        return {convert(key): _convert(item, convert) for key, item in value.items()}
    return convert(value)
