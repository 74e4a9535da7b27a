"""Collect the Python stack traces of all ranks of a replica group, even from a rank that hangs.

The traces are collected by the keeper, which is the group's helper process. Each rank has a separate
connection to the keeper for this purpose. There are two ways to get an answer:

1. The keeper sends one byte. A background thread in the rank replies with the traces.
2. That thread cannot run if another thread hangs while holding the GIL. The keeper then sends a signal to
   the rank. `faulthandler` handles the signal without the GIL, and writes the traces to the same connection.

The keeper cannot send a signal to a rank on another node. It sends TCP urgent data instead, which makes the
kernel of that node raise SIGURG in the rank.

The signal is only a fallback, because its handler may crash a process whose threads are running Python code.
"""

from __future__ import annotations

import contextlib
import faulthandler
import fcntl
import os
import re
import select
import signal
import socket
import struct
import threading
from collections.abc import Callable
from typing import ClassVar

import msgspec

from ftkit.keeper.linux import make_memory, signal_thread
from ftkit.keeper.processes import handles_signal, is_suspended, pid_space
from transport.net import Connection, shut_down
from transport.threads import start_daemon

PATIENCE_S = 1.0
"""How many seconds to wait for a rank to send its stack traces.

A rank that stays silent is sent a signal, and then has this many seconds again to answer.
"""
_QUIET_S = 0.3
"""After this many seconds without new data, a partly received answer counts as complete.

This is needed because `faulthandler` does not mark the end of its output.
"""
_MOST_BYTES = 1 << 20
_ASK = b"?"
_END = b"\0"
_JUDGE = b"!"
"""A request for the stacks, followed by one of the next two lines."""
_WAITS = "The training thread may be waiting for another rank."
_WORKS = "The training thread is not waiting for another rank."
_HOLDS_GIL = "A thread is holding the GIL."
_STDERR = 2
_F_SETOWN_EX = 15
_F_OWNER_TID = 0


def _stack_signal() -> int:
    """Return the signal that makes a rank on this node dump its stack traces.

    It is a real-time signal that schedulers and training frameworks do not use.
    """
    return signal.SIGRTMIN + 11


def own_stacks() -> str:
    """Return the stacks of all other threads of this process, labelled with the threads' names."""
    # sys._current_frames() can deadlock Python 3.11, and faulthandler cannot.
    with open(make_memory("ftkit-stacks"), "w+b", buffering=0) as file:
        faulthandler.dump_traceback(file, all_threads=True)
        file.seek(0)
        text = file.read().decode(errors="replace")
    names = {thread.ident: thread.name for thread in threading.enumerate()}

    def named(found: re.Match[str]) -> str:
        name = names.get(int(found[1], 16))
        return found[0] if name is None else f"Thread {name!r}"

    return _tidy(re.sub(r"^Thread (0x[0-9a-f]+)", named, text, flags=re.M))


def waits_for_ranks(text: str) -> bool | None:
    """Return whether a rank's answer shows that it may wait for another rank, or None if it does not say."""
    if text.endswith(_WAITS):
        return True
    return False if text.endswith(_WORKS) or text.startswith(_HOLDS_GIL) else None


def _tidy(dump: str) -> str:
    """Reorder a `faulthandler` dump so that the main thread comes first.

    The thread that wrote the dump is left out.
    """
    threads = reversed(dump.strip().split("\n\n"))
    return "\n\n".join(thread for thread in threads if not thread.startswith("Current thread"))


class _Greeting(msgspec.Struct, frozen=True):
    """The message with which a rank identifies itself when it opens its connection for stack traces."""

    rank: int
    pid: int
    pids: str
    thread: int
    """The kernel's id of the rank's background thread that answers requests for stack traces.

    The signal is sent to this thread only, so it does not interrupt system calls of the training script.
    """


