"""Print the Python stacks of all threads in all ranks of a replica.

The command works from any host that can reach etcd, and needs the same access as `ftkit drain`. It also works
for a replica that hangs, even if the replica holds the GIL or has already been excluded from the job.
Training continues meanwhile.

The replica must have joined the job, and the command needs write access to the job's keys. It shows no C or
CUDA frames, and nothing of a suspended process. If a rank does not answer within a second, its stacks are
collected with a signal handler, which can crash a rank that is running Python code.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math

from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.control import add_replica, new_request, not_live, until
from ftkit.cli.flags import add_json
from ftkit.config import argument
from ftkit.config.values import seconds
from ftkit.errors import EtcdError, FtkitError
from ftkit.etcd.client import Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, encode
from ftkit.etcd.stacks import STACK, answer_key, unpack
from ftkit.telemetry.logs import plain

EXAMPLES = """\
examples:
  ftkit stack trainer-3 --job llm-7
  ftkit stack trainer-3 --json | jq -r '.ranks[0].stacks'
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit stack`."""
    add_replica(parser)
    text = "how long to wait for the answer (default: 30)"
    parser.add_argument(
        "--timeout", dest="wait_s", type=argument(seconds(above=0)), default=30.0, metavar="S", help=text
    )
    add_json(parser)
    add_connection(parser)


def run(args: argparse.Namespace) -> int:
    """Request the stacks and print them."""
    settings = settle(args)
    name = args.replica
    keys = JobKeys(settings.job)
    with open_etcd(settings) as etcd:
        # A group that was excluded because it hangs has only its metrics in etcd.
        if etcd.get(keys.member_of(name)) is None and etcd.get(keys.stats_of(name)) is None:
            raise not_live(etcd, settings.job, name)
        lease = etcd.grant(2 * math.ceil(args.wait_s) + 5)
        try:
            stacks = _ask(etcd, keys, name, lease, args.wait_s)
        finally:
            with contextlib.suppress(EtcdError):  # The lease also expires on its own.
                etcd.revoke(lease)
    if args.json:
        ranks = [{"rank": rank, "stacks": text} for rank, text in enumerate(stacks)]
        print(json.dumps({"replica_id": name, "ranks": ranks}))
    else:
        text = "\n\n".join(f"--- {name}, rank {rank} ---\n{text}" for rank, text in enumerate(stacks))
        print("\n".join(map(plain, text.split("\n"))))
    return 0


def _ask(etcd: Etcd, keys: JobKeys, name: str, lease: int, wait_s: float) -> list[str]:
    """Ask a replica group through etcd for its Python stacks, and return one text per rank."""

    key = keys.control_of(STACK, name)

    def put() -> int | None:
        """Write the stack request, and return its etcd revision, or None if another one is pending."""
        result = etcd.txn([Unchanged(key, 0)], [Put(key, encode(new_request(STACK, name)), lease)])
        return result.revision if result.succeeded else None

    revision = until(put, wait_s)
    answer = None if revision is None else until(lambda: etcd.get(answer_key(keys, revision)), wait_s)
    if answer is None:
        raise FtkitError(
            f"{name} did not send its stacks within {wait_s:g} s. Its machine may have died, or its keeper "
            "may be cut off from etcd; check ftkit status, or increase --timeout"
        )
    try:
        return unpack(answer.value)
    except ValueError as error:
        raise FtkitError(f"the stacks that {name} has sent cannot be decoded: {error}") from None
