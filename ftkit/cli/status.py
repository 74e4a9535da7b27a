"""Show a job's members, quorum and step, and which members are healing (receiving state from a peer).

A quorum is the agreed set of replica groups that train together.

All members of a quorum commit each step together, so they are at the same step. Each member publishes its
other metrics every few seconds (--stats-interval of `ftkit launch`), or less often in a large job, and the
column `reported` shows their age. With local training, the table shows rounds and inner steps. For a group
with several ranks, it shows which rank the others are waiting for.

If the job is not training, the command shows what the replica groups are waiting for.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import suppress
from itertools import islice

import msgspec

from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.flags import add_duration, add_json
from ftkit.dashboard.job import read
from ftkit.dashboard.report import Dater, report
from ftkit.dashboard.text import render
from ftkit.errors import ConfigError, EtcdAuthError, EtcdUnavailable
from ftkit.etcd.jobs import job_names
from ftkit.etcd.space import WATCH_S, SpaceGauge

EXAMPLES = """\
examples:
  ftkit status --job llm-7
  ftkit status --watch                 refresh every 2 s, until Ctrl-C
  ftkit status --json | jq .state      training, stalled, forming, waiting or empty
"""
_FEW = 10
"""The maximum number of other jobs to list when the requested job does not exist."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit status`."""
    add_json(parser)
    text = "refresh every S seconds (default: 2); with --json, print one line per refresh"
    add_duration(parser, "--watch", text, nargs="?", const=2.0)
    add_connection(parser)


def run(args: argparse.Namespace) -> int:
    """Print the status once, or repeatedly with --watch."""

    if args.watch is not None and args.watch <= 0:
        raise ConfigError(f"--watch must be greater than 0 seconds, got {args.watch:g}")
    settings = settle(args)
    dater = Dater()

    def once() -> str:
        job = read(etcd, settings.job)
        if job.config is None:
            with suppress(EtcdAuthError):  # The user may have access to only one job.
                job.others = [name for name in islice(job_names(etcd), _FEW) if name != settings.job]
        space = gauge.read()
        found = report(
            job, settings.policy(), now=time.monotonic(), wall=time.time(), dater=dater, space=space
        )
        return msgspec.json.encode(found).decode() if args.json else render(found)

    with open_etcd(settings) as etcd:
        gauge = SpaceGauge(etcd, WATCH_S)
        if args.watch is None:
            print(once())
            return 0
        clear = "\x1b[H\x1b[2J" if sys.stdout.isatty() and not args.json else ""
        while True:
            try:
                text = once()
            except EtcdUnavailable as error:  # Keep polling, because etcd may come back.
                text = msgspec.json.encode({"error": str(error)}).decode() if args.json else f"{error}"
            print(f"{clear}{text}", flush=True)
            time.sleep(args.watch)
