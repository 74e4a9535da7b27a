"""Run an embedded etcd server for exactly the duration of one launch."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from ftkit.config.values import DEFAULT_PORT
from ftkit.errors import EtcdUnavailable
from ftkit.etcd.ports import is_free
from transport.threads import start_daemon

if TYPE_CHECKING:
    from ftkit.etcd.embedded import EtcdServer

_POLL_S = 0.5
_LONGEST_S = 60.0
"""The maximum number of seconds between two attempts to restart etcd."""
_CLAIM = "\0ftkit-default-port"
"""The abstract socket that a launcher holds while its etcd has the default port. All users can see it."""


def has_local_etcd() -> bool:
    """Return whether a server has etcd's default port on this host, other than some launcher's own."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return not is_free(DEFAULT_PORT) and probe.connect_ex(_CLAIM) != 0


def with_etcd(environ: Mapping[str, str], url: str) -> dict[str, str]:
    """Return the variables for ranks that use an embedded etcd, without another etcd's credentials."""
    kept = {
        name: value for name, value in environ.items() if not name.startswith(("ETCDCTL_", "FTKIT_ETCD_"))
    }
    return kept | {"FTKIT_ETCD": url}


@contextlib.contextmanager
def embedded_etcd(folder: str, say: Callable[[str], None]) -> Iterator[str]:
    """Start an etcd server, yield its URL, and stop the server on exit.

    The server uses etcd's default port if that is free, so that `ftkit status` finds it without flags.

    The server stores its data in `folder`. The cleanup process (`guardian.py`) finds the server by searching
    for that path.

    If etcd dies, it is restarted with its data. Otherwise failed replicas could not rejoin the job, and
    another launch might take etcd's port.
    """
    from ftkit.etcd.embedded import EtcdServer  # This import is slow, so it is deferred.

    server = EtcdServer(data_dir=Path(folder, "usual"), client_port=DEFAULT_PORT, is_private=True)
    claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        if not is_free(DEFAULT_PORT):
            raise EtcdUnavailable("etcd's default port is in use")
        claim.bind(_CLAIM)
        server.start(wait=False)
        server.wait_ready()  # Another server may have taken the port meanwhile.
    except (EtcdUnavailable, OSError):
        claim.close()
        server = EtcdServer(data_dir=Path(folder, "data"), is_private=True)
    over = threading.Event()
    with claim, server:
        thread = start_daemon("ftkit-etcd", _restart_on_exit, server, over, say)
        try:
            yield server.url
        finally:
            over.set()
            thread.join()


def _restart_on_exit(server: EtcdServer, over: threading.Event, say: Callable[[str], None]) -> None:
    wait_s = _POLL_S
    has_died = False
    while not over.wait(wait_s):
        if server.process is None or server.process.poll() is None:
            wait_s = _POLL_S
            has_died = False
            with contextlib.suppress(OSError):
                server.publish_login()  # A cleaner of temporary files may have deleted it.
        elif not has_died:
            # Wait one more interval: the launch may be killing its processes because it is exiting.
            has_died = True
        else:
            if wait_s == _POLL_S:
                # A server killed by a signal logs no reason.
                why = f" ({server.last_words()})" if server.process.returncode > 0 else ""
                say(f"the etcd of this run has died{why}: starting it again, with its data")
            wait_s = min(2 * wait_s, _LONGEST_S)
            try:
                server.start(wait=False)
            except OSError as error:  # For example, the process limit was reached.
                say(f"etcd could not be started: {error}")
