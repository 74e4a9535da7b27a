"""Broadcast a small Python object from one replica to the others, without pickle."""

from __future__ import annotations

import base64
import json
import logging
from pathlib import Path
from typing import Any

import torch

from ftkit.frameworks.numbers import gather
from ftkit.frameworks.prepared import place_of
from ftkit.manager import Manager
from transport.errors import UnsupportedState
from transport.state.dtypes import DTYPES, NAMES
from transport.state.tree import flatten, unflatten

logger = logging.getLogger(__name__)


def broadcast(manager: Manager, value: Any, source: int) -> Any:
    """Return the value of the replica with rank `source`; all replicas must call this.

    Each replica keeps its own value if the source was lost or its value cannot be encoded.
    """
    data = b""
    if place_of(manager)[0] == source:
        try:
            data = _encode(value)
        except UnsupportedState as error:
            logger.warning("broadcast() cannot send this value, so each replica keeps its own: %s", error)
    received = [part for part in gather(manager, _tensor_of(data)) if len(part)]
    return _decode(received[0].numpy().tobytes()) if received and not data else value


def _tensor_of(data: bytes) -> torch.Tensor:
    return torch.tensor(list(data), dtype=torch.uint8)


def _encode(value: Any) -> bytes:
    is_path = isinstance(value, Path)
    tree, leaves = flatten(str(value) if is_path else value)
    tensors = []
    for leaf in leaves:
        tensor = leaf.tensor.detach().cpu().resolve_conj().contiguous()
        data = base64.b64encode(tensor.reshape(-1).view(torch.uint8).numpy().tobytes()).decode()
        tensors.append([NAMES[tensor.dtype], list(tensor.shape), data, leaf.tensor.device.type])
    return json.dumps([tree, tensors, is_path]).encode()


def _decode(data: bytes) -> Any:
    tree, tensors, is_path = json.loads(data)
    leaves = []
    for dtype, shape, text, device in tensors:
        tensor = torch.empty(shape, dtype=DTYPES[dtype])
        tensor.reshape(-1).view(torch.uint8).copy_(_tensor_of(base64.b64decode(text)))
        leaves.append(tensor.to(device))
    value = unflatten(tree, leaves)
    return Path(str(value)) if is_path else value
