"""Serialize the completions that a trainer of TRL has buffered, as JSON with tensors and images."""

from __future__ import annotations

import importlib
import json
import logging
import sys
from base64 import b64decode, b64encode
from functools import cache, partial
from typing import Any

import numpy as np
import torch

from ftkit.preparation import numbers

logger = logging.getLogger(__name__)

NOTHING = b"null"
"""The bytes that a replica sends in place of completions that cannot be encoded."""


def encode(buffered: Any) -> bytes:
    """Serialize a trainer's buffered inputs, or warn and return `NOTHING`."""
    try:
        return json.dumps(buffered, default=_encode_value).encode()
    except TypeError as error:
        _warn_once(str(error))
        return NOTHING


def decode(payload: bytes, device: torch.device) -> Any:
    """Return the buffered inputs that `encode` has serialized."""
    return json.loads(payload, object_hook=partial(_decode_value, device))


@cache
def _warn_once(reason: str) -> None:
    logger.warning(
        "the replicas cannot share the trainer's completions (%s). After a failed step, a membership change "
        "or a resume, the trainer generates new completions for its unfinished prompts",
        reason,
    )


def _encode_value(value: Any) -> dict[str, Any]:
    if isinstance(value, torch.Tensor):
        return {"__tensor__": b64encode(numbers.encode(value)).decode()}
    if isinstance(value, np.ndarray):
        return {"__array__": numbers.encode(torch.from_numpy(value.copy()))}
    if isinstance(value, bytes):
        return {"__bytes__": b64encode(value).decode()}
    if "PIL.Image" in sys.modules and isinstance(value, sys.modules["PIL.Image"].Image):
        return {
            "__image__": (value.mode, value.size, value.tobytes()),
            "palette": value.palette and (value.getpalette(None), value.palette.mode),
            # These entries change the pixels that a processor computes.
            "info": {name: value.info[name] for name in ("exif", "transparency") if name in value.info},
        }
    raise TypeError(f"they hold a value of the type {type(value).__name__}")


def _decode_value(device: torch.device, found: dict[str, Any]) -> Any:
    if "__tensor__" in found:
        return numbers.decode(b64decode(found["__tensor__"]), device)
    if "__array__" in found:
        return numbers.decode(found["__array__"], torch.device("cpu")).numpy()
    if "__bytes__" in found:
        return b64decode(found["__bytes__"])
    if "__image__" not in found:
        return found
    image = importlib.import_module("PIL.Image").frombytes(*found["__image__"])
    if found["palette"]:
        image.putpalette(*found["palette"])
    image.info = {name: tuple(one) if isinstance(one, list) else one for name, one in found["info"].items()}
    return image
