"""Give a launch an etcd of its own that lives exactly as long as the launch does."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from ftkit.config.values import DEFAULT_PORT
from ftkit.errors import EtcdUnavailable
from ftkit.etcd.ports import is_free

if TYPE_CHECKING:
    from ftkit.etcd.embedded import EtcdServer

_LOOK_S = 0.5
_LONGEST_S = 60.0
"""Between two attempts to start it again."""


@contextlib.contextmanager
def embedded_etcd(folder: str, say: Callable[[str], None]) -> Iterator[str]:
    """Start an etcd, yield its URL, end it; the guardian knows it by the run's folder, where its data lies.

    Should it die meanwhile, it is started again with its data: training goes on until then, but nobody could
    come back, and the next launch might get its port.

    That is etcd's usual one when it is free, so that `ftkit status` finds it without being told.
    """
    from ftkit.etcd.embedded import EtcdServer  # imports grpc: only when it is needed

    server = EtcdServer(data_dir=Path(folder, "usual"), client_port=DEFAULT_PORT)
    try:
        if not is_free(DEFAULT_PORT):
            raise EtcdUnavailable("somebody has its port")
        server.start(wait=False)
        server.wait_ready()  # two launches at one moment may both take that port: one of them fails
    except EtcdUnavailable:
        server = EtcdServer(data_dir=Path(folder, "data"))
    over = threading.Event()
    with server:
        thread = threading.Thread(target=_look_after, args=(server, over, say), daemon=True)
        thread.start()
        try:
            yield server.url
        finally:
            over.set()
            thread.join()


def _look_after(server: EtcdServer, over: threading.Event, say: Callable[[str], None]) -> None:
    wait_s, has_died = _LOOK_S, False
    while not over.wait(wait_s):
        if server.process is None or server.process.poll() is None:
            wait_s, has_died = _LOOK_S, False
        elif not has_died:
            has_died = True  # look once more: at its end the launch kills all that is left
        else:
            if wait_s == _LOOK_S:
                why = f" ({server.last_words()})" if server.process.returncode > 0 else ""  # not by a signal
                say(f"the etcd of this run has died{why}: starting it again, with its data")
            wait_s = min(2 * wait_s, _LONGEST_S)
            try:
                server.start(wait=False)
            except OSError as error:  # too many processes, say
                say(f"etcd could not be started: {error}")
