"""The command `ftkit bench`: flags in, figures out.

Each benchmark is a module of that name in `ftkit.lab.bench`, whose `measure` takes the flags.
"""

from __future__ import annotations

import argparse
import importlib
import json
import signal
import sys
from functools import partial

from ftkit.errors import ConfigError

EXAMPLES = """\
examples:
  ftkit bench steady --groups 4                what a step costs more than with plain DDP
  ftkit bench steady --model medium            the same with 16.8 MB of gradients
  ftkit bench steady --nproc-per-group 2       a sharded model, beside torch's own HSDP
  ftkit bench recovery                         kill one of three groups, again and again
  ftkit bench recovery --failure stop          freeze it instead
  ftkit bench recovery --failure backward      kill it inside its backward pass
  ftkit bench recovery --nproc-per-group 2     the same with a sharded model
  ftkit bench recovery --sync-every 50         the same where groups train locally: no step waits for others
  ftkit bench local --quantize int8            what local training costs, averages sent as 8-bit integers
  ftkit bench local --speeds 1,1,0.5,0.25      what a fast group loses by slow ones that train with it
  ftkit bench local --link 100mbit             how much faster it is than data parallel over a slow link
  ftkit bench lightning                        a step with FtkitStrategy, beside Lightning's own DDP strategy
  ftkit bench gpu                              whether all of it works on the GPUs here, and what it costs
  ftkit bench gpu --device cpu                 the same over gloo, where there is none
  ftkit bench transfer --sizes 256,1024        how fast a state moves, beside a bare socket

All processes and an etcd are started on this machine. Quote medians, and ratios of one run.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of all benchmarks."""
    which = parser.add_subparsers(dest="benchmark", metavar="BENCHMARK", required=True)

    steady = which.add_parser("steady", help="time per step while nothing fails, against plain DDP")
    several = "ranks of each group; several of them divide the model, and torch's own HSDP is the measure"
    _numbers(steady, groups=(2, "replica groups"), nproc_per_group=(1, several))
    _numbers(steady, pairs=(10, "pairs of blocks, in turn"))
    sizes_of_model = "medium: 16.8 MB of gradients (default tiny, with several ranks medium)"
    steady.add_argument("--model", choices=("tiny", "medium"), help=sizes_of_model)
    steady.add_argument("--steps", type=int, metavar="N", help="steps of a block (default 100, medium 20)")

    recovery = which.add_parser("recovery", help="the survivors' pause when a group fails, and its return")
    failures = (
        "SIGKILL at any moment; SIGKILL inside backward; SIGSTOP; a hang of the training thread alone "
        "(with the watchdog at 2 s); SIGTERM (default kill)"
    )
    kinds = ("kill", "backward", "stop", "hang", "leave")
    recovery.add_argument("--failure", choices=kinds, default="kill", help=failures)
    _numbers(
        recovery,
        groups=(3, "replica groups"),
        nproc_per_group=(1, "ranks of each group; several of them divide the model"),
        state_mib=(1.0, "state that a joiner fetches"),
        trials=(5, "failures, one after the other"),
        period_ms=(45.0, "computation of a step"),
        sync_every=(0, "train locally, with a round every N steps; 0: as usual"),
        lease_ttl=(5, "life of a lease in seconds"),
        seed=(0, "of the moments of failure"),
    )

    local = which.add_parser(
        "local", help="what local training (DiLoCo) costs: time, bytes, and pauses when a group is killed"
    )
    _numbers(
        local,
        groups=(2, "replica groups"),
        sync_every=(50, "inner steps of a round, 10 or more"),
        trials=(3, "kills between two rounds, and as many in a round"),
        period_ms=(45.0, "computation of a step"),
        seed=(0, "of the moments of the kills"),
    )
    local.add_argument("--quantize", choices=("int8", "int4"), help="how averages are sent (default float32)")
    unlike = "instead of all that: groups of such relative speeds, and what the fastest loses by the others"
    local.add_argument("--speeds", type=speeds, metavar="S,...", help=unlike)
    far = (
        "instead of all that: train a language model over links that carry so many Mbit/s, and by data "
        "parallel, too; needs root's rights"
    )
    local.add_argument("--link", type=number, metavar="MBIT", help=far)
    way = "of such a link, each way (default 50)"
    local.add_argument("--delay", type=number, default=50.0, metavar="MS", help=way)
    _numbers(local, steps=(1000, "inner steps of each group over such links"))

    framework = which.add_parser("lightning", help="a step with FtkitStrategy, against Lightning's own DDP")
    _numbers(framework, groups=(2, "replica groups"), pairs=(5, "pairs of fits, in turn"))
    _numbers(framework, steps=(300, "steps of a fit"))

    transfer = which.add_parser("transfer", help="how fast a state moves, and what that costs both sides")
    usual = [256, 1024, 4096]
    transfer.add_argument(
        "--sizes", type=sizes, default=usual, metavar="MIB,...", help="default 256,1024,4096"
    )
    _numbers(transfer, reps=(3, "rounds of all methods in turn"))

    gpu = which.add_parser("gpu", help="DDP and HSDP over NCCL: steps, a kill in backward, a heal")
    gpu.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="cpu: the same over gloo")
    gpu.add_argument("--model", choices=("ddp", "hsdp"), help="only this one (default: both)")
    parameters = "parameters of the model (default 1024, on CPUs 4)"
    gpu.add_argument("--state-mib", type=int, metavar="N", help=parameters)
    _numbers(gpu, groups=(2, "replica groups, 2 to 4"), steps=(50, "steps to be timed"))

    for each in which.choices.values():
        each.add_argument("--json", action="store_true", help="print one JSON object and nothing else")


def _numbers(parser: argparse.ArgumentParser, **flags: tuple[float, str]) -> None:
    """Declare flags that take a number like their default."""
    for name, (default, text) in flags.items():
        flag, told = f"--{name.replace('_', '-')}", f"{text} (default {default:g})"
        parser.add_argument(flag, type=type(default), default=default, metavar="N", help=told)


def number(text: str) -> float:
    """Read a number, with its unit or without."""
    found = float(text.lower().removesuffix("mbit").removesuffix("ms"))
    if not 0 < found < 1e6:
        raise ValueError(text)
    return found


def speeds(text: str) -> list[float]:
    """Read relative speeds of two groups or more."""
    found = [float(word) for word in text.split(",")]
    if len(found) < 2 or not all(0.01 <= speed <= 100 for speed in found):
        raise ValueError(text)
    return found


def sizes(text: str) -> list[int]:
    """Read sizes in MiB."""
    found = [int(word) for word in text.split(",")]
    if not all(1 <= size <= 1 << 20 for size in found):
        raise ValueError(text)
    return found


def run(args: argparse.Namespace) -> int:
    """Measure, and print the figures."""
    least_of = {
        "groups": 2,
        "trials": 1,
        "pairs": 1,
        "reps": 1,
        "nproc_per_group": 1,
        "state_mib": 0,
        "period_ms": 0,
    }
    for name, least in least_of.items():
        value = getattr(args, name, None)
        if value is not None and value < least:
            raise ConfigError(f"--{name.replace('_', '-')} {value}: must be at least {least}")
    # Ended from outside, it still ends the etcd and the processes that it has started.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    benchmark = importlib.import_module(f"ftkit.lab.bench.{args.benchmark}")
    result = benchmark.measure(args, (lambda _: None) if args.json else partial(print, file=sys.stderr))
    if args.json:
        print(json.dumps(result))
    else:
        from ftkit.lab.bench.figures import as_text

        print(as_text(result))
    return int(any("error" in row for row in result.get("rows", ())))
