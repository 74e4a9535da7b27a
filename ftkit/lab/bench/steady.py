"""`ftkit bench steady`: measure ftkit's overhead per step, compared with plain DDP, when nothing fails.

An ftkit job and a plain DDP job are started together and take turns running a block of steps, so that
background load affects both jobs equally.
"""

from __future__ import annotations

import time
from argparse import Namespace

from ftkit.keeper.stats import FOLLOW_UP_S
from ftkit.lab.bench.figures import Progress, Row, compare, etcd_requests
from ftkit.lab.bench.harness import on_call, take_turns


def measure(args: Namespace, _progress: Progress) -> Row:
    """Run `args.pairs` blocks of steps with and without ftkit, and compare the step times.

    Times are in milliseconds, and are medians over all blocks and ranks. If a replica group has several
    ranks, the model is sharded over them, and the baseline is torch's HSDP over the ranks of all groups.
    With `args.unsharded`, the baseline is torch's DDP over those ranks.
    """
    groups, ranks, pairs = args.groups, args.nproc_per_group, args.pairs
    model = args.model or ("tiny" if ranks == 1 else "medium")
    steps = args.steps or (20 if model == "medium" else 100)
    shards = 1 if args.unsharded else ranks
    limit_s = 120 + steps * groups * ranks * 0.1
    flags = {"shards": shards} | ({"width": 1024, "model_mib": 16} if model == "medium" else {})
    with (
        on_call("with_torch", flags, 1, groups * ranks, limit_s) as (_, plain),
        on_call("with_ftkit", flags, groups, ranks, limit_s, check_gradients=args.check_gradients) as (
            job,
            ours,
        ),
    ):
        take_turns(plain, ours, 1, steps)  # The first pair is a warm-up.
        time.sleep(2 * FOLLOW_UP_S)  # The keepers publish their first statistics meanwhile.
        before = etcd_requests(job.etcd.urls[0])
        pairs_ms = take_turns(plain, ours, pairs, steps)
        requests = etcd_requests(job.etcd.urls[0]) - before
    return {
        "groups": groups,
        "ranks": ranks,
        "model": model,
        **compare("ddp" if shards == 1 else "hsdp", pairs_ms),
        "steps": steps * pairs,
        "etcd_requests": sum(requests.values()),
        "etcd_requests_by_method": dict(requests),
    }
