"""All-reduce a few numbers or all-gather a few bytes over plain sockets, for example to vote on a step.

The votes do not use a process group, because a collective would wake three threads in each process. Here the
calling thread sends and receives by itself. This module does not interpret the numbers.

The ranks form a tree in which rank r sends its values (its ballot) to its parent, rank (r - 1) // FAN_OUT. A
rank that fails closes all its connections, so every member notices the failure promptly.
"""

from __future__ import annotations

import operator
import secrets
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Any, TypeVar

from ftkit.errors import Aborted, GroupError
from ftkit.groups.link import StoreLink
from ftkit.groups.store import join_address, split_address
from transport import net

A = TypeVar("A")
T = TypeVar("T")

FAN_OUT = 32
ALL = 2**32 - 1
"""The value of `BallotBox.reduced` that means "this rank has started all of its all-reduces".

Ranks compare their counts of started all-reduces to detect a deadlock. This is the largest possible count, so
a rank that reports it never appears to have skipped an all-reduce.
"""
_HEAD = struct.Struct("<IHcxI")
"""The format of a message header.

The fields are the vote's sequence number, the number of values, the type code of the values (`q` or `d`), and
`BallotBox.reduced`.
"""
_SAME = 8
"""The length of the first part of a message header, which identifies the vote.

These bytes hold the vote's sequence number and the number and type of its values. If the bytes differ between
two ranks, the vote fails.
"""
_WAITS = b"w"
"""The type code of a message that means "I am waiting for your vote".

A rank sends this message to its children in the voting tree. The message contains no values.
"""
_BYTES = "s"
"""The type code of an all-gather's message, whose body is a length and that many bytes."""
_LENGTH = struct.Struct("<Q")
_ENTRY = struct.Struct("<IQ")
"""The rank and the length that precede each payload in the message of an all-gather."""
_RECEIVE_BYTES = 1 << 20
_PEEK_BYTES = 4096
_SLICE_S = 0.02
_BEAT_S = 0.1
"""How often a thread that waits in a vote wakes up to show that it is still waiting, in seconds."""
_STUCK_S = 1.0
"""A voting thread that has not woken up for this many seconds runs other code, such as a signal handler."""
_MOST_VALUES = 0xFFFF
"""The maximum number of values in one message, limited by the header's 16-bit count field.

A vote can be large: right after a rendezvous, each member sends a few values per member.
"""
_TOKEN_BYTES = 16


