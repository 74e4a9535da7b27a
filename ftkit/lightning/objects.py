"""Broadcast small Python objects between replicas, without pickle."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

from ftkit.manager import Manager, refusals_of, share_in_setup
from ftkit.preparation.numbers import exchange
from ftkit.preparation.prepared import place_of
from ftkit.runtime.state.values import SETUP_BYTES, deserialize, serialize
from transport.errors import UnsupportedState

logger = logging.getLogger(__name__)

_CANNOT_SEND = (
    "broadcast() cannot send this value, so each replica would keep its own. Send numbers, strings, tensors, "
    f"lists and dicts, and at most {SETUP_BYTES >> 10} KiB before training, or compute it on each replica"
)
_NOT_RECEIVED = (
    "broadcast() returns this replica's own value, because no running replica has made this call. Compute "
    "the value on each replica"
)


def broadcast(manager: Manager, value: Any, source: int) -> Any:
    """Return the value of the replica with rank `source`; all replicas must call this.

    If the source replica has died, each replica gets its own `value` back.

    A value that needs pickle stops the job.
    """
    data = b""
    if place_of(manager)[0] == source:
        try:
            data = serialize(value)
        except UnsupportedState as error:
            refusals_of(manager).add(f"{_CANNOT_SEND} ({error})")
    received = [part for part in exchange(manager, data) if part]
    return deserialize(received[0]) if received and received[0] != data else value


def broadcast_in_setup(manager: Manager, value: Any, *, is_source: bool) -> Any:
    """Return the writer's value before this replica has joined, also if the job began long ago.

    Call this on the first rank of each group. The writer never sends an empty message, so nobody waits for a
    value that cannot be sent.
    """
    data = serialize([]) if is_source else b""
    with suppress(UnsupportedState):
        data = whole if is_source and len(whole := serialize([value])) <= SETUP_BYTES else data
    received = share_in_setup(manager, data)
    found = received and deserialize(received)
    if not received:
        logger.warning(_NOT_RECEIVED)
    elif not found:
        refusals_of(manager).add(_CANNOT_SEND)
    return found[0] if found and received != data else value
