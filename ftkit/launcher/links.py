"""Network connections between the nodes of one replica group, each of which runs `ftkit run`.

Node 0 listens (`FirstNode`), and every other node connects to it (`OtherNode`). The connections last only
until the group exits. This keeps a restarted node from joining nodes that are left over from the previous
attempt.

Both classes are used from a single thread. Their `poll` methods return the received messages as (node,
message) pairs.
"""

from __future__ import annotations

import contextlib
import socket
import time
from dataclasses import dataclass
from typing import TypeAlias

import msgspec

from ftkit.config.values import is_loopback
from ftkit.errors import FtkitError
from ftkit.launcher.outcome import Outcome
from transport import net

_CONNECT_S = 3.0
_RETRY_S = 0.5
_LOST_S = 30
"""The seconds after which a node that does not answer counts as lost."""


class Hello(msgspec.Struct, frozen=True, tag="hello"):
    """The first message that a node sends to node 0.

    `node` is the sender's node rank. `nodes` and `nproc` are its values of `--nnodes` and `--nproc-per-node`.
    Node 0 checks that they match its own values.
    """

    node: int
    nodes: int
    nproc: int


class Start(msgspec.Struct, frozen=True, tag="start"):
    """The message with which node 0 tells the other nodes to start their ranks.

    It is sent once all nodes have connected. `port` is the port on which the ranks rendezvous.
    """

    port: int


class Report(msgspec.Struct, frozen=True, tag="report"):
    """A message in which a node tells the other nodes why their replica group must exit.

    For example, a node sends it when one of its ranks fails, so that the other nodes stop their ranks too.
    """

    outcome: Outcome
    is_last: bool = False
    """Whether this is the sender's final report, which it sends after all of its ranks have exited.

    Node 0 waits for the other nodes first. Its final report therefore means that the whole group has exited.
    """


class Lost(msgspec.Struct, frozen=True, tag="lost"):
    """The notice that the connection to a node has closed."""

    why: str


Message: TypeAlias = Hello | Start | Report | Lost
_DECODER: msgspec.json.Decoder[Message] = msgspec.json.Decoder(Message)


@dataclass(frozen=True)
class Rendezvous:
    """The address of a replica group's node 0, and the key with which the other nodes connect to it.

    `key` authenticates the connection. Each replica group has a different key.
    """

    host: str
    port: int
    key: bytes


class FirstNode:
    """Node 0's connections to the other nodes."""

    last_error = ""

    def __init__(self, rendezvous: Rendezvous) -> None:
        """Start listening, or raise FtkitError."""
        self._nodes: dict[net.Peer, int] = {}
        self._received: list[tuple[int, Message]] = []
        self.is_open = True
        """Whether node 0 still accepts new nodes.

        A rejected node keeps trying to connect. It is accepted once the replica group has been restarted.
        """
        # A host's own name often resolves to a loopback address there, so listen on all addresses.
        everywhere = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
        host = rendezvous.host if is_loopback(rendezvous.host) else everywhere
        try:
            self._server = net.Server(
                rendezvous.key,
                host,
                rendezvous.port,
                joined=self._joined,
                heard=self._heard,
                left=self._left,
                lost_s=_LOST_S,
            )
        except OSError as error:
            raise FtkitError(
                f"node 0 cannot listen on port {rendezvous.port} for the other nodes of its group "
                f"({error.strerror}); choose another port with --master-port"
            ) from None

    def poll(self, timeout_s: float) -> list[tuple[int, Message]]:
        """Wait up to `timeout_s` seconds, and return the messages that have arrived."""
        self._server.turn(timeout_s)
        received, self._received = self._received, []
        return received

    def send(self, message: Message) -> None:
        """Send a message to all connected nodes."""
        for peer in self._nodes:
            peer.send(msgspec.json.encode(message))

    def close(self) -> None:
        """Close all connections."""
        self._server.close()

    def _joined(self, peer: net.Peer, body: bytes) -> None:
        hello = msgspec.json.decode(body, type=Hello)
        if not self.is_open or hello.node in self._nodes.values():
            raise net.Refused(f"the group already has a node {hello.node}")
        self._nodes[peer] = hello.node
        self._received.append((hello.node, hello))

    def _heard(self, peer: net.Peer, body: bytes) -> None:
        self._received.append((self._nodes[peer], _DECODER.decode(body)))

    def _left(self, peer: net.Peer, why: str) -> None:
        if peer in self._nodes:
            self._received.append((self._nodes.pop(peer), Lost(why)))


class OtherNode:
    """The connection to node 0, as used by each of the other nodes."""

    def __init__(self, rendezvous: Rendezvous, hello: Hello) -> None:
        self._rendezvous = rendezvous
        self._hello = msgspec.json.encode(hello)
        self._connection: net.Connection | None = None
        self.is_open = True
        """Whether this node should try to connect to node 0 when it has no connection."""
        self.last_error = ""
        """Why the last attempt to connect has failed."""

    def poll(self, timeout_s: float) -> list[tuple[int, Message]]:
        """Connect if necessary, wait up to `timeout_s` seconds, and return the messages that have arrived."""
        try:
            if self._connection is None:
                if not self.is_open:
                    time.sleep(timeout_s)
                    return []
                at, deadline = self._rendezvous, time.monotonic() + _CONNECT_S
                self._connection = net.connect(
                    at.host, at.port, at.key, deadline=deadline, hello=self._hello, lost_s=_LOST_S
                )
                self.last_error = ""
            return [(0, _DECODER.decode(self._connection.recv(time.monotonic() + timeout_s)))]
        except (OSError, msgspec.DecodeError) as error:
            if self._connection is not None and isinstance(error, TimeoutError) and error.errno is None:
                return []  # No message has arrived. A timeout of the connection itself has an errno.
            was_connected, self.last_error = self._connection is not None, str(error)
            if isinstance(error, net.Refused):
                self.last_error = "it has a different job name, run id, replica id or token"
            self.close()
            time.sleep(_RETRY_S if self.is_open else 0.0)
            return [(0, Lost(str(error)))] if was_connected else []

    def send(self, message: Message) -> None:
        """Send a message to node 0. If the connection has closed, the next `poll` reports that."""
        if self._connection is not None:
            with contextlib.suppress(OSError):
                self._connection.send(msgspec.json.encode(message))

    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None
