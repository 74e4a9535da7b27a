"""Carry out `Manager.broadcast`: through etcd before the join, and over the vote's connections after it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeVar, cast

import torch

from ftkit.errors import ConfigError
from ftkit.runtime.state.values import SETUP_BYTES, deserialize, serialize
from transport.errors import UnsupportedState

logger = logging.getLogger(__name__)

T = TypeVar("T")

_OWN_VALUE = (
    "broadcast() returns this rank's own value, because the other replicas are not making this call now. "
    "If all ranks must agree, keep the result in a dict in `state`, which a joining replica receives"
)


def broadcast(value: T, share: Callable[[bytes], bytes], *, sends: bool, counts: Callable[[], bool]) -> T:
    """Return the value whose message `share` chooses, or this rank's own if it returns an empty one.

    The first rank of every group `sends`, so that the survivors agree on another value if the source dies.
    `counts` says whether the script's present work is kept, in which case a missing value gets a warning.
    """
    message = share(_message(value) if sends else b"")
    if not message:
        if counts():
            logger.warning(_OWN_VALUE)
        return value
    received = deserialize(message)
    if "refusal" in received:
        raise ConfigError(f"broadcast() cannot send this value, because {received['refusal']}")
    if isinstance(value, torch.Tensor) and isinstance(received["value"], torch.Tensor):
        return cast(T, received["value"].to(value.device))
    return cast(T, received["value"])


def _message(value: object) -> bytes:
    """Encode a value, or else the reason against it, so that all ranks raise and none keeps waiting."""
    try:
        message = serialize({"value": value})
    except UnsupportedState as error:
        return serialize({"refusal": f"it would need pickle: {error}"})
    if len(message) > SETUP_BYTES:
        reason = f"it has over {SETUP_BYTES >> 10} KiB; broadcast a seed or a path, or put it into `state`"
        return serialize({"refusal": reason})
    return message