class StackResponder:
    """A background thread in a rank that sends the rank's stack traces on request.

    The requests come from the keeper, which is the helper process of the replica group.
    """

    _lock: ClassVar = threading.Lock()
    _newest: ClassVar[StackResponder | None] = None
    """The most recently connected instance. The signal handlers write the stack traces to its socket.

    A process has only one handler per signal, so the handlers cannot serve several instances.
    """
    _signals: ClassVar[set[int]] = set()
    _threads: ClassVar[set[int]] = set()
    """The threads to which a keeper may send a signal. The handlers are removed after the last one."""

    def __init__(
        self, rank: int, connect: Callable[[bytes], Connection], may_wait: Callable[[str], bool | None]
    ) -> None:
        """Start the thread, install the signal handlers and connect to the keeper process.

        `connect` opens the connection. Its argument is the first message to send. It may raise OSError.
        `may_wait` tells from the stacks whether this rank may be waiting for another one.
        """
        self._may_wait = may_wait
        self._sock: socket.socket | None = None
        self._connected = threading.Event()
        self._thread = start_daemon("ftkit-stacks", self._run)
        thread = self._thread.native_id or 0
        try:
            with self._lock:
                self._threads.add(thread)
                self._signals.add(_stack_signal())
                # Rank 0 is always on the keeper's node. A library written in Go uses SIGURG itself.
                if rank > 0 and not handles_signal(signal.SIGURG):
                    self._signals.add(signal.SIGURG)
                self._receive_signals(None)  # Without a handler, an early signal would kill the process.
            self._sock = connect(msgspec.json.encode(_Greeting(rank, os.getpid(), pid_space(), thread))).sock
            with self._lock:
                self._receive_signals(self)
            if signal.SIGURG in self._signals:
                with contextlib.suppress(OSError):  # Some sandboxes do not implement this.
                    fcntl.fcntl(self._sock, _F_SETOWN_EX, struct.pack("ii", _F_OWNER_TID, thread))
        finally:
            self._connected.set()

    def close(self) -> None:
        """Close the connection and stop the thread."""
        if self._sock is not None:
            shut_down(self._sock)
        self._thread.join(PATIENCE_S)

    @classmethod
    def _receive_signals(cls, responder: StackResponder | None) -> None:
        cls._newest = responder
        for number in cls._signals:
            sock = None if responder is None else responder._sock
            faulthandler.register(number, _STDERR if sock is None else sock.fileno(), all_threads=True)

    @classmethod
    def _remove_handlers(cls) -> None:
        while cls._signals:
            faulthandler.unregister(cls._signals.pop())

    @classmethod
    def forget_in_child(cls) -> None:
        """Remove the handlers in a forked child, where they would write to an unrelated descriptor."""
        cls._lock = threading.Lock()
        cls._newest = None
        cls._threads = set()
        cls._remove_handlers()

    def _run(self) -> None:
        self._connected.wait()
        with contextlib.suppress(OSError):
            while self._sock is not None and (request := self._sock.recv(4096)):
                stacks = own_stacks()
                self._sock.sendall(stacks.encode(errors="replace"))  # A broken GPU may block the next call.
                if _JUDGE in request and (waits := self._may_wait(stacks)) is not None:
                    self._sock.sendall(f"\n\n{_WAITS if waits else _WORKS}".encode())
                self._sock.sendall(_END)
        with self._lock:
            signal.pthread_sigmask(signal.SIG_BLOCK, self._signals)  # A late signal must not end the process.
            self._threads.discard(threading.get_native_id())
            if self._newest is self:  # The descriptor is about to be closed, and may be reused.
                self._receive_signals(None)
            if not self._threads:
                self._remove_handlers()
        if self._sock is not None:
            self._sock.close()


os.register_at_fork(after_in_child=StackResponder.forget_in_child)


