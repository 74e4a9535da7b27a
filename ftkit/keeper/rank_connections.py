"""Accept connections from the ranks of a replica group.

`transport/net.py` authenticates the connections, and `keeper.py` handles their messages.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable

import msgspec

from ftkit.errors import KeeperError
from ftkit.etcd.retries import retrying
from ftkit.keeper import messages as msg
from transport.net import Peer, Server

_FROM_RANK: msgspec.json.Decoder[msg.ToKeeper] = msgspec.json.Decoder(msg.ToKeeper)
_PORT_S = 10.0


def listen_for_ranks(
    host: str,
    port: int,
    secret: str,
    heard: Callable[[Peer, msg.ToKeeper], None],
    left: Callable[[Peer, str], None],
    for_stacks: Callable[[socket.socket, bytes], None] | None = None,
) -> Server:
    """Start the server to which the group's ranks connect.

    The server's thread calls `heard` with each message from a rank. When a connection closes, the thread
    calls `left` with the reason. Each rank also opens a second connection for stack traces, and marks it with
    a greeting in the handshake. The thread passes that connection to `for_stacks`.
    """

    def decode(peer: Peer, body: bytes) -> None:
        heard(peer, _FROM_RANK.decode(body))

    def joined(peer: Peer, hello: bytes) -> None:
        if hello and for_stacks is not None:
            for_stacks(peer.sock, hello)
            server.take(peer)

    # Since the previous keeper died, an outgoing connection may have temporarily taken its port.
    patiently = retrying(
        "listen for the ranks",
        lambda error: isinstance(error, OSError) and error.errno == errno.EADDRINUSE,
        pause_s=0.1,
        limit_s=_PORT_S if port else 0.0,
    )
    try:
        server = patiently(
            Server, secret.encode(), host, port, joined=joined, heard=decode, left=left, lost_s=10
        )
    except OSError as error:
        raise KeeperError(f"the keeper cannot listen on {host}:{port}: {error.strerror}") from None
    server.start("keeper ranks")
    return server


def tell(rank: Peer, message: msg.ToRank | msg.Size | msg.SetupStatus) -> None:
    """Queue a message for a rank without blocking."""
    rank.send(msgspec.json.encode(message))
