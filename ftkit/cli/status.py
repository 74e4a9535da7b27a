"""Show a job's members, quorum and step, and which members are healing (receiving state from a peer).

A quorum is the agreed set of replicas that train together.

All members of a quorum commit each step together, so they are at the same step. Each member publishes its
other metrics every few seconds (--stats-interval of `ftkit launch`), or less often in a large job, and the
column `reported` shows their age. With local training, the table shows rounds and inner steps. For a replica
with several ranks, it shows which rank the others are waiting for.

If the job is not training, the command shows what the replicas are waiting for. It also lists the last five
faults of `ftkit report`.

The time per step of a replica is that of its slowest rank. With local training it is that of rank 0, per
inner step. Without a loader of torch or ftkit, `data` is an estimate: the time after an update and between
micro-batches, including any logging there. If such a loop fetches its batch after zero_grad(), put the fetch
in `with manager.section("data"):`. Waiting on the future of manager.allreduce counts as `compute`, and
waiting for a checkpoint belongs to none of these.

A straggler needs at least 1 ms, 2 percent of the step, and about 10 percent of its peers' `data` plus
`compute` longer than they do. Noisy step times delay that verdict. If most replicas are slow, their speed
counts as normal. Among more than 64 replicas, a straggler can hide another that is less slow. With
--drain-stragglers, it leaves when that has looked worthwhile for 48 steps and 10 seconds, and no other
replica is leaving. If a drain does not make the job faster, no further straggler is drained. None is drained
under DiLoCo with fragment_sync_delay=None, where no replica waits.

With --json, `state` is training, stalled, forming (a quorum is about to form), waiting or empty (no replica
runs). For an empty job, `ending` holds the verdict, as in `ftkit jobs`. `step_time` is the time of the latest
reported step, `left_s` the expected time until the end, and `local` is true for DiLoCo and LocalSGD.
"""

from __future__ import annotations

import argparse
import sys
import time

import msgspec

from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.flags import add_duration, add_json
from ftkit.dashboard.account import account
from ftkit.dashboard.job import read
from ftkit.dashboard.status import Dater, report
from ftkit.dashboard.text import render
from ftkit.errors import ConfigError, EtcdUnavailable
from ftkit.etcd.folder import EtcdFolder
from ftkit.etcd.jobs import other_jobs
from ftkit.etcd.keys import JobKeys
from ftkit.etcd.space import WATCH_S, SpaceGauge
from ftkit.telemetry import event_log
from ftkit.telemetry.clock import in_order

EXAMPLES = """\
examples:
  ftkit status --job llm-7
  ftkit status --watch                 refresh every 2 s, until Ctrl-C
  ftkit status --json | jq .state      training, stalled, forming, waiting or empty
"""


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
            job.others = other_jobs(etcd, settings.job)
        space = gauge.read()
        events, _ = event_log.read(EtcdFolder(etcd, JobKeys(settings.job)))
        found = report(
            job,
            settings.policy(),
            now=time.monotonic(),
            wall=time.time(),
            dater=dater,
            space=space,
            told=account(in_order(events)),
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
