"""Receive the status messages that `ftkit launch` turns into progress lines for the user.

The messages come from each replica group's helper process (keeper), and from a thread that probes etcd. All
senders write lines to one named pipe (see `ftkit.keeper.status_pipe`). The module `status` interprets them.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time

import msgspec

from ftkit.config import Settings
from ftkit.errors import FtkitError
from ftkit.etcd.settings import etcd_settings
from ftkit.keeper.status_pipe import EtcdProbe, StatusMessage, StatusWriter
from transport.closing import Closing
from transport.threads import start_daemon

_PROBE_TIMEOUT_S = 1.0
_SILENT_S = 8.0
"""For how long the probes must time out before the user is told. A busy machine is slow to connect."""
_TIMEOUT = re.compile(r"timed out|did not answer")
_RETRY_S = 1.0
_DECODER: msgspec.json.Decoder[StatusMessage] = msgspec.json.Decoder(StatusMessage)


class StatusReader(Closing):
    """A context manager through which the launcher receives status messages.

    It creates a named pipe in the launch's folder, and the replica groups write to that pipe. It can also run
    a thread that checks whether etcd is reachable.
    """

    def __init__(self, folder: str) -> None:
        self.path = os.path.join(folder, "status")
        self._fd = self._create()
        self._rest = b""
        self._ended = threading.Event()
        self._prober: threading.Thread | None = None

    def _create(self) -> int:
        os.mkfifo(self.path, 0o600)
        # Open the pipe for writing too, because a pipe without a writer always returns end-of-file.
        return os.open(self.path, os.O_RDWR | os.O_NONBLOCK)

    def restore(self) -> None:
        """Create the pipe again if a deployment or a cleaner of temporary files has deleted it."""
        if not os.path.exists(self.path):
            folder = os.path.dirname(self.path)
            with contextlib.suppress(OSError):
                os.makedirs(folder, 0o700, exist_ok=True)
                if os.lstat(folder).st_uid == os.getuid():
                    deleted, self._fd = self._fd, self._create()
                    os.close(deleted)

    def close(self) -> None:
        """Stop probing etcd, and close the pipe."""
        self._ended.set()
        if self._prober is not None:
            self._prober.join()
        os.close(self._fd)

    def read(self) -> list[StatusMessage]:
        """Return the status messages that have arrived since the last call."""
        with contextlib.suppress(BlockingIOError):
            while data := os.read(self._fd, 65536):
                self._rest += data
        *lines, self._rest = self._rest.split(b"\n")
        messages = []
        for line in lines:
            # Skip lines from other ftkit releases.
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                messages.append(_DECODER.decode(line))
        return messages

    def probe_etcd(self, settings: Settings) -> None:
        """Start a thread that checks whether etcd is reachable.

        The training scripts contact etcd only after their imports, which are slow. This check reports a
        problem much sooner.
        """
        self._prober = start_daemon("ftkit-probe", self._probe, settings)

    def _probe(self, settings: Settings) -> None:
        """Query etcd until it answers, and report each new error."""
        from ftkit.etcd.client import Etcd  # This import loads grpc, so it is deferred.

        writer = StatusWriter(self.path, "")
        patient_until = time.monotonic() + _SILENT_S
        with Etcd(etcd_settings(settings, timeout_s=_PROBE_TIMEOUT_S)) as etcd:
            while not self._ended.is_set():
                try:
                    etcd.get(settings.prefix)
                except FtkitError as error:
                    if time.monotonic() >= patient_until or not _TIMEOUT.search(str(error)):
                        writer.send(EtcdProbe(str(error)))
                else:
                    writer.send(EtcdProbe())
                    return
                self._ended.wait(_RETRY_S)
