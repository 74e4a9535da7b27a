"""List the jobs in an etcd with their state.

A job is `training`, `stalled` or `waiting` while any of its replicas runs. Afterwards it is `finished` if
training reached its end, `non-finite` if its last checkpoint has NaN or infinite values, and `stopped` if it
ended early or its script then failed. `ftkit status --job NAME` shows the details.

If the etcd user may read only some jobs, the command lists those jobs.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import msgspec

from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.flags import add_json
from ftkit.dashboard.overview import Overview, overview
from ftkit.dashboard.text import ago, known, table
from ftkit.errors import EtcdAuthError
from ftkit.etcd.client import Etcd
from ftkit.etcd.jobs import count_keys, readable_job_names

EXAMPLES = """\
examples:
  ftkit jobs --etcd http://10.0.0.1:2379
  ftkit jobs --json | jq -r '.[] | select(.state == "finished") | .job'
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit jobs`."""
    add_json(parser)
    add_connection(parser)


def run(args: argparse.Namespace) -> int:
    """Print one row per job."""

    settings = settle(args)
    with open_etcd(settings) as etcd, ThreadPoolExecutor(8) as pool:
        names, is_complete = readable_job_names(etcd)
        if not is_complete:
            print(
                "ftkit: this etcd user may not read all jobs, so the list may be incomplete", file=sys.stderr
            )
            with contextlib.suppress(EtcdAuthError):
                if settings.job not in names and count_keys(etcd, settings.prefix):
                    names.append(settings.job)
        jobs = [job for job in pool.map(partial(_read, etcd), names) if job is not None]
    if args.json:
        print(msgspec.json.encode(jobs).decode())
    elif not jobs:
        print("no jobs found")
    else:
        now = time.time()
        rows = [
            (j.job, j.state, str(j.replicas), known(j.quorum), known(j.step), ago(now, j.time)) for j in jobs
        ]
        print("\n".join(table([("job", "state", "replicas", "quorum", "step", "last activity"), *rows])))
    return 0


def _read(etcd: Etcd, name: str) -> Overview | None:
    """Return the summary of one job, or None if the etcd user may not read all of the job's keys."""

    try:
        return overview(etcd, name)
    except EtcdAuthError:
        return None
