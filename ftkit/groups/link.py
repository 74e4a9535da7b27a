"""Connect a member to a rendezvous store, with waits that another thread can interrupt.

The store's host may be dead, frozen or partitioned, so every wait has a deadline, and `StoreLink.shut_down`
interrupts a wait immediately. This module implements the client side of the store's protocol and does not use
torch.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from typing import Any

import msgspec

from ftkit.errors import GroupError
from ftkit.groups.store import split_address, without_token
from transport import net


class StoreLink:
    """One rank's connection to the store through which the ranks of a new process group find each other.

    A connection is used to form one group only.
    """

    def __init__(self, address: str) -> None:
        """Store the `address` of the rendezvous store (`host:port#token`), without connecting yet."""
        self.address = without_token(address)
        self._token = address.partition("#")[2].encode()
        self.local_host = ""
        """The local IP address through which this process reaches the store.

        By default, the rank also listens for its peers on this address.
        """
        self._connection: net.Connection | None = None
        self._is_shut_down = False
        self._deadline = 0.0
        self._values: dict[str, bytes] = {}
        self._decompressor = zlib.decompressobj()
        self._log = bytearray()

    def join(self, prefix: str, rank: int, size: int, deadline: float) -> None:
        """Connect to the store, and register this rank for the process group that `prefix` identifies.

        `deadline` (monotonic time) limits this wait and all later waits. Raise GroupError if the store cannot
        be reached, does not respond, or rejects the access token.
        """
        net.raise_file_limit()  # The process group may connect this rank to every peer.
        self._deadline = deadline
        host, port = split_address(self.address)
        hello = msgspec.msgpack.encode((prefix, rank, size))
        try:
            connection = net.connect(
                host, port, self._token, hello=hello, deadline=deadline, check=self._check
            )
        except TimeoutError:
            raise GroupError(
                f"the store at {self.address} does not answer; its host may be dead, or its process may have "
                "reached the hard limit on open files (`ulimit -Hn`)"
            ) from None
        except OSError as error:
            raise GroupError(f"the store at {self.address} cannot be reached: {error}") from error
        self._connection = connection
        self.local_host = str(connection.sock.getsockname()[0])
        self._check()

    def wait_all(self, deadline: float) -> bool:
        """Wait until all members have joined; return False if `deadline` passes first."""
        return self._wait("all", deadline) is not None

    def missing(self, deadline: float) -> list[int]:
        """Return the ranks that have not joined, or an empty list if the store does not respond."""
        self._send("missing")
        answer = self._wait("missing", deadline)
        return [] if answer is None else [int(rank) for rank in answer[1]]

    def set(self, key: str, value: bytes) -> None:
        """Publish a value to the other members of the rendezvous."""
        self._send("set", key, value)

    def get(self, key: str) -> bytes:
        """Wait for a key to be published and return its value; raise GroupError if a member disconnects."""
        if key not in self._values:
            self._send("get", key)
            while key not in self._values:
                answer = self._wait("value", self._deadline)
                if answer is None:
                    raise GroupError(
                        f"no peer wrote the key {key!r} in time to the rendezvous store at {self.address}"
                    )
                self._values[str(answer[1])] = bytes(answer[2])
        return self._values[key]

    def finish(self) -> None:
        """Notify the store that this member has completed the rendezvous, and disconnect."""
        if self._connection is not None:  # A group of one rank needs no store.
            with suppress(GroupError):  # The group has formed, so a failure of the store no longer matters.
                self._send("done")
        self.close()

    def shut_down(self) -> None:
        """Interrupt all current and future waits on this connection. Any thread may call this method."""
        self._is_shut_down = True
        if self._connection is not None:
            net.shut_down(self._connection.sock)

    def close(self) -> None:
        """Close the connection. Only the thread that waits on the link may call this method."""
        if self._connection is not None:
            self._connection.close()
        self._values.clear()  # torch keeps its store, and thus this link, as long as the process group.

    def _check(self) -> None:
        if self._is_shut_down:
            raise GroupError(f"the connection to the store at {self.address} was aborted")

    def _send(self, *message: Any) -> None:
        assert self._connection is not None, "join() must be called first"
        try:
            self._connection.send(msgspec.msgpack.encode(message))
        except OSError as error:
            raise GroupError(f"the connection to the store at {self.address} is lost: {error}") from error

    def _read_log(self, compressed: bytes) -> None:
        """Keep the values that the store has sent unasked, so that `get` need not request them."""
        self._log += self._decompressor.decompress(compressed)
        while (entry := net.take_frame(self._log, net.MAX_FRAME)) is not None:
            key, value = msgspec.msgpack.decode(entry, type=tuple[str, bytes])
            self._values[key] = value

    def _wait(self, kind: str, deadline: float) -> list[Any] | None:
        """Return the next message of the given kind, or None if the deadline passes."""
        assert self._connection is not None, "join() must be called first"
        while True:
            try:
                message = msgspec.msgpack.decode(self._connection.recv(deadline), type=list)
                if message[0] == "log":
                    self._read_log(message[1])
            except TimeoutError:
                return None
            except (OSError, ValueError, RecursionError, zlib.error) as error:
                raise GroupError(f"the connection to the store at {self.address} is lost: {error}") from error
            if message[0] == kind:
                return message
            if message[0] == "lost":
                raise GroupError(f"rank {message[1]} disconnected during the rendezvous at {self.address}")
            if message[0] == "refused":
                raise GroupError(f"the store at {self.address} refused this rank: {message[1]}")
