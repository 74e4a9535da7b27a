"""Transfer tensor states, such as model and optimizer state, directly between processes.

`HTTPTransport` publishes the in-memory state of a process and fetches the state of its peers. `encode` and
`decode` convert a state to a safetensors file and back. This package does not import `ftkit`.

    state/     converts a state to bytes and back
    source/    serves this process's state
    joiner/    fetches a state from peers
    http.py    serves and fetches over HTTP
    pg.py      uses send and receive on a process group instead
    near.py    reads the memory of a source on the same host
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from transport.api import Progress, SourceProgress, Transport
    from transport.errors import (
        ChecksumError,
        MalformedState,
        ProtocolError,
        SourceError,
        StateMismatch,
        TokenRefused,
        TransportAborted,
        TransportError,
        TransportTimeout,
        UnsupportedState,
        VersionMismatch,
    )
    from transport.http import HTTPTransport
    from transport.pg import DistributedTransport
    from transport.source.connection import Limits
    from transport.state.encoded import Encoded, decode, encode

__all__ = [
    "ChecksumError",
    "DistributedTransport",
    "Encoded",
    "HTTPTransport",
    "Limits",
    "MalformedState",
    "Progress",
    "ProtocolError",
    "SourceError",
    "SourceProgress",
    "StateMismatch",
    "TokenRefused",
    "Transport",
    "TransportAborted",
    "TransportError",
    "TransportTimeout",
    "UnsupportedState",
    "VersionMismatch",
    "decode",
    "encode",
]

_HOMES = {
    "DistributedTransport": "pg",
    "Encoded": "state.encoded",
    "HTTPTransport": "http",
    "Limits": "source.connection",
    "Progress": "api",
    "SourceProgress": "api",
    "Transport": "api",
    "decode": "state.encoded",
    "encode": "state.encoded",
}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    # Import lazily, so that the exceptions can be imported without torch.
    value = getattr(importlib.import_module(f"transport.{_HOMES.get(name, 'errors')}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)
