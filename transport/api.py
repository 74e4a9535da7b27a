"""Define the interface of a transport, which publishes and fetches states.

A process that publishes a state is called a source. A process that fetches the state is called a joiner. A
version is an arbitrary string that names one state. The caller chooses the sources to fetch from, and all of
them must hold identical data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceProgress:
    """The progress of one source in a fetch."""

    address: str
    bytes_received: int
    rate: float
    """The source's recent transfer rate in bytes per second, summed over its connections.

    In the final report, it is the average over the whole fetch.
    """
    state: str
    """A description of the source's last activity."""
    failed: bool = False
    joiner: bool = False
    """Whether this source is itself still fetching the state.

    Such a source serves only the chunks that it has received so far.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """The progress of a fetch."""

    version: str
    bytes_done: int
    """The number of bytes that have been verified and written to the destination tensors."""
    bytes_total: int
    num_sources: int
    """The number of sources that have not failed."""
    elapsed_s: float
    """The number of seconds since this fetch first found a source that has the state."""
    bytes_kept: int = 0
    """How many of the `bytes_done` bytes the destination already held, so that they were not downloaded."""
    rate: float = 0.0
    """The recent transfer rate in bytes per second. In the final report, the average over the fetch."""
    sources: tuple[SourceProgress, ...] = ()
    bytes_over_group: int = 0
    """How many of the `bytes_done` bytes came over a process group. It is 0 after a fallback to HTTP."""


class Transport(Protocol):
    """The interface for sending a state from the processes that publish it to those that fetch it.

    A transport publishes one state at a time.
    """

    @property
    def address(self) -> str:
        """The address at which peers reach this transport as a source."""
        ...

    def publish(self, version: str, state: object) -> None:
        """Make `state` available to peers under the name `version` until `withdraw` is called.

        The tensors are not copied. Peers read their memory directly, so do not modify them before `withdraw`.
        """
        ...

    def withdraw(self) -> None:
        """Stop publishing the state, and wait until no peer is reading its tensors.

        The tensors may be modified afterwards. Calling this method again has no effect.
        """
        ...

    def fetch(
        self,
        sources: Sequence[str],
        version: str,
        into: object,
        *,
        deadline_s: float,
        progress: Callable[[Progress], None] | None = None,
        joiners: Sequence[str] = (),
        reuse: bool = False,
    ) -> object:
        """Receive a state in place into the tensors of `into`, and return the whole state.

        The incoming names, shapes and dtypes are checked against `into` before anything is written. Tensors
        that `into` lacks, such as optimizer state that has not been created yet, are allocated. After any
        error except `StateMismatch`, the tensors of `into` may be partly overwritten.

        Several processes that fetch the same version at once can share the work, so that the sources send
        each byte about once. To enable that, pass their addresses as `joiners`, including this process's
        address. Every process must pass the same list. The other processes may read the tensors of `into`
        even after this call returns, until you call `withdraw`.

        With `reuse`, a tensor is not fetched if its checksum in `into` already equals the source's.
        """
        ...

    def abort(self, version: str = "") -> None:
        """Make a fetch that runs in another thread fail immediately with `TransportAborted`.

        With `version`, abort only a fetch of that version, even if it starts after this call.
        """
        ...

    def close(self) -> None:
        """Stop serving, abort running fetches, and release all sockets and threads."""
        ...
