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
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple, NoReturn

import msgspec

from ftkit.config.addresses import LOOPBACK, AddressRule
from ftkit.config.values import is_loopback
from ftkit.errors import ConfigError, FtkitError
from ftkit.launcher.messages import Message, NodeHello, NodeLost, Start, Stranger
from ftkit.launcher.refusal import INQUIRY_KEY, UNEXPLAINED, Difference, Names, explain, find_difference
from transport import net

_CONNECT_S = 3.0
_RETRY_S = 0.25
_LOST_S = 30
"""The seconds after which a node that does not answer counts as lost."""


_DECODER: msgspec.json.Decoder[Message] = msgspec.json.Decoder(Message)


class Access(NamedTuple):
    """A port of node 0, and the key that authenticates a connection. Each group has different keys."""

    port: int
    key: bytes
    names: Names
    """What the key contains apart from the token."""


@dataclass(frozen=True, kw_only=True)
class Rendezvous:
    """How the other nodes of a replica group connect to its node 0."""

    own: Access
    """The access for nodes that derive the same names for their run and their group."""
    admitted: Access
    """What node 0 also admits, from a node that differs from it in having a scheduler's variables."""
    offered: Access
    """What another node tries second, for the same reason."""
    is_local: bool = False
    """Whether node 0 admits only nodes on its own host."""
    silence_s: float = math.inf
    """The seconds after which a node that has sent nothing counts as lost."""
    assignable: range = range(0)
    """The node ranks from which node 0 chooses, if the one that a node asks for is taken."""

    def open(self, node: int, first_host: str, hello: NodeHello) -> FirstNode | OtherNode:
        """Return a node's connections for one start of the group."""
        return OtherNode(self, first_host, node, hello) if node else FirstNode(self, first_host)


@contextlib.contextmanager
def first_place(host: str, port: int | None, group: str) -> Iterator[bool]:
    """Yield whether this command is node 0 of a group that meets at `host`. Only one per group can be."""
    with socket.socket(socket.AF_UNIX) as lock:
        try:
            if host.partition(".")[0] != socket.gethostname().partition(".")[0].lower():
                AddressRule(bind=host).find()
            lock.bind(f"\0ftkit-first-node-{port}-{zlib.crc32(group.encode())}")
            is_first = True
        except (ConfigError, OSError):
            is_first = False
        yield is_first


def _own_address(sock: socket.socket) -> str:
    return str(sock.getsockname()[0]).removeprefix("::ffff:")


class _Silence:
    """The time for which a node has sent nothing. A suspension of this process adds at most a second."""

    def __init__(self, limit_s: float) -> None:
        self._left_s = limit_s
        self._asked_at = time.monotonic()
        self.why = f"it has sent nothing for {limit_s:g} s, the setting lease_ttl"

    def is_too_long(self) -> bool:
        before = self._asked_at
        self._asked_at = time.monotonic()
        self._left_s -= min(self._asked_at - before, 1.0)
        return self._left_s < 0


class FirstNode:
    """Node 0's connections to the other nodes."""

    def __init__(self, rendezvous: Rendezvous, host: str) -> None:
        """Start listening, or raise FtkitError."""
        self._nodes: dict[net.Peer, int] = {}
        self._silences: dict[net.Peer, _Silence] = {}
        self._silence_s = rendezvous.silence_s
        self._assignable = rendezvous.assignable
        self.address = LOOPBACK
        """The address at which the other nodes have reached this host."""
        self._received: list[tuple[int, Message]] = []
        # The first host may know itself as localhost, or its name may resolve to a loopback address there.
        if not (rendezvous.is_local and is_loopback(host)):
            host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
        own = rendezvous.own
        admitted = rendezvous.admitted
        self._names = (own.names, admitted.names)
        try:
            self._servers = [self._listen(host, own, admitted.key)]
        except OSError as error:
            raise FtkitError(
                f"node 0 cannot listen on port {own.port} for the other nodes of its replica "
                f"({error.strerror}); choose another port with --master-port or --rdzv-endpoint"
            ) from None
        if admitted.port != own.port:
            with contextlib.suppress(OSError):  # Another job on this host has that port.
                self._servers.append(self._listen(host, admitted))

    def _listen(self, host: str, access: Access, *other_keys: bytes) -> net.Server:
        return net.Server(
            access.key,
            host,
            access.port,
            joined=self._joined,
            heard=self._heard,
            left=self._left,
            lost_s=_LOST_S,
            other_tokens=(*other_keys, INQUIRY_KEY),
        )

    def poll(self, timeout_s: float) -> list[tuple[int, Message]]:
        """Wait up to `timeout_s` seconds, and return the messages that have arrived."""
        for server in self._servers:
            server.turn(timeout_s / len(self._servers))
        for peer in [peer for peer, silence in self._silences.items() if silence.is_too_long()]:
            self._left(peer, self._silences[peer].why)
            peer.close()
        received = self._received
        self._received = []
        return received

    def send(self, message: Message, node: int | None) -> None:
        """Send a message to one connected node, or to all."""
        for peer in [peer for peer, its in self._nodes.items() if node in (None, its)]:
            peer.send(msgspec.json.encode(message))

    def close(self) -> None:
        """Close all connections."""
        for server in self._servers:
            server.close()

    def _joined(self, peer: net.Peer, body: bytes) -> None:
        if peer.token == INQUIRY_KEY:
            self._explain(peer, body)
        asked = msgspec.json.decode(body, type=int)
        node = next((one for one in (asked, *self._assignable) if one not in self._nodes.values()), None)
        if node is None:  # The other host keeps trying.
            raise net.HandshakeFailed(f"the replica already has a node {asked}")
        if is_loopback(self.address):
            self.address = _own_address(peer.sock)
        self._nodes[peer], self._silences[peer] = node, _Silence(self._silence_s)

    def _explain(self, peer: net.Peer, inquiry: bytes) -> NoReturn:
        """Tell a refused node and this node's user what differs, and have the server close the connection."""
        difference = find_difference(self._names, msgspec.json.decode(inquiry, type=tuple[Names, Names]))
        peer.send(msgspec.json.encode(difference))
        self._received.append((0, Stranger(explain(difference))))
        raise net.HandshakeFailed(f"the client has a different {difference.value}")

    def _heard(self, peer: net.Peer, body: bytes) -> None:
        self._received.append((self._nodes[peer], _DECODER.decode(body)))
        self._silences[peer] = _Silence(self._silence_s)

    def _left(self, peer: net.Peer, why: str) -> None:
        if self._silences.pop(peer, None):
            self._received.append((self._nodes.pop(peer), NodeLost(why)))


