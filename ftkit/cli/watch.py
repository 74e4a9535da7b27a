"""Follow a job live, with one line for each quorum, join, departure, abort and operator request.

A quorum is the agreed set of replicas that train together.

The output starts with the job's most recent quorums, the faults since the first of them, and the replicas
that are currently live. `ftkit report` shows the whole past.
"""

from __future__ import annotations

import argparse
import logging
import queue
import threading
import time
from collections.abc import Sequence
from functools import partial

import msgspec

from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.flags import add_duration, add_json
from ftkit.dashboard.text import clock
from ftkit.dashboard.timeline import JobTimeline, Moment
from ftkit.errors import ConfigError
from ftkit.etcd.client import KV, prefix_end
from ftkit.etcd.watch import Watch, WatchEvent
from ftkit.telemetry.logs import plain

EXAMPLES = """\
examples:
  ftkit watch --job llm-7
  ftkit watch --history 100 --tickets
  ftkit watch --json | jq 'select(.event == "departed")'
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit watch`."""
    add_json(parser)
    parser.add_argument(
        "--history",
        type=int,
        default=10,
        metavar="N",
        help="past quorums to show first, with the events among them (default: 10)",
    )
    parser.add_argument("--tickets", action="store_true", help="also show requests to join a new quorum")
    add_duration(parser, "--for", "exit after S seconds", dest="for_s")
    add_connection(parser)


def run(args: argparse.Namespace) -> int:
    """Print events until Ctrl-C, or until the time given by --for has passed."""

    if args.history < 0:
        raise ConfigError(f"--history must not be negative, got {args.history}")
    settings = settle(args)
    prefix = settings.prefix
    timeline = JobTimeline(settings.job, tickets=args.tickets)
    inbox: queue.SimpleQueue[list[Moment] | Exception | None] = queue.SimpleQueue()
    """The events and etcd errors that are waiting to be printed. A None item ends the command."""

    def listing(keys: Sequence[KV], _revision: int) -> None:
        found = {kv.key: kv.value for kv in keys}
        text = f"no replica has joined job {settings.job} yet"
        nothing = [] if found else [Moment(event="empty", text=text)]
        inbox.put(nothing or timeline.listed(found, num_history=args.history))

    def changes(events: Sequence[WatchEvent], _revision: int) -> None:
        inbox.put([moment for e in events for moment in timeline.changed(e.key, e.value)] + timeline.logged())

    # Each outage is reported once below, so silence the library's log messages about it.
    logging.getLogger("ftkit.etcd").addHandler(logging.NullHandler())
    with open_etcd(settings) as etcd:
        etcd.get(prefix)  # Fail now if etcd is unusable. A later outage does not stop the command.
        # Every response shows that etcd is reachable, even if no key has changed.
        word = partial(inbox.put, [])
        with Watch(etcd, prefix, prefix_end(prefix), listing, changes, word, inbox.put):
            if args.for_s is not None:
                end = threading.Timer(args.for_s, inbox.put, [None])
                end.daemon = True
                end.start()
            away = False
            while (item := inbox.get()) is not None:
                if isinstance(item, Exception):  # Report each outage only once.
                    moments = [] if away else [Moment(event="trouble", text=f"etcd: {item}; trying again")]
                else:
                    moments = [Moment(event="recovered", text="etcd answers again")] * away + item
                away = isinstance(item, Exception)
                for moment in moments:
                    _print(moment, args.json)
    return 0


def _print(moment: Moment, as_json: bool) -> None:
    now = time.time()
    moment = moment.stamped(now)
    text = (
        msgspec.json.encode(moment).decode()
        if as_json
        else f"{clock(moment.time, now)}  {plain(moment.text)}"
    )
    print(text, flush=True)
