"""Network connections between the nodes of one replica group, each of which runs `ftkit run`.

Node 0 listens (`FirstNode`), and every other node connects to it (`OtherNode`). The connections last only
until the group exits. This keeps a restarted node from joining nodes that are left over from the previous
attempt.

With restarts in place, the nodes also send heartbeats, because the kernel of a frozen node keeps its
connections open. Both classes are used from a single thread. Their `poll` methods return the received
messages as (node, message) pairs.
"""

from __future__ import annotations

import contextlib
import math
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

    `node` is the sender's node rank. The other fields come from its flags, which must match those of node 0.
    """

    node: int
    nodes: int
    nproc: int
    max_restarts: int | None = None
    """The limit on restarts in place, or None if the node leaves restarts to the scheduler."""

    @property
    def flags(self) -> str:
        """The flags on which all nodes of a group must agree."""
        restarts = "" if self.max_restarts is None else f" --max-restarts {self.max_restarts}"
        return f"--nnodes {self.nodes} --nproc-per-node {self.nproc}{restarts}"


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


class Beat(msgspec.Struct, frozen=True, tag="beat"):
    """The heartbeat of a node that restarts in place. Only node 0 has the keeper, and fills in the fields."""

    incarnation: str = ""
    """The id under which the running ranks have entered a quorum."""
    trains: bool = False


Message: TypeAlias = Hello | Start | Report | Lost | Beat
_DECODER: msgspec.json.Decoder[Message] = msgspec.json.Decoder(Message)


@dataclass(frozen=True)
class Rendezvous:
    """The address of a replica group's node 0, and the key with which the other nodes connect to it.

    `key` authenticates the connection. Each replica group has a different key.
    """

    host: str
    port: int
    key: bytes
    silence_s: float = math.inf
    """The seconds after which a node that has sent nothing counts as lost."""


class _Silence:
    """The time for which a node has sent nothing. A suspension of this process adds at most a second."""

    def __init__(self, limit_s: float) -> None:
        self._left_s = limit_s
        self._asked_at = time.monotonic()
        self.why = f"it has sent nothing for {limit_s:g} s, the setting lease_ttl"

    def is_too_long(self) -> bool:
        before, self._asked_at = self._asked_at, time.monotonic()
        self._left_s -= min(self._asked_at - before, 1.0)
        return self._left_s < 0


class FirstNode:
    """Node 0's connections to the other nodes."""

    last_error = ""

    def __init__(self, rendezvous: Rendezvous) -> None:
        """Start listening, or raise FtkitError."""
        self._nodes: dict[net.Peer, int] = {}
        self._silences: dict[net.Peer, _Silence] = {}
        self._silence_s = rendezvous.silence_s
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
        for peer in [peer for peer, silence in self._silences.items() if silence.is_too_long()]:
            self._left(peer, self._silences[peer].why)
            peer.close()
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
        self._nodes[peer], self._silences[peer] = hello.node, _Silence(self._silence_s)
        self._received.append((hello.node, hello))

    def _heard(self, peer: net.Peer, body: bytes) -> None:
        self._received.append((self._nodes[peer], _DECODER.decode(body)))
        self._silences[peer] = _Silence(self._silence_s)

    def _left(self, peer: net.Peer, why: str) -> None:
        if self._silences.pop(peer, None):
            self._received.append((self._nodes.pop(peer), Lost(why)))


class OtherNode:
    """The connection to node 0, as used by each of the other nodes."""

    def __init__(self, rendezvous: Rendezvous, hello: Hello) -> None:
        self._rendezvous = rendezvous
        self._hello = msgspec.json.encode(hello)
        self._connection: net.Connection | None = None
        self._silence = _Silence(rendezvous.silence_s)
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
                at = self._rendezvous  # If that host is lost, a spare soon offers another address.
                deadline = time.monotonic() + min(_CONNECT_S, at.silence_s / 2)
                self._connection = net.connect(
                    at.host, at.port, at.key, deadline=deadline, hello=self._hello, lost_s=_LOST_S
                )
                self.last_error, self._silence = "", _Silence(at.silence_s)
            if self._silence.is_too_long():
                raise ConnectionError(self._silence.why)
            message = _DECODER.decode(self._connection.recv(time.monotonic() + timeout_s))
            self._silence = _Silence(self._rendezvous.silence_s)
            return [(0, message)]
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
