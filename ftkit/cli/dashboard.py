"""Show a live view of a job in a browser, or in the terminal with --terminal.

The view shows the job's progress and goodput, the replicas with their states and timings, the faults and the
recent events. The dashboard only reads etcd, through a single watch, so any number of browsers can connect.

There is no password, and by default only this machine can connect. For remote access, forward the port
instead of listening on all addresses: ssh -L 8275:127.0.0.1:8275 HOST

A job is stalled after 5 seconds or 5 typical steps without a commit, and at the latest after its timeout. The
table keeps 50 lost replicas until they return. Only ftkit's launchers notice a script that fails after
shutdown().
"""

from __future__ import annotations

import argparse
import logging
import signal
import sys
import time

import msgspec

from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.flags import add_json
from ftkit.config import add_arguments as add_settings
from ftkit.config.values import WILDCARDS, is_loopback
from ftkit.dashboard.feed import JobFeed
from ftkit.dashboard.guard import DEFAULT_HOST, DEFAULT_PORT, parse_listen
from ftkit.errors import ConfigError, EtcdUnavailable

EXAMPLES = """\
examples:
  ftkit dashboard --job llm-7
  ftkit dashboard --terminal
  ftkit dashboard --listen 0.0.0.0:8275 --allow-host trainer-0.example.org
  ftkit dashboard --json                       print the address as JSON
  curl -s http://127.0.0.1:8275/state.json     what the page shows, as JSON
  curl -s http://127.0.0.1:8275/metrics        the metrics for Prometheus; /livez is for probes
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit dashboard`."""
    parser.add_argument(
        "--listen",
        metavar="HOST:PORT",
        help=f"where to serve the page (default: {DEFAULT_HOST}:{DEFAULT_PORT}; port 0: any free one)",
    )
    parser.add_argument(
        "--allow-host",
        action="append",
        default=[],
        metavar="NAME",
        help="a host name that browsers may use, in addition to localhost, IP addresses and the "
        "name in --listen; may be given several times",
    )
    parser.add_argument(
        "--terminal", action="store_true", help="show the job in this terminal instead of serving a page"
    )
    add_json(parser)
    add_connection(parser)
    add_settings(parser, ("max_replicas",))


def run(args: argparse.Namespace) -> int:
    """Show the job until Ctrl-C or SIGTERM."""
    if args.terminal:
        _check_terminal(args)
    host, port = parse_listen(args.listen or f"{DEFAULT_HOST}:{DEFAULT_PORT}")
    settings = settle(args)
    # The dashboard displays etcd outages itself, so silence the library's log messages about them.
    logging.getLogger("ftkit.etcd").addHandler(logging.NullHandler())
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))

    with open_etcd(settings) as etcd:
        try:
            etcd.get(settings.prefix)
        except EtcdUnavailable as error:
            if not args.listen:  # A service, in contrast, must keep running in order to report the outage.
                raise
            print(f"ftkit: {error}; the dashboard keeps trying", file=sys.stderr)
        with JobFeed(etcd, settings.job, settings.policy()) as feed:
            if args.terminal:
                from ftkit.dashboard.terminal import follow

                follow(feed)
            else:
                _serve(feed, host, port, args)
    return 0


def _check_terminal(args: argparse.Namespace) -> None:
    if args.json or args.listen or args.allow_host:
        raise ConfigError("--terminal does not start a server: leave out --json, --listen and --allow-host")
    if not sys.stdout.isatty():
        raise ConfigError("--terminal needs a terminal; `ftkit status --watch` prints plain text anywhere")


def _serve(feed: JobFeed, host: str, port: int, args: argparse.Namespace) -> None:
    from ftkit.dashboard.server import DashboardServer

    try:
        server = DashboardServer(host, port, feed, args.allow_host)
    except ConfigError:
        if args.listen:
            raise
        # The default port is taken, probably by another dashboard.
        server = DashboardServer(host, 0, feed, args.allow_host)
    with server:
        _announce(feed.job, host, server.server_port, args)
        while True:
            feed.view()
            time.sleep(1.0)


def _announce(job: str, host: str, port: int, args: argparse.Namespace) -> None:
    everywhere = host in WILDCARDS
    shown = DEFAULT_HOST if everywhere else f"[{host}]" if ":" in host else host
    url = f"http://{shown}:{port}/"
    if args.json:
        print(msgspec.json.encode({"url": url, "host": host, "port": port, "job": job}).decode(), flush=True)
    else:
        also = ", and on all other addresses of this machine" if everywhere else ""
        print(f"job {job}: {url}{also} (press Ctrl-C to stop)", flush=True)
    if not is_loopback(host):
        print(
            "ftkit: anyone who can reach this address can view the job; there is no password", file=sys.stderr
        )
