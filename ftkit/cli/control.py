"""Send an operator's request to a replica group and wait until its keeper acknowledges it.

This module implements `ftkit drain` and `ftkit evict`. Before sending the request, both commands wait until
at least one other group holds the training state. An incarnation is one run of a replica group, from a start
to the next exit.
"""

from __future__ import annotations

import argparse
import getpass
import json
import socket
import sys
import time
from collections.abc import Callable, Iterable
from itertools import islice
from typing import TypeVar

from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.flags import add_duration, add_json
from ftkit.core.model import Control, Record
from ftkit.dashboard.job import JobView, decode, read
from ftkit.errors import ConfigError, EtcdUnavailable, FtkitError
from ftkit.etcd.client import Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, Stats, encode

T = TypeVar("T")

_LOOK_AGAIN_S = 0.1
_FEW = 10
"""How many other replica groups are checked for a concurrent drain or evict request.

The check keeps two operators from removing the last groups that hold the training state at the same time.
"""
_TO_LEAVE = ("drain", "evict")


def add_replica(parser: argparse.ArgumentParser) -> None:
    """Add the argument that names the replica group."""
    parser.add_argument("replica", help="the replica's id, e.g. trainer-1 (see ftkit status)")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags that `drain` and `evict` share."""
    add_replica(parser)
    text = "how long to wait; an unacknowledged request is then withdrawn (default: 30)"
    add_duration(parser, "--timeout", text, dest="wait_s", default=30.0)
    parser.add_argument("--wait", action="store_true", help="also wait until the replica has left the job")
    text = "wait until the replica has been restarted by its launcher and trains again (for rolling restarts)"
    parser.add_argument("--wait-back", action="store_true", help=text)
    text = "proceed even if no other replica holds the state; training restarts from a checkpoint or scratch"
    parser.add_argument("--force", action="store_true", help=text)
    add_json(parser)
    add_connection(parser)


def run(args: argparse.Namespace) -> int:
    """Send the request, wait for the outcome and print it."""
    what = args.command
    name = args.replica
    if args.wait_s <= 0:
        raise ConfigError(f"--timeout must be greater than 0 seconds, got {args.wait_s:g}")
    settings = settle(args)
    began = time.monotonic()
    with open_etcd(settings) as etcd:
        others = [] if args.force else _wait_for_another(etcd, settings.job, what, name, args.wait_s)
        incarnation = _put(etcd, settings.job, what, name, others)
        outcome = _wait(etcd, settings.job, what, name, incarnation, args)
    took_s = time.monotonic() - began
    if args.json:
        answer = {
            "request": what,
            "replica_id": name,
            "outcome": outcome,
            "seconds": round(took_s, 3),
            "incarnation": incarnation,
        }
        print(json.dumps(answer))
    else:
        phrases = {
            "acknowledged": f"acknowledged the {what} request",
            "left": "has left the job",
            "back": "trains again",
            "finished": "has left the job, and training has finished",
        }
        print(f"{name} {phrases[outcome]} (after {took_s:.1f} s)")
    return 0


def until(look: Callable[[], T | None], wait_s: float) -> T | None:
    """Call `look` repeatedly, and return its first result that is not None.

    After `wait_s` seconds, give up and return None. If `look` raises EtcdUnavailable, it is called again.
    That error is raised only if it occurs in the last attempt.
    """
    deadline = time.monotonic() + wait_s
    while True:
        is_over = time.monotonic() >= deadline
        try:
            if (answer := look()) is not None or is_over:
                return answer
        except EtcdUnavailable:
            if is_over:
                raise
        time.sleep(_LOOK_AGAIN_S)


def _wait_for_another(etcd: Etcd, job: str, what: str, name: str, wait_s: float) -> list[str]:
    """Wait until another replica group holds the training state, and return all such groups.

    Removing the only group that holds the state would lose it. A restarted group may be about to rejoin, so a
    short wait often helps.
    """

    def others() -> list[str] | None:
        return _others(read(etcd, job), name)

    found = others()
    if found is None:
        print(
            f"waiting until another replica trains, because only {name} holds the training state",
            file=sys.stderr,
        )
        found = until(others, wait_s)
    if found is None:
        raise FtkitError(
            f"{name} alone holds the state of the training, so removing it would lose that state. Start "
            f"another replica and wait until it trains (see ftkit status), or use {what} --force"
        )
    return found


def _others(job: JobView, name: str) -> list[str] | None:
    """Return the other groups that would still hold the training state if the group `name` left.

    Groups that are already leaving do not count. The result is None if `name` is the last group that holds
    the state.
    """
    holders = [] if job.finished is not None else holders_of_state(job)
    leaving = {r for r, ticket in job.tickets.items() if ticket.leaving}
    leaving |= {control.replica_id for control in job.control.values() if control.what in _TO_LEAVE}
    others = [other for other in holders if other != name and other not in leaving]
    return others if others or name not in holders else None


def holders_of_state(job: JobView) -> list[str]:
    """Return the live quorum members that hold the newest training state.

    These members either joined the quorum with that state or have committed a step in the quorum.
    """
    if job.quorum is None:
        return []
    newest = job.quorum.newest()
    holders = []
    for name, life, version in job.quorum.members:
        record = job.members.get(name)
        stats = job.stats.get(name)
        has_stepped = stats is not None and stats.incarnation == life and stats.epoch >= job.quorum.id
        if record is not None and record.incarnation == life and (version == newest or has_stepped):
            holders.append(name)
    return holders


def not_live(etcd: Etcd, job: str, name: str) -> FtkitError:
    """Return the error for a request to an unknown replica group. Its message lists the live groups."""
    members = JobKeys(job).members
    live = [kv.key.removeprefix(members) for kv in etcd.list(members)[0]]
    shown = ", ".join(live[:10]) + (f" and {len(live) - 10} more" if len(live) > 10 else "")
    there = f"the live replicas are: {shown}" if live else "no replica is live"
    return FtkitError(f"job {job} has no live replica {name}; {there}")


def new_request(what: str, name: str) -> Control:
    """Create a request such as `drain` for the replica group `name`, with user@host as its sender."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError, ImportError):  # A user in a container may have no name.
        user = "unknown"
    return Control(what=what, replica_id=name, by=f"{user}@{socket.gethostname()}", time=time.time())


