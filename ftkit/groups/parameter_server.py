"""Provide `ftkit.torchft.ParameterServer`, which gives each client a process group with the server.

A client requests a session over HTTP. The response names a rendezvous store, at which the client and the
server form a group of two ranks. Each session has its own thread and its own group, so sessions fail
independently. The server needs no manager and no etcd.
"""

from __future__ import annotations

import atexit
import hmac
import http.client
import json
import logging
import os
import select
import socket
import time
import uuid
from abc import ABC, abstractmethod
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import torch
from torch.distributed import BarrierOptions, Work

from ftkit.config import Settings
from ftkit.config.settings import given
from ftkit.errors import GroupError
from ftkit.groups.base import ProcessGroup
from ftkit.groups.store import RendezvousStore, join_address
from ftkit.groups.threads import TorchThread
from transport import net

logger = logging.getLogger(__name__)

_MOST_THREADS = 512
"""How many threads may wait for the requests of unauthenticated clients."""

_PATH = "/new_session"
_ADVICE = "a server accepts other hosts only if FTKIT_BIND or FTKIT_ETCD selects their network"
_AS_IN_TORCH = ("allgather", "allreduce", "alltoall_base", "broadcast", "reduce_scatter")
"""The collectives for which torchft takes the arguments of torch's own process groups."""


class SessionGroup:
    """The process group of one session, with torchft's methods. The server is rank 0 and the client rank 1.

    All other attributes, such as `send`, `recv`, `abort` and `errored`, are those of ftkit's process group.
    """

    def __init__(self, group: ProcessGroup, store: str, session_id: str, rank: int) -> None:
        self._group = group
        group.configure(store, session_id, rank, 2, timeout_s=group.timeout_s)
        self.rank = lambda: rank
        self.size = lambda: 2
        self.shutdown = group.close

    def broadcast_one(self, tensor: torch.Tensor, root: int) -> Work:
        """Copy the tensor of rank `root` to the other rank."""
        return self._group.broadcast(tensor, root)

    def barrier(self, opts: BarrierOptions | None = None) -> Work:
        """Start a barrier. Without a timeout in `opts`, the group's timeout limits it."""
        return self._group.call_backend("barrier", opts or BarrierOptions())

    def __getattr__(self, name: str) -> Any:
        return partial(self._group.call_backend, name) if name in _AS_IN_TORCH else getattr(self._group, name)