class _Answer:
    """One rank's answer to a request for its stack traces, while the answer is being received."""

    def __init__(self, sock: socket.socket, rank: _Greeting) -> None:
        self.sock = sock
        self._rank = rank
        self.data = b""
        self.is_over = False
        self._note = ""

    def ask(self, request: bytes) -> None:
        """Ask the rank for its stack traces, after discarding any late answer to an earlier request."""
        try:
            with contextlib.suppress(BlockingIOError):
                while self.sock.recv(1 << 16):
                    pass
            self.sock.send(request)
        except OSError:
            self._lose()

    def insist(self) -> None:
        """Make a rank that has not answered dump its stack traces, by sending it a signal.

        A rank on another node is sent TCP urgent data, which raises SIGURG there. A suspended rank on this
        node gets no signal, and is reported as suspended.
        """
        is_local = self._rank.pids == pid_space()
        if is_local and is_suspended(self._rank.pid):
            self._note = "The process is suspended (SIGSTOP or a debugger)."
            self.is_over = True
            return
        self._note = _HOLDS_GIL
        with contextlib.suppress(OSError):
            if is_local:
                signal_thread(self._rank.pid, self._rank.thread, _stack_signal())
            else:
                self.sock.send(_ASK, socket.MSG_OOB)

    def receive(self) -> None:
        """Read the next bytes of the rank's stack traces from the socket, without blocking."""
        try:
            data = self.sock.recv(1 << 16)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        self.data += data
        self.is_over = _END in data or len(self.data) > _MOST_BYTES
        if not data:
            self._lose()

    def _lose(self) -> None:
        self._note = "The process has exited or is disconnected."
        self.is_over = True

    def text(self) -> str:
        """Return the stacks, or the reason why there are none."""
        stacks, end, _ = self.data.decode(errors="replace").partition(_END.decode())
        if end or (stacks and not self._note):
            return stacks
        if stacks or self.is_over:
            return f"{self._note}\n\n{_tidy(stacks)}".strip()
        return "The process does not answer. It may be suspended, or its node may be unreachable."


class StackCollector:
    """Requests stack traces from all ranks of a replica group, and gathers the answers.

    It runs in the group's helper process (the keeper), and holds one connection per rank. All methods are
    thread-safe.
    """

    def __init__(self, num_ranks: int) -> None:
        self._num_ranks = num_ranks
        self._ranks: dict[int, tuple[socket.socket, _Greeting]] = {}
        self._lock = threading.Lock()

    def add(self, sock: socket.socket, greeting: bytes) -> None:
        """Register the connection that a rank's `StackResponder` has opened.

        `sock` must be non-blocking. `greeting` is the rank's first message, which identifies the rank.
        """
        rank = msgspec.json.decode(greeting, type=_Greeting)
        self._ranks[rank.rank] = sock, rank

    def start(self, deliver: Callable[[list[str]], None], *, judges: bool = False) -> threading.Thread:
        """Collect the stacks on a new thread, which passes one text per rank to `deliver`.

        With `judges`, each rank adds what `waits_for_ranks` reads.
        """
        return start_daemon("keeper stacks", lambda: deliver(self._collect(_JUDGE if judges else _ASK)))

    def _collect(self, request: bytes) -> list[str]:
        with self._lock:
            answers = {rank: _Answer(*found) for rank, found in self._ranks.copy().items()}
            for answer in answers.values():
                answer.ask(request)
            _receive(list(answers.values()), PATIENCE_S)
            silent = [answer for answer in answers.values() if not (answer.is_over or answer.data)]
            for answer in silent:
                answer.insist()
            _receive(silent, _QUIET_S)
        missing = "The process has not connected to its keeper."
        return [answers[rank].text() if rank in answers else missing for rank in range(self._num_ranks)]


def _receive(answers: list[_Answer], quiet_s: float) -> None:
    """Read until all answers are complete, or until nothing has arrived for a while."""
    while waiting := {answer.sock.fileno(): answer for answer in answers if not answer.is_over}:
        poll = select.poll()
        for descriptor in waiting:
            poll.register(descriptor, select.POLLIN)
        ready = poll.poll(1000 * (quiet_s if all(a.data for a in waiting.values()) else PATIENCE_S))
        if not ready:
            return
        for descriptor, _ in ready:
            waiting[descriptor].receive()
