"""Serialize the small values that a script broadcasts, without pickle."""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from transport.state.encoded import decode, encode

_PATH = b"\0ftkit path\0"
"""The prefix of a byte string that stands for a `Path`, which a state cannot contain."""
SETUP_BYTES = 256 << 10
"""The limit for a compressed value that passes through etcd."""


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
