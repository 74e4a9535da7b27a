"""Keep names from earlier releases of the transport working. Each of them issues a `DeprecationWarning`."""

from __future__ import annotations

import json
import warnings
from collections.abc import Mapping, Sequence
from typing import Any

import xxhash


def deprecated(what: str, advice: str) -> None:
    """Issue a `DeprecationWarning` for `what`, attributed to the code that called the deprecated function."""
    warnings.warn(f"{what} is deprecated: {advice}", DeprecationWarning, stacklevel=3)


class DeprecatedEncodedNames:
    """The deprecated attributes of `Encoded`."""

    @property
    def file_etag(self: Any) -> str:
        """A digest of the file's header and the state's version."""
        deprecated("Encoded.file_etag", "use manifest.etag and manifest.version")
        version: bytes = self.manifest.version.encode("utf-8", "surrogatepass")
        return str(xxhash.xxh3_128_hexdigest(self.header + version))


class DeprecatedHTTPNames:
    """The deprecated attributes of `HTTPTransport`."""

    _known: object = None

    @property
    def known(self) -> object:
        """A deprecated lookup of cached checksums. The transport does not call it."""
        return self._known

    @known.setter
    def known(self, lookup: object) -> None:
        deprecated("HTTPTransport.known", "remove the assignment, because cached checksums are not used")
        self._known = lookup

    def warm_up(self) -> None:
        """Do nothing. This deprecated method used to make the first fetch a few milliseconds faster."""
        deprecated("HTTPTransport.warm_up", "remove the call")

    def fetch_with(
        self: Any, ahead: None, sources: Sequence[str], version: str, into: object, **options: Any
    ) -> object:
        """Fetch a state, as `fetch` does."""
        deprecated("HTTPTransport.fetch_with", "use fetch")
        if ahead is not None:
            raise TypeError(
                "the argument `ahead` of fetch_with must be None; "
                "to receive over a process group, use DistributedTransport"
            )
        return self.fetch(sources, version, into, **options)


class DeprecatedGroupNames:
    """The deprecated attributes of `Group`."""

    def cut(self: Any, why: str = "a pending message was abandoned") -> None:
        """Abort the group, as `abort` does."""
        deprecated("Group.cut", "use abort")
        self.abort(why)


class WrappingTransport:
    """A mixin that supports the deprecated call `DistributedTransport(HTTPTransport(...), timeout_s=...)`."""

    def __init__(self, http: object = None, *, timeout_s: float = 30.0, **options: Any) -> None:
        """Pass `options` on to `HTTPTransport`. The arguments `http` and `timeout_s` are deprecated."""
        if timeout_s <= 0:
            raise ValueError("timeout_s must be positive")
        if http is None:
            if timeout_s != 30.0:
                raise TypeError("DistributedTransport does not take timeout_s; pass it to transport.pg.Group")
            super().__init__(**options)
        elif options:
            raise TypeError(
                f"pass {', '.join(options)} to the wrapped HTTPTransport, not to DistributedTransport"
            )
        else:
            deprecated("DistributedTransport(HTTPTransport(...))", "pass the arguments directly")
            self.__dict__ = http.__dict__  # both objects serve one publication, and close together
        self._timeout_s = timeout_s

    def send(self: Any, publication: object, query: Mapping[str, str]) -> str:
        """Start sending a published state over the process group to the rank `query["to"]` (deprecated).

        Return this process's rank as JSON.
        """
        deprecated("DistributedTransport.send", "remove the call, because sending starts automatically")
        sending = self._send(publication, query.get("group", ""), int(query["to"]), int(query["tag"]))
        if sending is None:
            raise ValueError("this source cannot send to the requested rank of the requested process group")
        # No connection shows when the receiver is done, so the end of the last send must suffice.
        self._pool.start(lambda: sending.run(None), "transport-send")
        return json.dumps({"rank": sending.rank})
