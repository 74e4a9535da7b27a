#!/usr/bin/env python3
"""Inject seeded random faults into a job on this host, then verify from its logs that nothing was lost.

    python scripts/chaos.py --groups 3 --seconds 60 --seed 7    inject faults for a minute
    python scripts/chaos.py --plan --seed 7                     only print the plan
    python scripts/chaos.py --faults kill,etcd-wipe --every 3   inject only these kinds
    python scripts/chaos.py --etcd-servers 3                    also lose a server, the leader or a majority
    python scripts/chaos.py --kinds                             list the kinds of faults
    python scripts/chaos.py --audit                             add total losses, and check all viewers
    python scripts/chaos.py --planned-batch                     use the planned batch, and check the weights
    make nightly-soak-planned MINUTES=30                        run a long test with the planned batch

The script starts an etcd and replica groups that run train_lm.py. Each group has its own `ftkit launch`, as
it would on its own host. Faults begin after a fault-free period that measures the baseline speed. At the end,
all groups must train together again, and the logs are checked as by `ftkit verify`. The exit code is 1 if a
check failed.

The job uses the shrinking batch, unless you pass --planned-batch. The job then plans two batches for each
rank, and its final weights must equal those of an undisturbed run on one process.
"""

import argparse
import math
import shlex
import signal
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))

import msgspec
from chaos_report import as_bars, as_text
from chaos_run import play

from ftkit.cli.chaos import add_plan, as_lines, say
from ftkit.config import Settings
from ftkit.errors import ConfigError
from ftkit.lab.demo.beside import compare_weights
from ftkit.lab.faults.kinds import (
    ALL,
    ASKED_FOR,
    DEFAULT,
    HANGS,
    LOCAL,
    NOT_LOCAL,
    PARTITIONS,
    SICK,
    STAGES,
    TABLE,
    TOTAL,
)
from ftkit.lab.faults.netns import missing
from ftkit.lab.faults.plan import plan
from ftkit.lab.job import Setup
from ftkit.lab.picture import LIGHT, FaultMark, as_svg
from scripts.chaos_etcd import impossible
from scripts.chaos_job import ChaosJob, trainer


def arguments(argv: list[str] | None = None) -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    add = parser.add_argument
    add("--groups", type=int, default=3, metavar="N", help="replicas (default: 3)")
    add(
        "--nproc-per-group",
        type=lambda text: [int(size) for size in text.split(",")],
        default=[1],
        metavar="M",
        help="ranks of each replica (default: 1), or a number for each, as in 2,2,1 (with --train=--shard)",
    )
    add("--sync-every", type=int, metavar="H", help="train locally for H steps between two rounds (DiLoCo)")
    add("--planned-batch", action="store_true", help="use the planned batch, and compare the final weights")
    add("--train", default="", metavar="WORDS", help="train_lm.py flags, as in --train='--quantize int8'")
    add_plan(parser, "all but a few; see --kinds")
    add("--count", type=int, metavar="N", help="stop after N faults, however long that takes")
    add("--kinds", action="store_true", help="list the kinds of faults and exit")
    add("--calm", type=float, metavar="S", help="fault-free seconds at the start (default: 5 to 30)")
    add("--min-replicas", type=int, default=1, help="fewest replicas that may commit (default: 1)")
    add("--step-time", type=float, default=0.1, metavar="S", help="minimum step duration (default: 0.1)")
    add("--default-settings", action="store_true", help="use ftkit's default time limits, not shorter ones")
    add("--lease-ttl", type=int, metavar="S", help="lease TTL in seconds (default: 2)")
    add("--etcd-servers", type=int, default=1, metavar="N", help="etcd cluster size, 1 or 3 (default: 1)")
    add("--etcd-auth", action="store_true", help="enable etcd authentication; tokens expire after 2 s")
    add("--max-pause", type=float, metavar="S", help="longest pause allowed (default: 1.5 × `timeout`)")
    add("--patience", type=float, metavar="S", help="longest recovery allowed (default: 12.5 × `timeout`)")
    add("--min-goodput", type=float, default=0.0, metavar="G", help="fail below this goodput (default: 0)")
    add(
        "--audit",
        action="store_true",
        help="add total losses, and compare the report and the dashboard with the faults",
    )
    add("--out", type=Path, metavar="DIR", help="folder for the logs (default: a temporary folder)")
    add("--plan", action="store_true", help="print the plan and exit")
    add("--json", action="store_true", help="print one JSON object; progress goes to stderr")
    args = parser.parse_args(argv)
    limits = Settings.resolve({}) if args.default_settings else Setup(folder=Path(), script=())
    args.timeout = limits.timeout
    usual = {"lease_ttl": limits.lease_ttl, "max_pause": 1.5 * args.timeout, "patience": 12.5 * args.timeout}
    vars(args).update({name: value for name, value in usual.items() if getattr(args, name) is None})
    return args


