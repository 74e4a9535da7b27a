"""Serialize and broadcast small Python objects between replicas, without pickle."""

from __future__ import annotations

import base64
import json
import logging
from pathlib import Path
from typing import Any

import torch

from ftkit.frameworks.numbers import decode, encode, exchange
from ftkit.frameworks.prepared import place_of
from ftkit.manager import Manager
from transport.errors import UnsupportedState
from transport.state.tree import flatten, unflatten

logger = logging.getLogger(__name__)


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


def serialize(value: Any) -> bytes:
    """Encode a value as JSON. The value may be a path, or anything that a state can contain."""
    is_path = isinstance(value, Path)
    tree, leaves = flatten(str(value) if is_path else value)
    tensors = [[base64.b64encode(encode(leaf.tensor)).decode(), leaf.tensor.device.type] for leaf in leaves]
    return json.dumps([tree, tensors, is_path]).encode()


def deserialize(data: bytes) -> Any:
    """Return the value that `serialize` has encoded."""
    tree, tensors, is_path = json.loads(data)
    leaves = [decode(base64.b64decode(text), torch.device(device)) for text, device in tensors]
    value = unflatten(tree, leaves)
    return Path(str(value)) if is_path else value
