"""`ftkit bench lightning`: compare the step time of `FtkitStrategy` with Lightning's own DDP strategy.

Every replica fits the same model with both strategies alternately, in one process.
"""

from __future__ import annotations

from argparse import Namespace

from ftkit.lab.bench.figures import Progress, Row, chosen, compare, median
from ftkit.lab.bench.harness import run_workers


def measure(args: Namespace, _: Progress) -> Row:
    """Fit `args.pairs` times with each strategy, and return the median step times in milliseconds.

    The medians are taken over all fits and all replicas.
    """
    limit_s = 60 + args.pairs * (20 + args.steps * args.groups * 0.02)
    flags = chosen(args, "steps", "pairs")
    results = run_workers("ftkit.lab.bench.lightning_worker", args.groups, limit_s, **flags)
    found = [pair for pairs_of_one in results for pair in pairs_of_one]
    return {
        "groups": args.groups,
        **compare("ddp", [(ddp[0], kit[0]) for ddp, kit in found]),
        "ddp_cpu_ms": median([ddp[1] for ddp, _ in found]),
        "step_cpu_ms": median([kit[1] for _, kit in found]),
        "cpu_ratio_p50": median([kit[1] / ddp[1] for ddp, kit in found]),
    }
