"""`ftkit bench steady`: measure ftkit's overhead per step, compared with plain DDP, when nothing fails.

An ftkit job and a plain DDP job are started together and take turns running a block of steps, so that
background load affects both jobs equally. If torchft is installed and each replica has one rank, a job with
its default settings takes turns too.
"""

from __future__ import annotations

import time
from argparse import Namespace
from contextlib import AbstractContextManager, nullcontext

from ftkit.etcd.ports import free_port
from ftkit.keeper.stats import FOLLOW_UP_S
from ftkit.lab.bench.comparison.job import Job, started
from ftkit.lab.bench.comparison.schedule import Schedule
from ftkit.lab.bench.comparison.systems import describe
from ftkit.lab.bench.figures import Progress, Row, compare_turns, etcd_requests
from ftkit.lab.bench.goodput import installed
from ftkit.lab.bench.harness import on_call, take_turns


def measure(args: Namespace, progress: Progress) -> Row:
    """Run `args.pairs` blocks of steps with and without ftkit, and compare the step times.

    Times are in milliseconds, and are medians over all blocks. If a replica group has several
    ranks, the model is sharded over them, and the baseline is torch's HSDP over the ranks of all groups.
    With `args.unsharded`, the baseline is torch's DDP over those ranks.
    """
    groups = args.groups
    ranks = args.nproc_per_group
    pairs = args.pairs
    model = args.model or ("tiny" if ranks == 1 else "medium")
    steps = args.steps or (20 if model == "medium" else 100)
    shards = 1 if args.unsharded else ranks
    limit_s = 120 + steps * groups * ranks * 0.1
    flags = {"shards": shards} | ({"width": 1024, "model_mib": 16} if model == "medium" else {})
    names, notes = installed(["ftkit", "torchft"], progress) if ranks == 1 else ([], {})
    with (
        on_call("with_torch", flags, 1, groups * ranks, limit_s) as (_, plain),
        _torchft(flags, groups) if "torchft" in names else nullcontext() as peer,
        on_call("with_ftkit", flags, groups, ranks, limit_s, check_gradients=args.check_gradients) as (
            job,
            ours,
        ),
    ):
        jobs = [plain, ours] if peer is None else [plain, ours, peer.call]
        take_turns(jobs, 1, steps)  # The first turn is a warm-up.
        time.sleep(2 * FOLLOW_UP_S)  # The keepers publish their first statistics meanwhile.
        before = etcd_requests(job.etcd.urls[0])
        baseline, own, *others = take_turns(jobs, pairs, steps)
        requests = etcd_requests(job.etcd.urls[0]) - before
        if peer is not None:
            peer.call("block_ms", 1, True)
            peer.check_together(1)
            notes["torchft"] = compare_turns("ddp", baseline, others[0])
    return {
        "groups": groups,
        "ranks": ranks,
        "model": model,
        **compare_turns("ddp" if shards == 1 else "hsdp", baseline, own),
        "steps": steps * pairs,
        "etcd_requests": sum(requests.values()),
        "etcd_requests_by_method": dict(requests),
        **notes,
    }


def _torchft(flags: Row, groups: int) -> AbstractContextManager[Job]:
    """Start a job of torchft that only answers calls. Tuned heartbeats would add to its CPU time."""
    schedule = Schedule(groups=groups, every_s=0.0, return_after_s=0.0, kills=())
    system = describe("torchft-default", schedule, port := free_port(), {"period_ms": 0, "state_mib": 0})
    return started(system, port, groups, flags | {"on_call": True}, Job)