def _hung(etcd: Etcd, keys: JobKeys, name: str) -> Stats | None:
    """Return the metrics of a group that is excluded as hung. It has no record, but its keeper listens."""
    found = etcd.get(keys.stats_of(name))
    stats = None if found is None else decode(found.value, Stats)
    return stats if isinstance(stats, Stats) and stats.hang else None


def _put(etcd: Etcd, job: str, what: str, name: str, others: Iterable[str]) -> str:
    """Write a drain or evict request for the replica group `name` to etcd.

    Return the id of the group's current start (its incarnation). Raise FtkitError if the group is not
    running, or if a group in `others` is being asked to leave too.
    """

    keys = JobKeys(job)
    found = etcd.get(keys.member_of(name))
    record = _hung(etcd, keys, name) if found is None else decode(found.value, Record)
    if record is None:
        raise not_live(etcd, job, name)
    if isinstance(record, str):
        raise FtkitError(f"the etcd record of replica {name} cannot be decoded: {record}")
    control = new_request(what, name)
    # Write only if the incarnation is unchanged, so that its successor does not receive the request.
    same = [Unchanged(keys.member_of(name), 0 if found is None else found.mod_revision)]
    same += [Unchanged(keys.control_of(w, r), 0) for r in islice(others, _FEW) for w in _TO_LEAVE]
    if not etcd.txn(same, [Put(keys.control_of(what, name), encode(control))]).succeeded:
        raise FtkitError(
            f"the request was not sent, because the etcd record of {name} has just changed or another "
            "replica was asked to leave; check ftkit status and try again"
        )
    return record.incarnation


def _wait(etcd: Etcd, job: str, what: str, name: str, incarnation: str, args: argparse.Namespace) -> str:
    """Wait until the replica group acknowledges the request, and return the outcome.

    With --wait, also wait until the group has left. With --wait-back, wait until it has rejoined.
    """
    keys = JobKeys(job)
    wait_s = args.wait_s

    def left() -> str | None:
        found = etcd.get(keys.member_of(name))
        record = _hung(etcd, keys, name) if found is None else decode(found.value, Record)
        is_there = isinstance(record, str) or (record is not None and record.incarnation == incarnation)
        return None if is_there else "left"

    def noted() -> str | None:
        return left() or ("acknowledged" if etcd.get(keys.control_of(what, name)) is None else None)

    def back() -> str | None:
        found = read(etcd, job)
        stats = found.stats.get(name)
        has_stepped = stats is not None and stats.incarnation != incarnation and stats.committed > 0
        return "back" if has_stepped else None if found.finished is None else "finished"

    outcome: str | None = None
    try:
        outcome = until(noted, wait_s)
    finally:
        if outcome != "acknowledged":
            # A leftover request would apply to the next incarnation.
            etcd.delete(keys.control_of(what, name))
    if outcome is None:
        raise FtkitError(
            f"{name} did not acknowledge the {what} request within {wait_s:g} s. The request is withdrawn. "
            "The replica's keeper may be cut off from etcd; check ftkit status, or increase --timeout"
        )
    if args.wait or args.wait_back:
        outcome = until(left, wait_s)
    if outcome is None:
        raise FtkitError(
            f"{name} acknowledged the {what} request but has not left within {wait_s:g} s; "
            "it leaves at its next step boundary (see ftkit status)"
        )
    if args.wait_back:
        outcome = until(back, wait_s)
    if outcome is None:
        raise FtkitError(
            f"{name} has left, but is not training again after {wait_s:g} s: check its log before "
            "another replica is asked to leave, or increase --timeout. A scheduler restarts a drained "
            "replica if `ftkit run` has started it. `ftkit launch` does so only if the script exits with a "
            "non-zero code (docs/launching.md#updating-a-running-job)"
        )
    return outcome
