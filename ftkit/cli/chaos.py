"""Inject faults into a running job: kill, suspend and drain replicas and revoke leases, by a seeded plan.

Only the job's own processes on this machine are affected: before each signal, the member's record in etcd is
checked against /proc. A supervisor such as `ftkit launch` must restart the killed replicas.

Hangs in forward, backward and the data loader, and kills during a save, need the fault injector in the
trainer. Start the unmodified script with `ftkit launch -- -m ftkit.lab.faults.inside train.py` to load it.
So do nan-gradients and huge-gradients, which you must name: they ruin a job that lacks check_gradients.
etcd faults, network faults and the other faults within a step need a job that scripts/chaos.py has started.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from ftkit.cli.connect import add_connection, open_etcd, settle
from ftkit.cli.flags import add_duration, add_json
from ftkit.config import add_arguments as add_settings
from ftkit.errors import ConfigError
from ftkit.lab.chaos.live import Live, Roster, lease_ttl_of, look, why_impossible
from ftkit.lab.faults.kinds import FROM_OUTSIDE, ON_REQUEST, TABLE
from ftkit.lab.faults.plan import Fault, plan
from ftkit.lab.faults.strikes import run_faults

EXAMPLES = """\
examples:
  show the members and the planned faults without injecting any:
    ftkit chaos --job llm-7 --dry-run --seed 7
  inject faults for a minute, and log them so that `ftkit verify` knows which kills were deliberate:
    ftkit chaos --job llm-7 --seconds 60 --seed 7 --log logs
  inject only these kinds, every 10 seconds, and always keep at least two members training:
    ftkit chaos --job llm-7 --faults kill,drain --every 10 --keep 2
  kill the ranks of a job's only replica, from its first node, so that it resumes from a checkpoint:
    ftkit chaos --job llm-7 --faults kill --every 60 --seconds 600 --keep 0

exit code: 0 if at least one fault was injected, 1 if none could be injected.
"""


def say(text: str) -> None:
    """Print a timestamped progress message to stderr."""
    print(f"{time.strftime('%H:%M:%S')}  {text}", file=sys.stderr, flush=True)


def add_plan(parser: argparse.ArgumentParser, default_faults: str) -> None:
    """Declare the flags that determine the fault plan."""
    add = parser.add_argument
    add(
        "--seed", type=int, default=0, help="seed for the targets, kinds and times of the faults (default: 0)"
    )
    add_duration(parser, "--seconds", "how long to inject faults (default: 60)", default=60.0)
    add_duration(parser, "--every", "mean time between two faults (default: 5)", default=5.0)
    add(
        "--faults",
        metavar="KIND,KIND",
        help=f"kinds of faults (default: {default_faults})",
        type=lambda text: [kind.strip() for kind in text.split(",")],
    )
    add(
        "--turmoil",
        type=float,
        default=0.25,
        metavar="SHARE",
        help="fraction of faults that are injected during a recovery (default: 0.25)",
    )


def as_lines(faults: Sequence[Fault]) -> list[str]:
    """Format a fault plan as human-readable lines."""
    return [f"{f.at:7.2f} s  {f}{'' if f.calm else ', in the middle of a recovery'}" for f in faults]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit chaos`."""
    add_plan(parser, f"{', '.join(FROM_OUTSIDE)}; with the fault injector also {', '.join(ON_REQUEST)}")
    add = parser.add_argument
    add("--keep", type=int, default=1, metavar="N", help="members that must keep training (default: 1)")
    add("--log", type=Path, metavar="DIR", help="append the faults to chaos.jsonl there, for `ftkit verify`")
    add("--dry-run", action="store_true", help="show the members and the plan, and do nothing")
    add_json(parser)
    add_settings(parser, ("lease_ttl",))
    add_connection(parser)


def run(args: argparse.Namespace) -> int:
    """Find the job's members, plan the faults and inject them."""

    settings = settle(args)
    with open_etcd(settings) as etcd:
        roster = look(etcd, settings.job)
        if not roster.members:
            raise ConfigError(f"job {settings.job} has no member to inject faults into")
        if args.keep < (0 if roster.saves else 1):
            raise ConfigError(
                f"--keep must be at least 1, or 0 once the job has a checkpoint, got {args.keep}; the "
                "training state is lost if no member survives"
            )
        if len(roster.members) == 1 <= args.keep:
            say("the only replica is not killed or frozen; to test its restart, pass --keep 0")
        chosen = args.faults or [*FROM_OUTSIDE, *ON_REQUEST]
        reasons = {kind: why for kind in chosen if kind in TABLE and (why := why_impossible(kind, roster))}
        if reasons:
            reason = next(iter(reasons.values()))
            if args.faults:
                raise ConfigError(reason)
            say(f"skipping {', '.join(reasons)}: {reason}")
        faults = plan(
            args.seed,
            seconds=args.seconds,
            groups=len(roster.members),
            every_s=args.every,
            lease_ttl=args.lease_ttl or lease_ttl_of(etcd, settings.job) or settings.lease_ttl,
            kinds=[kind for kind in chosen if kind not in reasons],
            turmoil=args.turmoil,
        )
        if args.dry_run:
            print_result(args.json, roster, as_lines(faults), len(faults))
            return 0
        if not roster.targets:
            reason = "; ".join(f"{name}: {why}" for name, why in roster.why_not.items())
            raise ConfigError(f"no member of job {settings.job} can be targeted from this machine: {reason}")
        if args.log is not None:
            args.log.mkdir(parents=True, exist_ok=True)
        job = Live(etcd, settings.job, args.keep, args.log and args.log / "chaos.jsonl")
        # Treat SIGTERM like Ctrl-C, so that suspended replicas are resumed before the command exits.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        deadline = time.monotonic() + args.seconds
        with contextlib.closing(job):
            strikes, skipped = run_faults(job, faults, seconds=args.seconds, say=say)
            job.wait_for_requests(deadline)
        for fault in job.withdrawn:
            say(f"{fault.kind} did not happen, because the trainer did not reach that phase in time")
        done = [strike.text for strike in strikes if strike.fault not in job.withdrawn]
        print_result(args.json, look(etcd, settings.job), done, skipped + len(job.withdrawn))
    return 0 if done else 1


def print_result(as_json: bool, roster: Roster, faults: list[str], skipped: int) -> None:
    """Print the job's members, and the faults that were planned or injected."""
    members = [
        {"replica_id": m.replica_id, "host": m.host, "pid": m.pid}
        | {"why_not": roster.why_not.get(m.replica_id, "")}
        for m in roster.members
    ]
    if as_json:
        print(json.dumps({"members": members, "faults": faults, "skipped": skipped}))
        return
    for member in members:
        state = f"not targeted: {member['why_not']}" if member["why_not"] else "may be targeted"
        print(f"{member['replica_id']}: {member['host']}, pid {member['pid']}; {state}")
    print("\n".join(faults) if faults else "no faults")
