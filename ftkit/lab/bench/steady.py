"""`ftkit bench steady`: measure ftkit's overhead per step, compared with plain DDP, when nothing fails.

An ftkit job and a plain DDP job are started together and take turns running a block of steps, so that
background load affects both jobs equally.
"""

from __future__ import annotations

from argparse import Namespace
from collections import Counter

from ftkit.etcd.embedded import Embedded
from ftkit.lab.bench.figures import Progress, Row, compare
from ftkit.lab.bench.harness import launch, results, scratch


def measure(args: Namespace, _: Progress) -> Row:
    """Run `args.pairs` blocks of steps with and without ftkit, and compare the step times.

    Times are in milliseconds, and are medians over all blocks and ranks. If a replica group has several
    ranks, the model is sharded over them, and the baseline is torch's HSDP over the ranks of all groups.
    With `args.unsharded`, the baseline is torch's DDP over those ranks.
    """
    groups, ranks, pairs = args.groups, args.nproc_per_group, args.pairs
    model = args.model or ("tiny" if ranks == 1 else "medium")
    steps = args.steps or (20 if model == "medium" else 100)
    shards = 1 if getattr(args, "unsharded", False) else ranks
    limit_s = 120 + 2 * pairs * steps * groups * ranks * 0.1
    size = {"width": 1024, "model_mib": 16} if model == "medium" else {"width": 8, "model_mib": 0}
    with scratch() as folder, Embedded() as etcd:
        words = ("ftkit.lab.bench.steady_worker", folder)
        flags = {"groups": groups, "ranks": ranks, "shards": shards, "steps": steps, "pairs": pairs, **size}
        options = [
            "--etcd",
            etcd.endpoints[0],
            *["--check-gradients"] * getattr(args, "check_gradients", False),
        ]
        with (
            launch(*words, 1, groups * ranks, kind="torch", **flags) as torch_alone,
            launch(*words, groups, ranks, *options, kind="ftkit", **flags) as with_ftkit,
        ):
            with_ftkit.wait(limit_s)
            torch_alone.wait(limit_s)
        own, kit = results(folder, "torch.*.json"), results(folder, "ftkit.*.json")
    both = [zip(a["medians_ms"], b["medians_ms"], strict=True) for a, b in zip(own, kit, strict=True)]
    first, *_, last = kit[0]["requests"]
    requests = Counter(last) - Counter(first)
    return {
        "groups": groups,
        "ranks": ranks,
        "model": model,
        **compare("ddp" if shards == 1 else "hsdp", [pair for of_rank in both for pair in of_rank]),
        "steps": steps * pairs,
        "etcd_requests": sum(requests.values()),
        "etcd_requests_by_method": dict(requests),
    }
