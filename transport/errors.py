"""Define the exceptions that `transport` raises.

Each message says what happened, at which peer or path in the state, and what to do about it.
"""

from __future__ import annotations

from collections.abc import Mapping


class TransportError(Exception):
    """The base class of all errors raised by `transport`."""


class TransportAborted(TransportError):
    """The fetch was aborted on purpose, from another thread."""


class TransportTimeout(TransportError, TimeoutError):
    """The fetch exceeded its deadline; the message says what each source was doing."""


class UnsupportedState(TransportError, TypeError):
    """The state contains a value that cannot be encoded; the message names its path."""

    def __init__(self, path: str, why: str) -> None:
        super().__init__(f"state at {path or '<root>'!s}: {why}")
        self.path = path


class MalformedState(TransportError, ValueError):
    """The description of a state, from a peer or a file, is inconsistent or exceeds a limit."""


class StateMismatch(TransportError):
    """The incoming state does not match the destination; the message names the first difference."""

    def __init__(self, path: str, why: str) -> None:
        super().__init__(f"state at {path or '<root>'!s}: {why}")
        self.path = path


class SourceError(TransportError):
    """No source could send the state. The attribute `sources` maps each address to why it failed."""

    def __init__(self, message: str, sources: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.sources: dict[str, str] = dict(sources or {})


class VersionMismatch(SourceError):
    """A source serves another version than the requested one, or arranges its bytes differently."""

    latest = ""
    """The version that the source serves."""


class TokenRefused(SourceError):
    """A source rejected the shared secret (the token), or did not prove that it knows the token."""


class ChecksumError(SourceError):
    """Data from a source does not match its checksum."""


class ProtocolError(SourceError):
    """A source sent an invalid response."""
