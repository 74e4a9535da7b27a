"""Receive the status messages that `ftkit launch` turns into progress lines for the user.

The messages come from each replica group's helper process (keeper), and from a thread that probes etcd. All
senders write lines to one named pipe (see `ftkit.keeper.news`). The module `standing` interprets them.
"""

from __future__ import annotations

import contextlib
import os
import threading

import msgspec

from ftkit.config import Settings
from ftkit.errors import FtkitError
from ftkit.etcd.settings import etcd_settings
from ftkit.keeper.news import EtcdAnswers, Herald, News

_ANSWER_S = 0.5
_AGAIN_S = 1.0
_DECODER: msgspec.json.Decoder[News] = msgspec.json.Decoder(News)


class Hearing:
    """A context manager through which the launcher receives status messages.

    It creates a named pipe in the launch's folder, and the replica groups write to that pipe. It can also run
    a thread that checks whether etcd is reachable.
    """

    def __init__(self, folder: str) -> None:
        self.path = os.path.join(folder, "news")
        os.mkfifo(self.path, 0o600)
        # Open the pipe for writing too, because a pipe without a writer always returns end-of-file.
        self._pipe = os.open(self.path, os.O_RDWR | os.O_NONBLOCK)
        self._rest = b""
        self._ended = threading.Event()
        self._inquiry: threading.Thread | None = None

    def __enter__(self) -> Hearing:
        return self

    def __exit__(self, *error: object) -> None:
        self._ended.set()
        if self._inquiry is not None:
            self._inquiry.join()
        os.close(self._pipe)

    def read(self) -> list[News]:
        """Return the status messages that have arrived since the last call."""
        with contextlib.suppress(BlockingIOError):
            while data := os.read(self._pipe, 65536):
                self._rest += data
        *lines, self._rest = self._rest.split(b"\n")
        news = []
        for line in lines:
            # Skip lines from other ftkit releases.
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
                news.append(_DECODER.decode(line))
        return news

    def ask_etcd(self, settings: Settings) -> None:
        """Start a thread that checks whether etcd is reachable.

        The training scripts contact etcd only after their imports, which are slow. This check reports a
        problem much sooner.
        """
        self._inquiry = threading.Thread(target=self._ask, args=(settings,), daemon=True)
        self._inquiry.start()

    def _ask(self, settings: Settings) -> None:
        """Query etcd until it answers, and report each new error."""
        from ftkit.etcd.client import Etcd  # This import loads grpc, so it is deferred.

        herald = Herald(self.path, "")
        with Etcd(etcd_settings(settings, timeout_s=_ANSWER_S)) as etcd:
            while not self._ended.is_set():
                try:
                    etcd.get(settings.prefix)
                except FtkitError as error:
                    herald.tell(EtcdAnswers(str(error)))
                else:
                    herald.tell(EtcdAnswers())
                    return
                self._ended.wait(_AGAIN_S)