def wanted(args: argparse.Namespace) -> list[str]:
    """Return the fault kinds to inject. Skip unsupported kinds, or raise if one was requested by name."""
    unusual = ASKED_FOR + STAGES + (() if args.audit else TOTAL)
    if args.planned_batch:
        unusual += ("flip-bit",)  # It changes a gradient, and so the weights that are compared.
    chosen = args.faults or [kind for kind in ALL if kind not in unusual]
    no_machines = missing() if set(chosen) & set(PARTITIONS) else ""
    found = []
    for kind in chosen:
        reason = impossible(kind, num=args.etcd_servers, auth=args.etcd_auth)
        if kind in PARTITIONS and no_machines:
            reason = f"{kind} needs network namespaces: {no_machines}"
        if kind in (NOT_LOCAL if args.sync_every else LOCAL):
            what = "does not apply to" if args.sync_every else "needs"
            reason = f"{kind} {what} local training (--sync-every)"
        if kind == "kill-in-save" and len(set(args.nproc_per_group)) > 1:
            reason = f"{kind} needs replicas of one size, because otherwise not every replica writes"
        if args.faults and reason:
            raise ConfigError(reason)
        if kind in PARTITIONS and reason:
            print(f"skipped: {reason}", file=sys.stderr)
        if not reason:
            found.append(kind)
    return found


def new_folder(out: Path | None) -> Path:
    """Return the folder for this run. Reject one with old journals, which would be mixed into the result."""
    folder = Path(tempfile.mkdtemp(prefix="ftkit-chaos-")) if out is None else out.resolve()
    journal = folder / "journal"
    if journal.is_dir() and any(journal.iterdir()):
        raise ConfigError(f"{folder} holds the logs of another run, so it cannot be used for this one")
    return folder


def main(argv: list[str] | None = None) -> int:
    """Plan the faults, run the job, check its logs and print the report."""
    args = arguments(argv)
    if args.kinds:
        for name, kind in TABLE.items():
            when = (
                "with --sync-every"
                if name in LOCAL
                else "with --audit"
                if name in TOTAL
                else ""
                if name in DEFAULT + HANGS
                else "only if named in --faults"
            )
            print(f"{name:24} {kind.meaning}{f' ({when})' if when else ''}")
        return 0
    kinds = wanted(args)
    faults = plan(
        args.seed,
        seconds=args.seconds if args.count is None else 2 * args.every * (args.count + 1),
        groups=args.groups,
        every_s=args.every,
        lease_ttl=args.lease_ttl,
        kinds=kinds,
        turmoil=args.turmoil,
    )[: args.count]
    if args.plan:
        print(*as_lines(faults), sep="\n")
        return 0
    if args.groups <= args.min_replicas:
        raise ConfigError(f"--groups {args.groups} must be above --min-replicas {args.min_replicas}")
    if len(args.nproc_per_group) not in (1, args.groups):
        raise ConfigError(f"--nproc-per-group must give one number, or {args.groups}: one for each replica")
    if args.planned_batch and (args.sync_every or len(set(args.nproc_per_group)) > 1):
        raise ConfigError(
            "--planned-batch works neither with --sync-every nor with replicas of different sizes"
        )
    planned_ranks = 2 * args.groups * args.nproc_per_group[0] if args.planned_batch else 0
    folder = new_folder(args.out)
    saves = {"checkpoint_dir": folder / "checkpoints", "checkpoint_every": 20}
    setup = Setup(
        folder=folder,
        script=(*trainer(folder, args.step_time, args.sync_every, planned_ranks), *shlex.split(args.train)),
        groups=args.groups,
        ranks=tuple(args.nproc_per_group * args.groups)[: args.groups],
        min_replicas=args.min_replicas,
        lease_ttl=args.lease_ttl,
        timeout=args.timeout,
        settings={
            **(saves if args.audit or args.planned_batch or {"kill-in-save", *TOTAL} & set(kinds) else {}),
            "rehearse": bool({*STAGES} & {*kinds}) or not args.default_settings or None,
            "check_gradients": any(kind in SICK for kind in kinds) or None,
        },
        # glibc otherwise raises this threshold and keeps freed tensors, which would look like a leak.
        wrap=("env", f"MALLOC_MMAP_THRESHOLD_={128 * 1024}"),
    )
    job = ChaosJob(
        setup,
        machines=bool(set(kinds) & set(PARTITIONS)),
        etcd_servers=args.etcd_servers,
        etcd_auth=args.etcd_auth,
    )
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the job gracefully on SIGTERM.
    report = play(
        job,
        faults,
        args.seed,
        seconds=args.seconds if args.count is None else math.inf,
        calm_s=args.calm or max(5.0, min(30.0, args.seconds / 5)),
        patience_s=args.patience,
        max_pause_s=args.max_pause,
        min_goodput=args.min_goodput,
        has_viewers=args.audit,
    )
    if args.audit:
        from chaos_audit import audit

        is_true, report.audit = audit(folder / "checkpoints", job.history)
        report.ok = report.ok and is_true
    if args.planned_batch:
        say("training the same steps on one process without faults, to compare the weights")
        report.weights = compare_weights(job)
        report.ok = report.ok and report.weights.ok
    encoded = msgspec.json.encode(report)
    (folder / "report.json").write_bytes(msgspec.json.format(encoded))
    marks = [
        FaultMark(s.at, job.name_of(s.fault), f"{s.text}: {s.longest_pause_s:.2f} s") for s in report.strikes
    ]
    (folder / "pace.svg").write_text(as_svg(job.history, marks, LIGHT), encoding="utf-8")
    print(encoded.decode() if args.json else f"{as_bars(report)}\n{as_text(report)}")
    return 0 if report.ok else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ConfigError as error:
        print(f"chaos: {error}", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)
