"""Listen for the group's ranks.

Who may connect is decided in `transport/net.py`, what a message means in `keeper.py`.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Callable

import msgspec

from ftkit.errors import KeeperError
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
) -> Server:
    """Listen; from a thread of its own `heard` gets what ranks say, and `left` why a connection has ended."""
    deadline = time.monotonic() + (_PORT_S if port else 0.0)

    def decode(peer: Peer, body: bytes) -> None:
        heard(peer, _FROM_RANK.decode(body))

    while True:
        try:
            server = Server(secret.encode(), host, port, heard=decode, left=left, lost_s=10)
        except OSError as error:
            # Since the last keeper died, its port may have become that of an outgoing connection.
            if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                where = f"{host}:{port}"
                raise KeeperError(f"the keeper cannot listen on {where}: {error.strerror}") from None
            time.sleep(0.1)
        else:
            server.start("keeper ranks")
            return server


def tell(rank: Peer, message: msg.ToRank | msg.Size) -> None:
    """Send a rank a message soon; never waits."""
    rank.send(msgspec.json.encode(message))
