"""Start the keeper, talk to it, replace it when it dies. This runs in the trainer: it imports neither etcd3
nor grpc.

Group rank 0 starts the keeper's process. When that dies, rank 0 starts another one with the same port and
secret; all ranks connect again and repeat what the new keeper has to know. Training does not stop for that.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import select
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import msgspec

from ftkit import errors
from ftkit.config import Settings, launch_news
from ftkit.core import events as ev
from ftkit.core.model import Quorum
from ftkit.errors import EtcdUnavailable, FtkitError, KeeperError
from ftkit.keeper import messages as msg
from ftkit.keeper.progress import make_progress_memory, progress_path
from transport.net import MAX_FRAME, Connection, connect

logger = logging.getLogger(__name__)

_START_S = 60.0
_SILENCE_S = 5.0
"""A keeper that sends nothing for so long, not even a heartbeat, has stopped and is replaced."""
_POLL_S = 0.5
_RETRY_S = 0.05
_MOST_STARTS = 5
_STARTS_WITHIN_S = 60.0
"""A keeper that has to be started more than `_MOST_STARTS` times within this time is given up."""

_FROM_KEEPER: msgspec.json.Decoder[msg.ToRank] = msgspec.json.Decoder(msg.ToRank)


class KeeperAddress(msgspec.Struct, frozen=True):
    """Where a keeper listens, and the secret that it and its ranks share."""

    host: str
    port: int
    secret: str

    def __repr__(self) -> str:
        return f"KeeperAddress({self.host}:{self.port})"


class KeeperClient:
    """One rank's connection to its keeper. `send` may be called from any thread.

    On a thread of its own, `on_message` gets what the keeper says, and `on_lost` why no keeper can be had any
    more.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        rank: int,
        incarnation: str,
        hello: Callable[[], msg.Hello],
        on_message: Callable[[msg.ToRank], None],
        on_lost: Callable[[Exception], None],
    ) -> None:
        self._settings = settings
        self._rank = rank
        self._incarnation = incarnation
        self._hello = hello
        self._on_message = on_message
        self._on_lost = on_lost
        self._address: KeeperAddress | None = None
        """Its port is 0 until the first keeper has said it."""
        self._progress: int | None = None
        """Descriptor of the memory that the ranks share with their keeper (rank 0 only)."""
        self._process: subprocess.Popen[bytes] | None = None
        self._starts: list[float] = []
        self._lock = threading.Lock()
        self._connection: Connection | None = None
        self._sent: dict[type, msg.ToKeeper] = {}
        """The last message of each kind that still holds: another keeper would have to know it."""
        self._running: Quorum | None = None
        """The quorum that this rank is in, or was offered after it had asked for one."""
        self._following: Quorum | None = None
        """The quorum that this rank was offered while it was in the running one."""
        self._closed = threading.Event()
        self._is_over = False
        """Whether the keeper has said that the group is over: it will end, and is not to be replaced."""
        self._reader: threading.Thread | None = None

    # -- used by the trainer -----------------------------------------------------------------------

    def start(self) -> None:
        """Start the keeper's process (rank 0 only); `address` waits for it."""
        alone = self._settings.group_world_size == 1
        host = "127.0.0.1" if alone else self._settings.advertise
        self._address = KeeperAddress(host, 0, uuid.uuid4().hex + uuid.uuid4().hex)
        try:
            self._progress = make_progress_memory(self._settings.group_world_size)
        except (OSError, AttributeError) as error:
            logger.warning("this machine has no memory to share with the keeper: %s", error)
        self._spawn(self._address, takeover=False)

    def address(self) -> KeeperAddress:
        """Wait until the keeper that was started listens, and return its address.

        Raises:
            FtkitError: the keeper's own error, e.g. ConfigError for an unreadable certificate.
        """
        assert self._address is not None, "started"
        if not self._address.port:
            self._address = msgspec.structs.replace(self._address, port=self._wait_port())
        return self._address

    def connect(self, address: KeeperAddress) -> None:
        """Connect to the keeper and say hello; `on_message` gets what it says from now on."""
        self._address = address
        self._greet(self._dial(time.monotonic() + self._settings.timeout))
        self._reader = threading.Thread(target=self._run, name="ftkit-keeper", daemon=True)
        self._reader.start()

    def ask_size(self, address: KeeperAddress) -> int:
        """Return the number of replicas by which all members of the job size epochs and schedules.

        Raises:
            EtcdUnavailable: the keeper could not ask etcd within `timeout`.
        """
        settings = self._settings
        self._address, deadline = address, time.monotonic() + settings.timeout
        while True:
            connection = self._dial(deadline)
            try:
                _tell(connection, msg.Size(settings.planned_replicas))
                return msgspec.json.decode(connection.recv(deadline), type=msg.Size).replicas
            except OSError:  # the time is over, or the keeper has died and is being replaced
                if time.monotonic() >= deadline:
                    raise EtcdUnavailable(
                        f"could not read the planned size of job {settings.job!r} within "
                        f"{settings.timeout:g} s (timeout); etcd is expected at {', '.join(settings.etcd)}"
                    ) from None
            finally:
                connection.close()

    def send(self, message: msg.ToKeeper) -> None:
        """Send a message; while there is no keeper, the next one gets it."""
        with self._lock:
            self._sent[type(message)] = message
            if isinstance(message, ev.Entered):
                self._sent.pop(ev.Want, None)
                if self._following is not None and self._following.id == message.quorum_id:
                    self._running = self._following
            connection = self._connection
        if connection is not None:
            _tell(connection, message)

    def close(self, timeout_s: float = 5.0) -> None:
        """Close the connection. Without a `Goodbye` before, the keeper takes this rank for dead."""
        self._closed.set()
        with self._lock:
            connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()
        reader = self._reader
        if reader is not None and reader is not threading.current_thread():
            reader.join(timeout_s)
        if self._progress is not None:
            os.close(self._progress)
            self._progress = None
        process = self._process
        if process is None:
            return
        if process.stdout is not None:
            process.stdout.close()
        if reader is None:
            process.kill()  # no rank has ever connected to it, so etcd knows nothing of the group
        try:
            process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            # etcd is away, and the keeper waits to write the proof of our end.
            logger.warning("the keeper (pid %d) goes on until etcd has heard of our end", process.pid)
            _outliving.append(process)

    # -- the reader's thread -----------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._closed.is_set():
                connection = self._connection
                why = "it was not connected" if connection is None else self._read(connection)
                if self._closed.is_set() or self._is_over:
                    return
                logger.warning(
                    "the keeper of %s is lost (%s); starting another", self._settings.replica_id, why
                )
                self._replace()
        except Exception as error:
            if not self._closed.is_set():
                logger.warning("the keeper of %s is lost for good: %s", self._settings.replica_id, error)
                self._on_lost(error)
        finally:
            if self._connection is not None:  # made while `close` was called
                self._connection.close()

    def _read(self, connection: Connection) -> str:
        """Hand what the keeper says to `on_message` until the connection ends; return why it did."""
        silence_s = max(_SILENCE_S, self._settings.lease_ttl + 1.0)
        silent_s = 0.0
        while True:
            try:
                message = _FROM_KEEPER.decode(connection.recv(time.monotonic() + _POLL_S))
            except TimeoutError:
                # Added up bit by bit: while this process itself stood still, the keeper was not silent.
                silent_s += _POLL_S
                if self._rank > 0 or silent_s < silence_s:  # only rank 0 can replace it
                    continue
                connection.close()
                return f"it has said nothing for {silence_s:g} s"
            except (OSError, ValueError, RecursionError) as error:
                connection.close()
                return str(error)
            silent_s = 0.0
            if isinstance(message, ev.Offer):
                with self._lock:
                    if ev.Want in self._sent:
                        self._running = message.quorum
                        self._sent = {k: m for k, m in self._sent.items() if k is ev.Leaving}
                    else:
                        self._following = message.quorum
            elif isinstance(message, msg.Refused | msg.Gone):
                self._is_over = True
            self._on_message(message)

    def _replace(self) -> None:
        """Start another keeper (rank 0 only) and connect to it, within `timeout`."""
        assert self._address is not None, "there was a keeper"
        deadline = time.monotonic() + self._settings.timeout
        with self._lock:
            self._connection = None
        if self._rank == 0:
            self._end_process()
            self._spawn(self._address, takeover=True)
            self._wait_port()
            if self._closed.is_set():
                self._end_process()  # no rank will ever connect to it
                return
        self._greet(self._dial(deadline))

    def _dial(self, deadline: float) -> Connection:
        assert self._address is not None, "started, or told by rank 0"
        host, port, secret = self._address.host, self._address.port, self._address.secret.encode()
        while True:
            now = time.monotonic()
            until = max(now + 0.1, min(deadline, now + 5.0))
            try:
                return connect(host, port, secret, deadline=until, lost_s=10)
            except OSError as error:
                if now >= deadline or self._closed.is_set():
                    raise KeeperError(f"the keeper at {host}:{port} cannot be reached: {error}") from None
            self._closed.wait(_RETRY_S)

    def _greet(self, connection: Connection) -> None:
        hello = msgspec.structs.replace(self._hello(), running=self._running)
        if sum(map(len, hello.layout)) > MAX_FRAME // 2:
            hello = msgspec.structs.replace(hello, layout=())  # the fingerprint says enough, if not where
        _tell(connection, hello)
        with self._lock:  # what is said from now on comes after it
            for message in self._sent.values():
                _tell(connection, message)
            self._connection = connection

    # -- the keeper's process ----------------------------------------------------------------------

    def _spawn(self, address: KeeperAddress, *, takeover: bool) -> None:
        """Start a keeper's process."""
        now = time.monotonic()
        self._starts = [t for t in self._starts if now - t < _STARTS_WITHIN_S]
        if len(self._starts) >= _MOST_STARTS:
            raise KeeperError(
                f"the keeper has ended {len(self._starts)} times within {_STARTS_WITHIN_S:.0f} s"
            )
        self._starts.append(now)
        request = msg.StartRequest(
            settings=_absolute(self._settings),
            incarnation=self._incarnation,
            secret=address.secret,
            port=address.port,
            progress_file="" if self._progress is None else progress_path(self._progress),
            parent=os.getpid(),
            launch=launch_news(),
            takeover=takeover,
        )
        package = Path(errors.__file__).parent.parent  # where the keeper finds ftkit, too
        process = subprocess.Popen(
            [sys.executable, "-m", "ftkit.keeper"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=package,
            start_new_session=True,
        )
        self._process = process
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError), process.stdin as stdin:
            stdin.write(msgspec.json.encode(request) + b"\n")

    def _wait_port(self) -> int:
        """Wait for the `StartReply` of the keeper that was started; return its port."""
        process = self._process
        if process is None or process.stdout is None:
            raise KeeperError("the keeper has ended at its start; build a new Manager to try again")
        with process.stdout as stdout:
            poll = select.poll()  # unlike select() it takes descriptors above 1023
            poll.register(stdout, select.POLLIN)
            ready = poll.poll(_START_S * 1000)
            line = stdout.readline() if ready else b""
        try:
            answer = msgspec.json.decode(line, type=msg.StartReply)
        except msgspec.DecodeError:
            self._end_process()
            how = "did not answer" if not ready else f"ended with code {process.returncode}"
            raise KeeperError(f"the keeper {how} at its start; its output above says more") from None
        if answer.error:
            self._end_process()
            kind = getattr(errors, answer.kind, KeeperError)
            raise kind(answer.error) if issubclass(kind, FtkitError) else KeeperError(answer.error)
        return answer.port

    def _end_process(self) -> None:
        """Kill the last keeper: one that was only stopped (SIGSTOP) would go on beside its successor."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()


def _tell(connection: Connection, message: msg.ToKeeper) -> None:
    # If this fails, so does the reader's thread, which connects again and repeats the message.
    with contextlib.suppress(OSError):
        connection.send(msgspec.json.encode(message))


_outliving: list[subprocess.Popen[bytes]] = []
"""Keepers that live longer than their client; kept here, or Python would warn of a process still running."""


def _absolute(settings: Settings) -> Settings:
    """Make paths absolute: the keeper runs in another directory."""
    paths = {
        name: os.path.abspath(path)
        for name in ("etcd_ca_cert", "etcd_cert", "etcd_key")
        if (path := getattr(settings, name)) is not None
    }
    return dataclasses.replace(settings, **paths)