class ParameterServer(ABC):
    """A server that runs `forward` for each client. Subclasses define `new_process_group` and `forward`.

    The server listens on the address that the settings `bind` and `advertise` select, from its construction
    until `shutdown`. `port` receives the requests for sessions, and `store_port` the rendezvous; 0 picks a
    free port. If `FTKIT_TOKEN` is set, a client needs the same value.
    """

    # Private names begin with two underscores, because subclasses add attributes of their own.
    def __init__(self, port: int, store_port: int = 0) -> None:
        bind, self.__host = Settings.resolve(group_rank=0, group_world_size=1).address_rule.find()
        self.__authorization = _authorization()
        self.__is_closed = False
        self.__strangers: dict[socket.socket, None] = {}
        """The connections whose request has not been answered, oldest first."""
        self.__sessions: dict[str, ProcessGroup | None] = {}
        with ExitStack() as opened:
            self.__listener = opened.enter_context(net.listen(bind, port))
            self.__store = RendezvousStore(bind, self.__host, store_port)
            opened.pop_all()
        self.__port = self.__listener.getsockname()[1]
        self.__pid = os.getpid()
        atexit.register(self.__close)
        TorchThread(self.__accept, "ftkit-parameter-server").start()

    @classmethod
    @abstractmethod
    def new_process_group(cls) -> ProcessGroup:
        """Return a group that is not configured yet. Its timeout limits each wait for the other side."""

    @abstractmethod
    def forward(self, session_id: str, pg: SessionGroup) -> None:
        """Serve one client, on the session's own thread. The session ends when this method does.

        If the client dies or exceeds the timeout, waiting for a collective raises `GroupError`. Hold no lock
        during such a wait, because a hung client would then delay the other sessions.
        """

    def address(self) -> str:
        """Return the URL that clients pass to `new_session`. It contains no secret."""
        return f"http://{join_address(self.__host, self.__port)}{_PATH}"

    @classmethod
    def new_session(cls, address: str) -> SessionGroup:
        """Connect to the server at the URL `address`, and return the group; raise GroupError on failure."""
        group = cls.new_process_group()
        url = urlsplit(address)
        try:
            with closing(http.client.HTTPConnection(url.netloc, timeout=group.timeout_s)) as connection:
                connection.request("GET", url.path, headers={"Authorization": _authorization()})
                with connection.getresponse() as response:
                    if response.status != 200:
                        raise http.client.HTTPException(response.reason)
                    session = json.load(response)
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise GroupError(f"{address} gave no session ({error}); {_ADVICE}") from error
        return SessionGroup(group, session["store_addr"], session["session_id"], rank=1)

    def shutdown(self) -> None:
        """Stop listening and abort all sessions. This also happens when the process exits."""
        atexit.unregister(self.__close)
        if os.getpid() != self.__pid:  # A forked child shares the connections, and lacks the threads.
            return
        self.__is_closed = True
        for sock in (self.__listener, *self.__strangers.copy()):
            net.shut_down(sock)
        for part in (self.__store, *filter(None, self.__sessions.copy().values())):
            part.close()

    __close = shutdown

    def __accept(self) -> None:
        poll = select.poll()
        poll.register(self.__listener, select.POLLIN)
        with self.__listener:
            while poll.poll() and not self.__is_closed:
                if (sock := net.accept(self.__listener)) is not None:
                    self.__strangers[sock] = None
                    for oldest in list(self.__strangers)[: -min(net.MOST_STRANGERS, _MOST_THREADS)]:
                        net.shut_down(oldest)
                    TorchThread(partial(self.__serve, sock), "ftkit-parameter-session").start()

    def __answer(self, sock: socket.socket, session_id: str) -> bool:
        """Read a client's request, respond to it, and return whether the client has got a session."""
        sock.settimeout(net.GREETING_S)
        with suppress(OSError, http.client.HTTPException), sock, sock.makefile("rb") as request:
            is_valid = request.readline(net.MAX_GREETING).split()[:2] == [b"GET", _PATH.encode()]
            theirs = http.client.parse_headers(request).get("Authorization", "")
            ours = self.__authorization
            if ours and not hmac.compare_digest(ascii(theirs), ascii(ours)):
                sock.sendall(b"HTTP/1.0 401 FTKIT_TOKEN differs from the server's\r\n\r\n")
            elif not is_valid:
                sock.sendall(f"HTTP/1.0 400 the only request is GET {_PATH}\r\n\r\n".encode())
            else:
                body = json.dumps({"session_id": session_id, "store_addr": self.__store.address})
                sock.sendall(f"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{body}".encode())
                return True
        return False

    def __serve(self, sock: socket.socket) -> None:
        session_id = str(uuid.uuid4())
        self.__sessions[session_id] = None  # The client may reach the store before the group exists.
        has_session = self.__answer(sock, session_id)
        del self.__strangers[sock]
        try:
            if has_session:
                with self.new_process_group() as group:
                    self.__sessions[session_id] = group
                    self.forward(session_id, SessionGroup(group, self.__store.address, session_id, rank=0))
                    # Closing the group would abort what `forward` has launched, or what still runs on a GPU.
                    while group.errored() is None and group.session().pending:
                        time.sleep(0.005)
        except Exception as error:  # A log record that holds the error would keep the group's sockets open.
            is_lost = isinstance(error, GroupError)
            logger.warning("the session %s failed: %s", session_id, str(error), exc_info=not is_lost)
        finally:
            del self.__sessions[session_id]
            self.__store.keep_only(self.__sessions)


def _authorization() -> str:
    """Return the HTTP header that proves `FTKIT_TOKEN` without revealing it, or "" if no token is set."""
    token = (given("token", {}) or "").encode()
    # HMAC replaces a long key by its SHA-256, which the job's config shows. The prefix prevents that.
    return f"Bearer {hmac.digest(b'parameter server ' + token, b'', 'sha256').hex()}" if token else ""
