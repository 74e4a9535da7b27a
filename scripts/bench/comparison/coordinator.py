"""Serve torchft's lighthouse or torchrun's rendezvous store until this process is killed.

The benchmark kills only replicas. It never kills this server, just as it never kills ftkit's etcd.
"""

from __future__ import annotations

import importlib
import json
import signal
import socket
import sys
from types import SimpleNamespace

from ftkit.groups.torch_inside import TCPStore
from scripts.bench.comparison.resolver import use_hosts_file


def main() -> None:
    """Start the server that the command line describes."""
    flags = SimpleNamespace(**json.loads(sys.argv[1]))
    use_hosts_file()
    if flags.lighthouse is not None:
        lighthouse = importlib.import_module("torchft.coordination").LighthouseServer
        _server = lighthouse(bind=f"{flags.host}:{flags.port}", **flags.lighthouse)
    else:
        # A TCPStore that opens its own socket listens on all interfaces.
        listener = socket.create_server((flags.host, flags.port)).detach()
        _server = TCPStore(flags.host, flags.port, is_master=True, master_listen_fd=listener)
    signal.pause()


if __name__ == "__main__":
    main()
