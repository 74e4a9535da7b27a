"""Start the keeper, communicate with it, and replace it if it dies.

This module runs in the trainer, so it imports neither etcd3 nor grpc.

Group rank 0 starts the keeper process. If the keeper dies, rank 0 starts a new one with the same port and
secret. All ranks then reconnect and resend the messages that the new keeper needs. Training continues
meanwhile.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
import select
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from typing import TypeVar

import msgspec

from ftkit import errors
from ftkit.config import Settings, launch_pipe, resumable_run
from ftkit.core import events as ev
from ftkit.core.model import Quorum
from ftkit.errors import EtcdUnavailable, FtkitError, KeeperError
from ftkit.keeper import messages as msg
from ftkit.keeper.progress import make_progress_memory, progress_path
from ftkit.keeper.sealing import unseal
from ftkit.keeper.spawn import spawn
from ftkit.keeper.stacks import StackResponder
from transport.net import MAX_FRAME, Connection, connect

logger = logging.getLogger(__name__)

T = TypeVar("T")

_START_S = 60.0
_SILENCE_S = 5.0
"""The seconds of silence after which rank 0 assumes that the keeper process is stuck, and replaces it.

A healthy keeper sends regular heartbeats. The limit is higher if `lease_ttl` is long.
"""
_POLL_S = 1.0
_RETRY_S = 0.05
_MOST_STARTS = 5
_STARTS_WITHIN_S = 60.0
"""The time window in seconds for the limit on keeper restarts.