class BallotBox:
    """The socket connections over which one rank votes with its peers on whether to commit a step.

    The connections are valid for one quorum. A single thread calls `configure` once and then casts the votes.
    Any thread may call `abort` and `close`, even before `configure`.
    """

    def __init__(self, *, timeout_s: float, hostname: str = "") -> None:
        """Create the object without connecting. One vote may take at most `timeout_s` seconds.

        `hostname` is the address to listen on. By default, it is the local address from which this process
        reaches the rendezvous store.
        """
        self.timeout_s = timeout_s
        self.reduced = 0
        """The number of all-reduces that this rank has started in the current step.

        The number is sent with each vote, to detect deadlocks. A peer with a higher number is waiting for an
        all-reduce that this rank will never start.
        """
        self.rank = 0
        self.size = 0
        """The number of ranks that vote, or 0 before `configure` has connected them."""
        self._hostname = hostname
        self._lock = threading.Lock()
        self._parent: socket.socket | None = None
        self._children: list[tuple[int, socket.socket]] = []
        self._link: StoreLink | None = None
        self._number = 0
        self._since: float | None = None
        """The monotonic time at which the running vote began, or None between votes."""
        self._limit_s = timeout_s
        self._beat = 0.0
        """The monotonic time at which the voting thread was last seen inside the vote."""
        self._sending = threading.Lock()
        self._waited_in = 0
        """The sequence number of the last vote for which `say_waiting` sent its notice.

        It prevents a second notice for the same vote.
        """
        self.payloads: list[bytes] = []
        """The bytes that each member passed to `configure` as `payload`, in rank order."""
        self._over: str | None = None
        self._aborted = False

    # -- rendezvous ----------------------------------------------------------------------------------

    def configure(
        self, store: str, prefix: str, rank: int, size: int, *, timeout_s: float, payload: bytes | None = None
    ) -> None:
        """Connect this rank to the other voting ranks, `size` in total.

        The ranks find each other through the rendezvous store at `store` (host:port). They use keys under
        `prefix`, which must not have been used before. `payload` is optional data to send to all ranks.
        Either every rank passes it, or none does.

        Raise GroupError within `timeout_s` on failure. Raise Aborted at once if `abort` is called meanwhile.
        """
        assert not self.size, "a ballot box can be configured only once"
        self.rank = rank
        self.size = size
        if size > 1:
            link = self._link = StoreLink(store)
            try:
                self._check()  # From here on, an abort interrupts every wait on the link.
                self._meet(link, prefix, time.monotonic() + timeout_s, payload)
            except (OSError, GroupError) as error:
                self._fail(f"rank {rank} of {size} could not connect to its peers for voting: {error}")
                self._close_all()
            finally:
                self._link = None
                link.close()
        self._check()

    def _meet(self, link: StoreLink, prefix: str, deadline: float, payload: bytes | None) -> None:
        link.join(prefix, self.rank, self.size, deadline)
        if payload is not None:
            link.set(f"payloads/{self.rank}", payload)
            self.payloads = [link.get(f"payloads/{rank}") for rank in range(self.size)]
        first = self.rank * FAN_OUT + 1
        expected = set(range(first, min(first + FAN_OUT, self.size)))
        if expected:
            self._let_in(link, expected, deadline)
        if self.rank > 0:
            published = link.get(f"ballots/{(self.rank - 1) // FAN_OUT}")
            token = published[:_TOKEN_BYTES]
            address = published[_TOKEN_BYTES:].decode()
            hello = str(self.rank).encode()
            parent = net.connect(
                *split_address(address), token, hello=hello, deadline=deadline, check=self._check
            )
            self._keep(parent.sock, None)
        link.finish()
        self._check()  # A concurrent abort may have missed the connection that was made last.

    def _let_in(self, link: StoreLink, expected: set[int], deadline: float) -> None:
        """Publish a listening address in the store, and accept connections from this rank's children.

        The children in the voting tree may connect in any order.
        """

        def joined(peer: net.Peer, hello: bytes) -> None:
            expected.remove(int(hello))
            self._keep(server.take(peer), int(hello))

        token = secrets.token_bytes(_TOKEN_BYTES)
        host = self._hostname or link.local_host
        with closing(net.Server(token, host, joined=joined)) as server:
            link.set(f"ballots/{self.rank}", token + join_address(host, server.port).encode())
            while expected:
                self._check()
                if time.monotonic() > deadline:
                    raise GroupError(f"these ranks did not connect: {', '.join(map(str, sorted(expected)))}")
                server.turn(_SLICE_S)
        self._children.sort(key=lambda child: child[0])

    def _keep(self, sock: socket.socket, child: int | None) -> None:
        sock.setblocking(True)
        net.set_timeouts(sock, recv_s=_BEAT_S, send_s=_BEAT_S)
        with self._lock:
            if child is None:
                self._parent = sock
            else:
                self._children.append((child, sock))

    # -- voting --------------------------------------------------------------------------------------

    def highest(self, values: Sequence[int], *, timeout_s: float | None = None) -> list[int]:
        """Return the element-wise maximum of all members' values; every member gets the same result.

        Raise GroupError if the vote fails or takes longer than `timeout_s` (by default the timeout given to
        the constructor). Raise Aborted after `abort`.
        """
        return list(self._reduce("q", values, max, timeout_s))

    def total(self, value: float, *, timeout_s: float | None = None) -> float:
        """Return the sum of all members' values, added in rank order. Raise the same errors as `highest`."""
        return self.totals([value], timeout_s=timeout_s)[0]

    def totals(self, values: Sequence[float], *, timeout_s: float | None = None) -> list[float]:
        """Sum a list element-wise over all members, using as few messages as possible.

        This method raises the same errors as `highest`.
        """
        found: list[float] = []
        for start in range(0, len(values), _MOST_VALUES):
            part = values[start : start + _MOST_VALUES]
            found += self._reduce("d", part, operator.add, timeout_s)
        return found

    def all_gather(self, payload: bytes, *, timeout_s: float | None = None) -> list[bytes]:
        """Return all members' payloads in rank order. Raise the same errors as `highest`."""

        def join(parts: list[bytes]) -> bytes:
            entries = b"".join(memoryview(part)[_LENGTH.size :] for part in parts)
            return _LENGTH.pack(len(entries)) + entries

        entry = _ENTRY.pack(self.rank, len(payload)) + payload
        answer = self._vote(_BYTES, 0, _LENGTH.pack(len(entry)) + entry, join, timeout_s)
        found = [b""] * self.size
        at = _LENGTH.size
        while at < len(answer):
            rank, length = _ENTRY.unpack_from(answer, at)
            at += _ENTRY.size + length
            found[rank] = answer[at - length : at]
        return found

    @property
    def configured(self) -> bool:
        """Return True if this rank is connected to its peers and can vote."""
        return self._over is None and self.size > 0

    def waiting_since(self) -> float | None:
        """Return the monotonic time at which the current vote began, if this rank is waiting for a peer.

        The result is None between votes, and while the voting thread is stuck in other code.
        """
        return self._since if time.monotonic() - self._beat < _STUCK_S else None

    def say_waiting(self) -> None:
        """Notify this rank's children in the voting tree that this rank is waiting for their votes.

        The notification is sent at most once per vote. This method is thread safe.
        """
        number = self._number
        if self._since is None or self._waited_in == number or not self._sending.acquire(blocking=False):
            return  # While the lock is taken, the children are receiving the result.
        self._waited_in, notice = number, _HEAD.pack(number, 0, _WAITS, self.reduced)
        with suppress(OSError):
            for _, sock in self._children:
                sock.send(notice, socket.MSG_DONTWAIT)
        self._sending.release()

    def is_missed(self, reduced: int) -> bool:
        """Return True if this rank seems to be deadlocked with a neighbor in the voting tree.

        For example, this rank waits in its third all-reduce of the step. The neighbor started only two, and
        already waits for this rank's vote. Neither can continue.

        `reduced` is the number of all-reduces that a neighbor should have started. The result is True if a
        neighbor is already voting and has started fewer. Any thread may call this method between two votes.
        """
        if self.configured:
            for sock in self._all():
                with suppress(OSError):
                    found = sock.recv(_PEEK_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
                    if (
                        found[6:7] == _WAITS
                    ):  # Only the last notice counts; the others are from earlier votes.
                        found = found[(len(found) // _HEAD.size - 1) * _HEAD.size :]
                    if len(found) >= _HEAD.size:
                        number, _, _, theirs = _HEAD.unpack_from(found)
                        if number == self._number + 1 and theirs < reduced:
                            return True
        return False

    def hung_up(self, wait_s: float = 0.0, bell: socket.socket | None = None) -> list[int]:
        """Return the neighbors in the voting tree that have closed their connections. Any thread may ask.

        The call waits up to `wait_s` seconds for the first one, or for bytes on `bell`, which it discards.
        """
        parent = [] if self._parent is None else [((self.rank - 1) // FAN_OUT, self._parent)]
        ranks = {sock.fileno(): rank for rank, sock in (*parent, *self._children)}
        poll = select.poll()
        for fd in ranks.keys() - {-1}:
            poll.register(fd, getattr(select, "POLLRDHUP", select.POLLHUP))  # Only Linux has the first.
        if bell is not None:
            poll.register(bell, select.POLLIN)
        ready = dict(poll.poll(1000 * wait_s))
        if bell is not None and ready.pop(bell.fileno(), 0):
            bell.recv(_PEEK_BYTES)
        return [ranks[fd] for fd in ready] if self.configured else []

    def _reduce(
        self,
        code: str,
        values: Sequence[float],
        merge: Callable[[float, float], float],
        timeout_s: float | None,
    ) -> Sequence[Any]:
        assert 0 < len(values) <= _MOST_VALUES, "a ballot is empty or has too many values"
        body = struct.Struct(f"<{len(values)}{code}")

        def combine(parts: list[bytes]) -> bytes:
            merged = values
            for part in parts[1:]:
                merged = list(map(merge, merged, body.unpack(part)))
            return body.pack(*merged)

        return body.unpack(self._vote(code, len(values), body.pack(*values), combine, timeout_s))

    def _vote(
        self,
        code: str,
        count: int,
        own: bytes,
        combine: Callable[[list[bytes]], bytes],
        timeout_s: float | None,
    ) -> bytes:
        """Send `own` up the tree, and return the root's result.

        `combine` receives this rank's body and then those of its children, and merges them into one.
        """
        self._check()
        if self.size == 1:
            return own
        self._since = self._beat = time.monotonic()
        self._limit_s = self.timeout_s if timeout_s is None else timeout_s
        try:
            return self._carry(code, count, own, combine)
        except (OSError, GroupError) as error:
            why = "timed out" if isinstance(error, TimeoutError) else str(error)
            self._fail(f"a vote of rank {self.rank} of {self.size} failed: {why}")
            self._check()
            raise AssertionError from error  # Unreachable, because _check has raised.
        finally:
            self._since = None

    def _carry(self, code: str, count: int, own: bytes, combine: Callable[[list[bytes]], bytes]) -> bytes:
        self._number = number = (self._number + 1) & 0xFFFFFFFF
        head = _HEAD.pack(number, count, code.encode(), self.reduced)
        size = None if code == _BYTES else len(own)
        answer = combine([own, *self._read_children(head, size)]) if self._children else own
        if self._parent is not None:
            self._send(self._parent, head + answer)
            answer = self._read(self._parent, head, size)
        with self._sending:
            for _, sock in self._children:
                self._send(sock, head + answer)
        return answer

    def _read_children(self, head: bytes, size: int | None) -> list[bytes]:
        """Read the messages of this rank's children in the voting tree, and return them in rank order.

        The messages are read in order of arrival, so that a dead child is noticed immediately.
        """
        if len(self._children) == 1:
            return [self._read(self._children[0][1], head, size)]
        waiting = {sock.fileno(): (rank, sock) for rank, sock in self._children}
        poll = select.poll()
        for fd in waiting:
            poll.register(fd, select.POLLIN)
        found: dict[int, bytes] = {}
        began = time.monotonic()
        while waiting:
            ready = poll.poll(_BEAT_S * 1000)
            if not ready and self._is_late(began):
                late = ", ".join(str(rank) for rank, _ in waiting.values())
                raise GroupError(f"rank {late} did not vote within {self._limit_s:g} s")
            for fd, _ in ready:
                rank, sock = waiting.pop(fd)
                poll.unregister(fd)
                found[rank] = self._read(sock, head, size)
        return [found[rank] for rank, _ in self._children]

    def _read(self, sock: socket.socket, head: bytes, size: int | None) -> bytes:
        """Read a message whose header must match `head`, and return its body.

        The body has `size` bytes. If `size` is None, the body begins with its length.
        """
        data = bytearray()
        end = len(head) + (_LENGTH.size if size is None else size)
        while len(data) < end:
            data += self._receive(sock, end - len(data))
            while data[6:7] == _WAITS and len(data) >= len(head):
                del data[: len(head)]
            # Check the header early, because a mismatched message may be shorter than expected.
            if len(data) >= len(head) and data[:_SAME] != head[:_SAME]:
                raise GroupError(
                    "the replicas are out of sync: they sent messages for different votes, "
                    "or values of different lengths or types"
                )
        end += _LENGTH.unpack_from(data, len(head))[0] if size is None else 0
        while len(data) < end:
            data += self._receive(sock, end - len(data))
        return bytes(data[len(head) :])

    def _receive(self, sock: socket.socket, most: int) -> bytes:
        data = self._retry(sock.recv, min(most, _RECEIVE_BYTES))
        if not data:
            raise GroupError("a peer closed its connection")
        return data

    def _send(self, sock: socket.socket, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            rest = rest[self._retry(sock.send, rest) :]

    def _retry(self, call: Callable[[A], T], argument: A) -> T:
        """Repeat a socket call, which gives up after `_BEAT_S`, until it succeeds or the vote is late."""
        began = self._beat = time.monotonic()
        while True:
            try:
                return call(argument)
            except BlockingIOError:
                if self._is_late(began):
                    raise TimeoutError from None

    def _is_late(self, began: float) -> bool:
        """Record that the voting thread is still waiting, and return whether it has waited too long."""
        self._beat = time.monotonic()
        return self._beat - began > self._limit_s

    # -- shutdown ------------------------------------------------------------------------------------

    def abort(self, why: str = "") -> None:
        """Interrupt a running vote or `configure` immediately. This is thread safe and idempotent."""
        self._fail(why or "voting was aborted", aborted=True)

    def close(self) -> None:
        """Interrupt any running vote, and close the sockets."""
        self.abort("the voting connections are closed")
        self._close_all()

    def _all(self) -> list[socket.socket]:
        parent = [] if self._parent is None else [self._parent]
        return [*parent, *(sock for _, sock in self._children)]

    def _close_all(self) -> None:
        for sock in self._all():
            sock.close()

    def _fail(self, why: str, *, aborted: bool = False) -> None:
        """Record why voting has ended, unless it had ended before, and interrupt all waits."""
        with self._lock:
            self._aborted |= aborted
            self._over = self._over or why
        link = self._link
        if link is not None:
            link.shut_down()
        for sock in self._all():
            net.shut_down(sock)

    def _check(self) -> None:
        if self._over is not None:
            raise Aborted(self._over) if self._aborted else GroupError(self._over)
        if not self.size:
            raise GroupError("voting is not configured; call configure() first")
