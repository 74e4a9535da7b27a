"""`ftkit bench lightning`: compare the step time of `FtkitStrategy` with Lightning's own DDP strategy.

Every replica fits the same model with both strategies alternately, in one process.
"""

from __future__ import annotations

from argparse import Namespace

from ftkit.etcd.ports import free_port
from ftkit.lab.bench.figures import Progress, Row, chosen, compare, median
from ftkit.lab.bench.harness import on_call


def measure(args: Namespace, _progress: Progress) -> Row:
    """Fit `args.pairs` times with each strategy, and return the median step times in milliseconds.

    The medians are taken over all fits and all replicas.
    """
    limit_s = 120 + args.steps * args.groups * 0.02
    with on_call("with_lightning", chosen(args, "groups"), args.groups, limit_s=limit_s) as (_, call):
        port = free_port()
        found = [pair for n in range(args.pairs) for pair in call("fit_both", f"fit-{n}", port, args.steps)]
    return {
        "groups": args.groups,
        **compare("ddp", [(ddp[0], kit[0]) for ddp, kit in found]),
        "ddp_cpu_ms": median([ddp[1] for ddp, _ in found]),
        "step_cpu_ms": median([kit[1] for _, kit in found]),
        "cpu_ratio_p50": median([kit[1] / ddp[1] for ddp, kit in found]),
    }
