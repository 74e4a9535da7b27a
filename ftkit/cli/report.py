"""Tell what has happened to a job: each fault with its cause and cost, the goodput, and the skipped data.

The job keeps a log of its events in its checkpoint directory, and the command needs nothing else. Without
DIR, it reads the copy in etcd, which is shorter and is lost with etcd's data. The job may still be running.

One fault is one row. In a job of one replica, its cost includes the restart and the repeated steps. If all
replicas fail together, they share one row `total loss`, and the JSON lists their faults in its `parts`. A
rank that hangs looks like the ranks that wait for it, so the host of a hang is usually unknown if the replica
has several.

Faults that occur together share their cost. Brief suspensions, and stalls below the job's timeout, can go
unnamed. The job keeps the newest 18 MB of its events in DIR/events, and the newest 2 MB in etcd, where the
dashboard and `ftkit watch --history` read them. Training never waits for either copy. A job with alone=True
keeps no log.
"""

from __future__ import annotations

import argparse
import gc
from pathlib import Path

import msgspec

from ftkit.checkpoint.storage import Storage
from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.flags import add_json
from ftkit.config import argument
from ftkit.config.values import read_location
from ftkit.dashboard.account import account
from ftkit.dashboard.report_views import as_html, as_text
from ftkit.errors import FtkitError
from ftkit.telemetry.clock import in_order
from ftkit.telemetry.event_log import Event, read

EXAMPLES = """\
examples:
  ftkit report s3://bucket/run-7
  ftkit report run-7 --html run-7.html     one page that needs no server and no network
  ftkit report --job llm-7                 a job without checkpoints
  ftkit report run-7 --json | jq '.faults[] | select(.kind == "exception")'

exit code: 0 if there is a log, whatever has happened to the job, and 1 if there is none.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit report`."""
    text = "the job's checkpoint_dir"
    parser.add_argument("directory", nargs="?", type=argument(read_location), metavar="DIR", help=text)
    add_json(parser)
    parser.add_argument("--html", type=Path, metavar="FILE", help="write the report as a web page")
    add_connection(parser)


def run(args: argparse.Namespace) -> int:
    """Print or write the report."""
    gc.disable()  # The collector would scan a long log again and again, which takes a third of the time.
    try:
        _show(*_read(args), args)
    finally:
        gc.enable()
    return 0


def _show(events: list[Event], warnings: list[str], args: argparse.Namespace) -> None:
    told = account(events, warnings)
    if args.html is not None:
        args.html.write_text(as_html(told, events), encoding="utf-8")
    if args.json:
        print(msgspec.json.encode(told).decode())
    else:
        print(as_text(told) if args.html is None else f"wrote {args.html}")


def _read(args: argparse.Namespace) -> tuple[list[Event], list[str]]:
    if args.directory is not None:
        storage = Storage(args.directory)
        events, warnings = read(storage)
        missing = f"{storage.url} has no event log; pass the checkpoint_dir of a job that has begun to train"
    else:
        from ftkit.etcd.folder import EtcdFolder  # These imports load grpc, which a directory does not need.
        from ftkit.etcd.keys import JobKeys

        settings = settle(args)
        with open_etcd(settings) as etcd:
            events, warnings = read(EtcdFolder(etcd, JobKeys(settings.job)))
        missing = f"etcd has no event log of job {settings.job}; pass the job's checkpoint_dir, or see --job"
    if not events:
        raise FtkitError("; ".join(warnings) or missing)
    return [*in_order(events)], warnings
