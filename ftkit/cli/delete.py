"""Delete the etcd keys of a job that has finished or stopped. A running job is refused.

The keys hold the job's settings, its history and the record that it has finished. A replica that starts
afterwards begins a new job with the same name. Checkpoints are not deleted.
"""

from __future__ import annotations

import argparse
import json

from ftkit.cli.connect import CONNECTION, open_etcd, settle
from ftkit.cli.flags import add_json
from ftkit.config import add_arguments as add_settings
from ftkit.config import argument
from ftkit.config.values import read_name
from ftkit.dashboard.text import count
from ftkit.errors import FtkitError
from ftkit.etcd.jobs import delete_job
from ftkit.etcd.keys import JobKeys

EXAMPLES = """\
examples:
  ftkit delete llm-7
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit delete`."""
    parser.add_argument(
        "job", type=argument(read_name), metavar="JOB", help="the job's name (see ftkit jobs)"
    )
    add_json(parser)
    add_settings(parser, (name for name in CONNECTION if name != "job"))


def run(args: argparse.Namespace) -> int:
    """Delete the job, or raise FtkitError if it is running or does not exist."""

    settings = settle(args)
    job = settings.job
    with open_etcd(settings) as etcd:
        deleted = delete_job(etcd, JobKeys(job))
    if deleted is None:
        raise FtkitError(
            f"job {job} is running, so nothing was deleted. Stop its replicas first (see `ftkit status "
            f"--job {job}`). A replica whose machine has died counts as running until its lease expires"
        )
    if not deleted:
        raise FtkitError(f"there is no job {job}; `ftkit jobs` lists the jobs")
    as_json = json.dumps({"job": job, "deleted_keys": deleted})
    print(as_json if args.json else f"deleted job {job} ({count(deleted, 'key')})")
    return 0
