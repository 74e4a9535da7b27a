"""Compare the step time of `FtkitStrategy` with Lightning's own DDP strategy.

Every replica fits the same model with both strategies alternately, in one process.
"""

from __future__ import annotations

from argparse import Namespace

from ftkit.etcd.ports import free_port
from scripts.bench.figures import Progress, Row, Turn, chosen, compare_turns
from scripts.bench.harness import on_call


def measure(args: Namespace, _progress: Progress) -> Row:
    """Fit `args.pairs` times with each strategy, and return the median step times in milliseconds.

    The medians are taken over the fits of the first replica. The others keep its pace, and would add nothing.
    """
    limit_s = 120 + args.steps * args.groups * 0.02
    with on_call("with_lightning", chosen(args, "groups"), args.groups, limit_s=limit_s) as (_, call):
        port = free_port()
        found = [call("fit_both", f"fit-{n}", port, args.steps)[0] for n in range(args.pairs)]
    theirs, ours = ([Turn(*side) for side in sides] for sides in zip(*found, strict=True))
    return {"groups": args.groups, **compare_turns("ddp", theirs, ours)}
