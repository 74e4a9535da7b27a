"""Keep the name server out of the measurements."""

from __future__ import annotations

import ctypes
import socket
from contextlib import suppress


def use_hosts_file() -> None:
    """Let this process and its forks look up hosts only in /etc/hosts, if that file has this machine's name.

    torch's store looks up the name of each connection, even on loopback. A name server that drops one of
    dozens of simultaneous queries would stall torchft or torchrun for 5 s.
    """
    with suppress(AttributeError):  # Only glibc has this function.
        configure = ctypes.CDLL(None).__nss_configure_lookup
        configure(b"hosts", b"files")
        try:
            socket.gethostbyname(socket.gethostname())
        except OSError:  # torchft connects to this name.
            configure(b"hosts", b"files myhostname dns")