The keeper process is started at most `_MOST_STARTS` times within this window.
"""

_FROM_KEEPER: msgspec.json.Decoder[msg.ToRank] = msgspec.json.Decoder(msg.ToRank)


class KeeperAddress(msgspec.Struct, frozen=True):
    """The address on which a keeper listens, and the secret that it shares with its ranks."""

    host: str
    port: int
    secret: str

    def __repr__(self) -> str:
        return f"KeeperAddress({self.host}:{self.port})"


class KeeperClient:
    """One rank's connection to its keeper. `send` may be called from any thread.

    A background thread calls `on_message` with each message from the keeper, and calls `on_lost` with the
    error if the keeper is lost and cannot be replaced.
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
        """The keeper's address. The port is 0 until the first keeper has reported it."""
        self._progress: int | None = None
        """The file descriptor of the shared memory in which the ranks record their progress (rank 0 only)."""
        self._process: subprocess.Popen[bytes] | None = None
        self._starts: list[float] = []
        self._lock = threading.Lock()
        self._connection: Connection | None = None
        self._sent: dict[type, msg.ToKeeper] = {}
        """The messages to send again if the keeper process is replaced.

        A new keeper knows nothing of what this rank told the old one. Only the latest message of each type is
        kept, and outdated messages are removed.
        """
        self._running: Quorum | None = None
        """The quorum that this rank is in or is about to enter.

        A quorum is the set of replica groups that train together. The rank reports this value to a
        replacement keeper.
        """
        self._following: Quorum | None = None
        """The next quorum, if the keeper announced it while this rank was still training in the current one.

        The value is copied to `_running` when the rank switches to the next quorum.
        """
        self._closed = threading.Event()
        self._is_over = False
        """Whether the replica group has ended, so that its keeper will exit and must not be replaced."""
        self._reader: threading.Thread | None = None
        self._stacks: StackResponder | None = None
        self._may_wait: Callable[[str], bool | None] = lambda _: None

    # -- used by the trainer -----------------------------------------------------------------------

    def start(self) -> None:
        """Start the keeper process (rank 0 only). Call `address` to wait until it is ready."""
        host = "127.0.0.1" if self._settings.is_on_one_host else self._settings.advertise
        self._address = KeeperAddress(host, 0, uuid.uuid4().hex + uuid.uuid4().hex)
        try:
            self._progress = make_progress_memory(self._settings.group_world_size)
        except (OSError, AttributeError) as error:
            logger.warning(
                "could not create shared memory for progress reports, so this replica has no metrics and no "
                "hang detection: %s",
                error,
            )
        self._spawn(self._address, takeover=False)

    def address(self) -> KeeperAddress:
        """Wait until the keeper is listening, and return its address.

        Raises:
            FtkitError: the keeper's own error, for example ConfigError for an unreadable certificate.
        """
        assert self._address is not None, "started"
        if not self._address.port:
            self._address = msgspec.structs.replace(self._address, port=self._wait_port())
        return self._address

    def connect(self, address: KeeperAddress) -> None:
        """Connect to the keeper, send `Hello`, and start passing its messages to `on_message`."""
        self._address = address
        self._greet(self._dial(time.monotonic() + self._settings.timeout))
        self._reader = threading.Thread(target=self._run, name="ftkit-keeper", daemon=True)
        self._reader.start()

    def ask_size(self, address: KeeperAddress) -> int:
        """Ask the keeper how many replicas the job is planned to have.

        All replicas use this number to compute epoch lengths and schedules.
        """
        question = msg.Size(self._settings.awaited_replicas)
        return self._ask(address, question, msg.Size, "the planned number of replicas").replicas

    def ask_setup(self, address: KeeperAddress, question: msg.AskSetup) -> msg.SetupStatus:
        """Ask the keeper whether this group is the writer, and whether its peers have reached a barrier."""
        return self._ask(address, question, msg.SetupStatus, "the starting replicas")

    def _ask(self, address: KeeperAddress, question: msg.ToKeeper, kind: type[T], what: str) -> T:
        """Return the keeper's answer to a question of a rank that has not joined.

        Raises:
            EtcdUnavailable: the keeper could not ask etcd within `timeout`.
        """
        settings = self._settings
        self._address, deadline = address, time.monotonic() + settings.timeout
        while True:
            connection = self._dial(deadline)
            try:
                _tell(connection, question)
                return msgspec.json.decode(connection.recv(deadline), type=kind)
            except OSError:  # The deadline passed, or the keeper died and is being replaced.
                if time.monotonic() >= deadline:
                    raise EtcdUnavailable(
                        f"could not read {what} of job {settings.job!r} within "
                        f"{settings.timeout:g} s (timeout); etcd is expected at {', '.join(settings.etcd)}"
                    ) from None
            finally:
                connection.close()

    def send(self, message: msg.ToKeeper) -> None:
        """Send a message. If no keeper is connected, the message is sent to the next keeper."""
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
        """Close the connection. Unless `Goodbye` was sent first, the keeper treats this rank as dead."""
        self._closed.set()
        with self._lock:
            connection = self._connection
            self._connection = None
        if connection is not None:
            connection.close()
        reader = self._reader
        if reader is not None and reader is not threading.current_thread():
            reader.join(timeout_s)
        if self._stacks is not None:
            self._stacks.close()
        if self._progress is not None:
            os.close(self._progress)
            self._progress = None
        process = self._process
        if process is None:
            return
        if process.stdout is not None:
            process.stdout.close()
        if reader is None:
            process.kill()  # No rank ever connected, so the group has no keys in etcd.
        try:
            process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            # etcd is unreachable, and the keeper is waiting to record the group's exit there.
            logger.warning(
                "the keeper (pid %d) keeps running until it has reported this replica's exit to etcd",
                process.pid,
            )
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
                    "lost the keeper of %s (%s); starting a new keeper", self._settings.replica_id, why
                )
                self._replace()
        except Exception as error:
            if not self._closed.is_set():
                logger.warning(
                    "the keeper of %s was lost and cannot be replaced: %s", self._settings.replica_id, error
                )
                self._on_lost(error)
        finally:
            # This connection may have been opened concurrently with `close`.
            if self._connection is not None:
                self._connection.close()

    def _read(self, connection: Connection) -> str:
        """Pass the keeper's messages to `on_message` until the connection closes, and return the reason."""
        silence_s = max(_SILENCE_S, self._settings.lease_ttl + 1.0)
        silent_s = 0.0
        while True:
            try:
                message = _FROM_KEEPER.decode(connection.recv(time.monotonic() + _POLL_S))
            except TimeoutError:
                # Count polls instead of elapsed time, so that time in which this process was suspended does
                # not count.
                silent_s += _POLL_S
                if self._rank > 0 or silent_s < silence_s:  # Only rank 0 can replace the keeper.
                    continue
                connection.close()
                return f"it sent no message for {silence_s:g} s"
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
            elif isinstance(message, msg.Welcome):
                assert self._address is not None, "connected"
                token = unseal(self._address.secret, message.job_token, msg.JOB_TOKEN)
                message = msgspec.structs.replace(message, job_token=token.decode())
            self._on_message(message)

    def _replace(self) -> None:
        """Start a new keeper (rank 0 only) and connect to it within `timeout`."""
        assert self._address is not None, "there was a keeper"
        deadline = time.monotonic() + self._settings.timeout
        with self._lock:
            self._connection = None
        if self._rank == 0:
            self._end_process()
            self._spawn(self._address, takeover=True)
            self._wait_port()
            if self._closed.is_set():
                self._end_process()  # The client is closed, so no rank will connect to the new keeper.
                return
        self._greet(self._dial(deadline))

    def _dial(self, deadline: float) -> Connection:
        assert self._address is not None, "the address comes from start() or from rank 0"
        at = self._address
        # Before the first connection the keeper is known to listen, so a failure points to its address.
        warns = self._reader is None and not self._settings.is_on_one_host
        while True:
            now = time.monotonic()
            until = max(now + 0.1, min(deadline, now + 5.0))
            try:
                return connect(at.host, at.port, at.secret.encode(), deadline=until, lost_s=10)
            except OSError as error:
                problem = f"the keeper at {at.host}:{at.port} cannot be reached: {error}"
                if now >= deadline or self._closed.is_set():
                    raise KeeperError(problem) from None
                if warns:
                    warns = False
                    logger.error("%s; check FTKIT_BIND and FTKIT_ADVERTISE on the host of rank 0", problem)
            self._closed.wait(_RETRY_S)

    def _greet(self, connection: Connection) -> None:
        hello = msgspec.structs.replace(self._hello(), running=self._running)
        if self._settings.checkpoint_dir is not None:
            hello = msgspec.structs.replace(hello, run=resumable_run(hello.run))
        if sum(map(len, hello.layout)) > MAX_FRAME // 2:
            # The fingerprint still detects a mismatch, but cannot locate it.
            hello = msgspec.structs.replace(hello, layout=())
        _tell(connection, hello)
        with self._lock:  # The lock ensures that new messages are sent after the replayed ones.
            for message in self._sent.values():
                _tell(connection, message)
            self._connection = connection
        self._offer_stacks()

    def judge_hangs(self, may_wait: Callable[[str], bool]) -> None:
        """Set the function that tells from this rank's stacks whether it may be waiting for another rank."""
        self._may_wait = may_wait

    def _offer_stacks(self) -> None:
        """Open a second connection to the keeper process, over which it can request this rank's stack traces.

        If the connection fails, training continues without it.
        """
        assert self._address is not None, "connected"
        at = self._address
        try:
            self._stacks = StackResponder(
                self._rank,
                lambda hello: connect(
                    at.host, at.port, at.secret.encode(), deadline=time.monotonic() + _SILENCE_S, hello=hello
                ),
                self._may_wait,
            )
        except (OSError, AttributeError) as error:  # Only Linux has the signal.
            logger.info("the keeper will not be able to report the stack traces of this rank: %s", error)

    # -- the keeper's process ----------------------------------------------------------------------

    def _spawn(self, address: KeeperAddress, *, takeover: bool) -> None:
        """Start a keeper's process."""
        now = time.monotonic()
        self._starts = [t for t in self._starts if now - t < _STARTS_WITHIN_S]
        if len(self._starts) >= _MOST_STARTS:
            raise KeeperError(
                f"the keeper has exited {len(self._starts)} times within {_STARTS_WITHIN_S:.0f} s and is not "
                "restarted again; see its output above for the cause"
            )
        self._starts.append(now)
        request = msg.StartRequest(
            settings=_absolute(self._settings),
            incarnation=self._incarnation,
            secret=address.secret,
            port=address.port,
            progress_file="" if self._progress is None else progress_path(self._progress),
            parent=os.getpid(),
            launch=launch_pipe(),
            takeover=takeover,
            fsspec_conf=_fsspec_conf(),
        )
        process = self._process = spawn()
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError), process.stdin as stdin:
            # Unlike msgspec, `json` can carry a path whose name the locale cannot decode.
            stdin.write(json.dumps(msgspec.to_builtins(request)).encode() + b"\n")

    def _wait_port(self) -> int:
        """Wait for the new keeper's `StartReply` and return its port."""
        process = self._process
        if process is None or process.stdout is None:
            raise KeeperError("the keeper exited during startup; create a new Manager to try again")
        with process.stdout as stdout:
            poll = select.poll()  # Unlike select(), poll() accepts descriptors above 1023.
            poll.register(stdout, select.POLLIN)
            ready = poll.poll(_START_S * 1000)
            line = stdout.readline() if ready else b""
        try:
            answer = msgspec.json.decode(line, type=msg.StartReply)
        except msgspec.DecodeError:
            self._end_process()
            how = "did not answer" if not ready else f"exited with code {process.returncode}"
            raise KeeperError(f"the keeper {how} during startup; see its output above") from None
        if answer.error:
            self._end_process()
            kind = getattr(errors, answer.kind, KeeperError)
            raise kind(answer.error) if issubclass(kind, FtkitError) else KeeperError(answer.error)
        return answer.port

    def _end_process(self) -> None:
        """Kill the keeper process that this client started, and wait for it to exit.

        A keeper that seems dead may only be suspended. It could otherwise wake up and run next to its
        replacement.
        """
        process = self._process
        self._process = None
        if process is not None:
            process.kill()
            process.wait()


def _tell(connection: Connection, message: msg.ToKeeper) -> None:
    # If sending fails, the reader thread also fails. It then reconnects and resends the message.
    with contextlib.suppress(OSError):
        connection.send(msgspec.json.encode(message))


_outliving: list[subprocess.Popen[bytes]] = []
"""Keeper processes that were still running when their client was closed.

Python emits a ResourceWarning if the `Popen` object of a running process is freed. This list keeps those
objects alive.
"""


def _fsspec_conf() -> dict[str, object]:
    """Return the script's `fsspec.config.conf`, without the protocols whose options JSON cannot hold."""
    found = {}
    for protocol, options in getattr(sys.modules.get("fsspec.config"), "conf", {}).items():
        with contextlib.suppress(TypeError):  # The keeper warns if it then cannot write the event log.
            found[protocol] = msgspec.json.decode(msgspec.json.encode(options, enc_hook=os.fspath))
    return found


def _absolute(settings: Settings) -> Settings:
    """Make the certificate paths absolute, because the keeper runs in a different directory."""
    paths = {
        name: os.path.abspath(path)
        for name in ("etcd_ca_cert", "etcd_cert", "etcd_key")
        if (path := getattr(settings, name)) is not None
    }
    return dataclasses.replace(settings, **paths)
