"""Start an etcd in place of `torchft_lighthouse`, for programs that run under the torchft switch.

The command takes that program's flags, and runs until it is stopped. Its data lasts as long as it does. Like
torchft's lighthouse, it admits everyone who can reach its port, so use it only on a private network.

The `export` line that it prints has a new token for the job, unless `FTKIT_TOKEN` is set already.
"""

from __future__ import annotations

import argparse
import math
import secrets
import signal
import socket
import sys
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlencode

from ftkit.config import is_set
from ftkit.config.torchft import DIRECTORY
from ftkit.config.values import WILDCARDS
from ftkit.errors import ConfigError, EtcdUnavailable
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.lighthouse import publish
from ftkit.etcd.ports import free_ports
from ftkit.groups.store import join_address
from ftkit.launcher.guardian import die_with_parent

EXAMPLES = """\
examples:
  ftkit lighthouse --min_replicas 1 --quorum_tick_ms 100 --join_timeout_ms 10000
  ftkit lighthouse --bind 10.0.0.1:29510 --min_replicas 2
"""

_LEAST_JOIN_S = 10
"""The shortest `join_timeout`, which in ftkit also limits the time to connect the members."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare torchft's flags."""
    add = parser.add_argument
    add("--bind", default="[::]:29510", metavar="HOST:PORT", help="where to listen (default: [::]:29510)")
    add("--min_replicas", type=int, required=True, metavar="N", help="fewest replicas in a quorum")
    add("--join_timeout_ms", type=int, metavar="MS", help="the replicas' join_timeout, at least 10 s")
    add("--heartbeat_timeout_ms", type=int, metavar="MS", help="the replicas' lease_ttl, at least 2 s")
    add("--quorum_tick_ms", type=int, metavar="MS", help="not needed: a quorum forms as soon as it can")


def run(args: argparse.Namespace) -> int:
    """Serve until a signal arrives or etcd ends."""
    options = _options(args)
    host, port = _listenable(args.bind)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="ftkit-lighthouse-") as folder, suppress(KeyboardInterrupt):
        # No replica may connect before the options are stored, so the first start is on another port.
        with EtcdServer(data_dir=Path(folder, "data"), before_exec=die_with_parent()) as hidden:
            publish(hidden.url, urlencode(options))
        hosts = {host} if host in WILDCARDS else {host, "127.0.0.1"}
        urls = ",".join(f"http://{join_address(one, port)}" for one in hosts)
        with replace(hidden, client_port=port, extra=(f"--listen-client-urls={urls}",)) as server:
            address = join_address(socket.gethostname() if host in WILDCARDS else host, port)
            settings = ", ".join(f"{name}={value}" for name, value in options.items())
            print(f"etcd is ready, and the replicas get {settings}. Before torchrun, run:", file=sys.stderr)
            path = f"{DIRECTORY}${{PYTHONPATH:+:$PYTHONPATH}}"
            token = "" if is_set("token") else f" FTKIT_TOKEN={secrets.token_hex(32)}"
            print(f"export TORCHFT_LIGHTHOUSE=http://{address} PYTHONPATH={path}{token}", flush=True)
            assert server.process is not None, "it has started"
            code = server.process.wait()
            raise EtcdUnavailable(f"etcd has exited with code {code}: {server.last_words()}")
    return 0


def _options(args: argparse.Namespace) -> dict[str, float]:
    if args.min_replicas < 1:
        raise ConfigError(f"--min_replicas {args.min_replicas}: must be at least 1")
    options = {"min_replicas": args.min_replicas}
    if args.join_timeout_ms is not None:
        options["join_timeout"] = max(_LEAST_JOIN_S, args.join_timeout_ms / 1000)
    if args.heartbeat_timeout_ms is not None:
        options["lease_ttl"] = max(2, math.ceil(args.heartbeat_timeout_ms / 1000))
    return options


def _listenable(bind: str) -> tuple[str, int]:
    """Return the IP address and the port of `bind`. Port 0 selects a free one."""
    host, _, port = bind.rpartition(":")
    try:
        host = host.strip("[]") or "::"
        host = host if host in WILDCARDS else str(socket.getaddrinfo(host, None)[0][4][0])
        tested = "" if host in WILDCARDS else host
        family = socket.AF_INET6 if ":" in tested else socket.AF_INET
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((tested, int(port)))
    except (OSError, ValueError, OverflowError) as error:
        raise ConfigError(f"--bind {bind}: cannot listen there, or it is not HOST:PORT ({error})") from None
    return host, int(port) or free_ports(1)[0]