class OtherNode:
    """The connection to node 0, as used by each of the other nodes."""

    def __init__(self, rendezvous: Rendezvous, first_host: str, node: int, hello: NodeHello) -> None:
        self._rendezvous = rendezvous
        self._first_host = first_host
        self._node = node
        self._hello = hello
        self.address = LOOPBACK
        """The address from which this host has reached node 0."""
        self._silence_s = rendezvous.silence_s
        self._connection: net.Connection | None = None
        self._dial_at = 0.0
        """When to connect again. A node whose ranks have started must not join the group's next start."""

    def poll(self, timeout_s: float) -> list[tuple[int, Message]]:
        """Connect if necessary, wait up to `timeout_s` seconds, and return the messages that have arrived."""
        try:
            if self._connection is None:
                if time.monotonic() < self._dial_at:
                    time.sleep(timeout_s)
                    return []
                self._connection = self._connect()
                self._silence = _Silence(self._silence_s)
                self.address = _own_address(self._connection.sock)
                self.send(self._hello, 0)
            if self._silence.is_too_long():
                raise ConnectionError(self._silence.why)
            message = _DECODER.decode(self._connection.recv(time.monotonic() + timeout_s))
            self._silence = _Silence(self._silence_s)
            self._dial_at = math.inf if isinstance(message, Start) else self._dial_at
            return [(0, message)]
        except (OSError, msgspec.DecodeError) as error:
            if self._connection is not None and isinstance(error, TimeoutError) and error.errno is None:
                return []  # No message has arrived. A timeout of the connection itself has an errno.
            self.close()
            self._dial_at = max(self._dial_at, time.monotonic() + _RETRY_S)
            return [
                (
                    0,
                    NodeLost(self._inquire(), True)
                    if isinstance(error, net.HandshakeFailed)
                    else NodeLost(str(error)),
                )
            ]

    def _inquire(self) -> str:
        """Return why node 0 refuses this node. Node 0 may listen on either port."""
        accesses = (self._rendezvous.own, self._rendezvous.offered)
        inquiry = msgspec.json.encode([access.names.hashed() for access in accesses])
        for port in dict.fromkeys(access.port for access in accesses):
            deadline = time.monotonic() + _CONNECT_S
            with contextlib.suppress(OSError, msgspec.DecodeError):
                connection = net.connect(
                    self._first_host, port, INQUIRY_KEY, deadline=deadline, hello=inquiry
                )
                with contextlib.closing(connection):
                    return explain(msgspec.json.decode(connection.recv(deadline), type=Difference))
        return UNEXPLAINED

    def _connect(self) -> net.Connection:
        """Try both accesses. A refusal says more than a port on which nothing listens."""
        try:
            return self._dial(self._rendezvous.own)
        except ConnectionError:
            if self._rendezvous.offered != self._rendezvous.own:
                with contextlib.suppress(ConnectionRefusedError):
                    return self._dial(self._rendezvous.offered)
            raise

    def _dial(self, access: Access) -> net.Connection:
        # If that host is lost, a spare soon offers another address.
        deadline = time.monotonic() + min(_CONNECT_S, self._silence_s / 2)
        return net.connect(
            self._first_host,
            access.port,
            access.key,
            deadline=deadline,
            hello=b"%d" % self._node,
            lost_s=_LOST_S,
        )

    def send(self, message: Message, node: int | None) -> None:
        """Send a message to node 0. If the connection has closed, the next `poll` reports that."""
        if self._connection is not None:
            with contextlib.suppress(OSError):
                self._connection.send(msgspec.json.encode(message))

    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None
