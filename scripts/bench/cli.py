"""Run a benchmark on this machine and print its results.

Each benchmark is a module of the same name in this package, whose `measure` function receives the flags.
"""

from __future__ import annotations

import argparse
import importlib
import json
import signal
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from ftkit.errors import ConfigError, FtkitError
from scripts.bench.figures import as_text

PROGRAM = "python -m scripts.bench"
EXAMPLES = """\
examples of the arguments:
  goodput --plot goodput.svg       useful throughput under kills: ftkit, torchft and torchrun
  goodput --state-mib 512          the same with 512 MiB of trained state
  goodput --trace p3-trace.csv     replay a trace of spot machines against all three
  goodput --groups 1               one sharded group with snapshots, against dcp.async_save
  models                           a step, a kill and a join of real architectures, against DDP and torchft
  local --quantize int8            cost of local training, with averages sent as 8-bit integers
  local --speeds 1,1,0.5,0.25      how much slow groups slow down a fast group
  local --link 100mbit             speedup over data parallel training on a slow link
  lightning                        step time of FtkitStrategy and of Lightning's DDP strategy
  phases --interfaces plain,gan    every phase of a job, against the same script under torchrun
  gpu                              check that ftkit works on the local GPUs, and time it
  gpu --device cpu                 the same over gloo, on a machine without GPUs
  transfer --sizes 256,1024        state transfer speed compared with a plain socket
  checkpoint --sizes 400,4096      checkpoints compared with torch.save and torch's DCP

All processes, including etcd, run on this machine. Report medians, and compare numbers only within one run.
"""

SYSTEMS = (
    *("ftkit", "ftkit-cold", "ftkit-default", "ftkit-stored"),
    *("torchft", "torchft-cold", "torchft-default"),
    *("torchrun", "torchrun-default"),
    *("ftkit-plan1", "ftkit-plan8", "ftkit-plan32", "torchrun-plan8"),
)
"""The systems that the benchmark `goodput` can run."""
INTERFACES = ("plain", "gan", "fsdp2", "lightning", "fabric", "trainer", "accelerate", "diloco")
"""The scripts that the benchmark `phases` can run."""

_LEAST = {
    "groups": 2,
    **dict.fromkeys(("trials", "pairs", "reps"), 1),
    **dict.fromkeys(("storage_mib_s", "random_faults", "transfer_ms"), 0),
    **dict.fromkeys(("rounds", "state_mib", "period_ms"), 0),
}
"""The lowest valid value of each numeric flag."""


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of all benchmarks' flags."""
    parser = argparse.ArgumentParser(
        prog=PROGRAM,
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    which = parser.add_subparsers(dest="benchmark", metavar="BENCHMARK", required=True)

    goodput = which.add_parser("goodput", help="useful throughput under kills, against torchft and torchrun")
    _numbers(
        goodput,
        groups=(
            3,
            "replicas; 1 is an FSDP2 replica on two simulated hosts with a spare, and requires root",
        ),
        storage_mib_s=(0, "with one group, each host's bandwidth to the storage in MiB/s; 0 means no limit"),
        random_faults=(0, "with one group, further faults after which ftkit must equal an undisturbed run"),
        kills=(2, "number of kills per system"),
        kill_every=(30.0, "seconds between two kills, for which the throughput is computed"),
        return_after=(1.0, "seconds until a killed group may be restarted"),
        undisturbed=(10.0, "seconds for which each system's rate without faults is measured"),
        state_mib=(0, "MiB of trained state to add to the small model"),
        transfer_ms=(
            0,
            "with --trace, the ms that a slow link needs for the state; with --state-mib, the link limits "
            "real bytes, and otherwise it is a sleep",
        ),
        seed=(0, "seed for the kill times and the victims"),
    )
    goodput.add_argument(
        "--period-ms",
        type=float,
        metavar="N",
        help="time in ms to which each step is padded (default 100, and more with --state-mib); with "
        "--trace, the time for which it sleeps (default 1000)",
    )
    goodput.add_argument(
        "--failure",
        choices=("process", "host", "both", "kill", "silence"),
        default="process",
        help="kill the training process, all processes of its host, or each in turn (default process); "
        "--trace kills hosts without and with notices; `kill` omits the notices, and `silence` suspends the "
        "hosts and drops their packets",
    )
    goodput.add_argument(
        "--systems",
        type=partial(names, SYSTEMS),
        metavar="NAME,...",
        help=f"any of {', '.join(SYSTEMS)}; a plain name has the best settings, and a cold restart imports "
        "torch again; ftkit-stored takes no snapshots, and needs --groups 1; a plan keeps that many batches "
        "per machine of the full job, and needs --trace (default: all that apply, without the plans)",
    )
    goodput.add_argument(
        "--trace",
        type=Path,
        metavar="FILE.csv",
        help="replay these lines of `milliseconds,add|remove,node` instead of single kills, with all nodes "
        "unless --groups is given; github.com/uclasystem/bamboo has traces of AWS in its folder `traces`",
    )
    goodput.add_argument("--trials", type=int, metavar="N", help="runs of the trace (default 3)")
    goodput.add_argument("--plot", type=Path, metavar="FILE.svg", help="also draw the lost time as a chart")
    # A trace replaces these flags. They stay None unless they are given, and the benchmark fills them in.
    of_kills = ("groups", "kills", "kill_every", "return_after", "failure", "storage_mib_s", "random_faults")
    goodput.set_defaults(
        kill_defaults={name: goodput.get_default(name) for name in of_kills}, **dict.fromkeys(of_kills)
    )

    models = which.add_parser("models", help="real architectures, against DDP and torchft")
    models.add_argument(
        "--model",
        choices=("distilgpt2", "lora", "moe"),
        help="run only distilgpt2, which needs about 12 GiB of memory, LoRA on it, or a mixture of experts; "
        "the first two download the weights from Hugging Face (default: all)",
    )
    _numbers(models, pairs=(3, "turns that each system takes with DDP"), trials=(2, "kills per system"))

    local = which.add_parser(
        "local", help="what local training (DiLoCo) costs: time, bytes, and pauses when a group is killed"
    )
    _numbers(
        local,
        groups=(2, "replicas"),
        sync_every=(50, "inner steps per round, at least 10"),
        trials=(3, "number of kills between rounds, and also during a round"),
        period_ms=(45.0, "compute time per step in ms"),
        seed=(0, "seed for the kill times"),
    )
    local.add_argument("--quantize", choices=("int8", "int4"), help="how averages are sent (default float32)")
    local.add_argument(
        "--speeds",
        type=speeds,
        metavar="S,...",
        help="instead, run groups at these relative speeds and measure the slowdown of the fastest group",
    )
    local.add_argument(
        "--link",
        type=number,
        metavar="MBIT",
        help="instead, train a language model over links of this many Mbit/s and compare with data "
        "parallel training; requires root",
    )
    local.add_argument(
        "--delay",
        type=number,
        default=50.0,
        metavar="MS",
        help="one-way delay of the link, with --link (default 50)",
    )
    _numbers(local, steps=(1000, "inner steps per group, with --link"))

    framework = which.add_parser("lightning", help="a step with FtkitStrategy, against Lightning's own DDP")
    _numbers(
        framework,
        groups=(2, "replicas"),
        pairs=(5, "pairs of alternating fit() runs"),
        steps=(300, "steps per fit() run"),
    )

    phases = which.add_parser("phases", help="every phase through every interface, against torchrun")
    for flag, known in (("--interfaces", INTERFACES), ("--inputs", ("small", "large"))):
        text = f"any of {', '.join(known)} (default: all)"
        phases.add_argument(flag, type=partial(names, known), default=known, metavar="NAME,...", help=text)
    _numbers(phases, pairs=(1, "turns that ftkit takes with torchrun"))

    transfer = which.add_parser("transfer", help="state transfer speed, and its cost for sender and receiver")
    _sizes(transfer, 256, 1024, 4096)
    _numbers(transfer, reps=(3, "repetitions, each of which runs every method"))

    saving = which.add_parser(
        "checkpoint", help="the cost of checkpoints, and resumes after killing all groups"
    )
    _sizes(saving, 1024)
    saving.add_argument(
        "--dir", metavar="DIR", help="a folder on the disk to test (default: the temporary one)"
    )
    _numbers(
        saving,
        groups=(3, "replicas"),
        period_ms=(500.0, "compute time per step in ms"),
        reps=(3, "checkpoints per size and method"),
        rounds=(10, "how often all groups of a small job are killed"),
        seed=(0, "seed for the kill times"),
    )

    gpu = which.add_parser("gpu", help="DDP and HSDP over NCCL: steps, faults, heals and checkpoints")
    gpu.add_argument(
        "--device",
        choices=("cuda", "cpu"),
        default="cuda",
        help="cuda uses NCCL, and cpu uses gloo (default: cuda)",
    )
    gpu.add_argument("--model", choices=("ddp", "hsdp", "copies"), help="run only this layout (default: all)")
    gpu.add_argument(
        "--state-mib",
        type=int,
        metavar="N",
        help="size of the model's parameters in MiB (default 1024, on CPUs 4)",
    )
    gpu.add_argument(
        "--faults",
        default="all",
        metavar="LIST",
        help="faults to inject after the kill in backward: all (default), none, or a comma-separated list of "
        "planned, first-bucket, init, freeze, own-collective, network, pg-heal and checkpoint",
    )
    _numbers(gpu, groups=(2, "replicas, 2 to 4"), steps=(50, "steps to be timed"))

    for each in which.choices.values():
        each.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
    return parser


def _numbers(parser: argparse.ArgumentParser, **flags: tuple[float, str]) -> None:
    """Declare numeric flags. Each flag has the type of its default value."""
    for name, (default, text) in flags.items():
        flag = f"--{name.replace('_', '-')}"
        help_text = f"{text} (default {default:g})"
        parser.add_argument(flag, type=type(default), default=default, metavar="N", help=help_text)


def _sizes(parser: argparse.ArgumentParser, *default: int) -> None:
    """Declare the flag `--sizes`."""
    text = f"state sizes in MiB (default {','.join(map(str, default))})"
    parser.add_argument("--sizes", type=sizes, default=[*default], metavar="MIB,...", help=text)


def number(text: str) -> float:
    """Parse a positive number with an optional unit suffix (mbit or ms)."""
    found = float(text.lower().removesuffix("mbit").removesuffix("ms"))
    if not 0 < found < 1e6:
        raise ValueError(text)
    return found


def speeds(text: str) -> list[float]:
    """Parse the comma-separated relative speeds of two or more replica groups."""
    found = [float(word) for word in text.split(",")]
    if len(found) < 2 or not all(0.01 <= speed <= 100 for speed in found):
        raise ValueError(text)
    return found


def names(known: Sequence[str], text: str) -> list[str]:
    """Parse a comma-separated choice among the known names."""
    found = text.split(",")
    if not set(found) <= set(known) or len(set(found)) < len(found):
        raise argparse.ArgumentTypeError(
            f"choose from {', '.join(known)}, and name each only once; got {text!r}"
        )
    return found


def sizes(text: str) -> list[int]:
    """Parse comma-separated sizes in MiB."""
    found = [int(word) for word in text.split(",")]
    if not all(1 <= size <= 1 << 20 for size in found):
        raise ValueError(text)
    return found


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line, and return its exit code."""
    try:
        return _run(build_parser().parse_args(argv))
    except FtkitError as error:
        print(f"{PROGRAM}: {error}", file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    except KeyboardInterrupt:
        return 130


def _run(args: argparse.Namespace) -> int:
    """Run the chosen benchmark and print its results."""
    for name, least in _LEAST.items():
        value = getattr(args, name, None)
        least -= (args.benchmark, name) == ("goodput", "groups")
        if value is not None and value < least:
            raise ConfigError(f"--{name.replace('_', '-')} {value}: must be at least {least}")
    # Treat SIGTERM like Ctrl-C, so that the benchmark stops the etcd and the processes that it started.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    benchmark = importlib.import_module(f"scripts.bench.{args.benchmark}")
    progress = (lambda _: None) if args.json else partial(print, file=sys.stderr)
    result = {"bench": args.benchmark, **benchmark.measure(args, progress)}
    print(json.dumps(result) if args.json else as_text(result))
    return int(any("error" in row for row in (*result.get("rows", ()), *result.get("faults", ()))))
