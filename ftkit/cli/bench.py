"""Run a benchmark on this machine and print its results.

Each benchmark is a module of the same name in `ftkit.lab.bench`, whose `measure` function receives the flags.
"""

from __future__ import annotations

import argparse
import importlib
import json
import signal
import sys
from functools import partial
from pathlib import Path

from ftkit.errors import ConfigError

EXAMPLES = """\
examples:
  ftkit bench goodput --plot goodput.svg       useful throughput under kills: ftkit, torchft and torchrun
  ftkit bench goodput --state-mib 512          the same with 512 MiB of trained state
  ftkit bench goodput --trace p3-trace.csv     replay a trace of spot machines against all three
  ftkit bench goodput --groups 1               one sharded group with snapshots, against dcp.async_save
  ftkit bench models                           real architectures with ftkit, DDP and torchft
  ftkit bench steady --groups 4                overhead per step compared with plain DDP
  ftkit bench steady --model medium            the same with 16.8 MB of gradients
  ftkit bench steady --nproc-per-group 2       a sharded model, compared with torch's own HSDP
  ftkit bench recovery                         repeatedly kill one of three groups
  ftkit bench recovery --failure stop          suspend the group instead
  ftkit bench recovery --failure backward      kill the group during its backward pass
  ftkit bench recovery --nproc-per-group 2     the same with a sharded model
  ftkit bench recovery --sync-every 50         the same with local training (steps do not wait for peers)
  ftkit bench join                             cost of a join when 1 GiB of the model is frozen
  ftkit bench join --trained-mib 1024          the same when 1 GiB of state changes in every step
  ftkit bench join --link 1000mbit             the same between simulated hosts
  ftkit bench local --quantize int8            cost of local training, with averages sent as 8-bit integers
  ftkit bench local --speeds 1,1,0.5,0.25      how much slow groups slow down a fast group
  ftkit bench local --link 100mbit             speedup over data parallel training on a slow link
  ftkit bench lightning                        step time of FtkitStrategy and of Lightning's DDP strategy
  ftkit bench gpu                              check that ftkit works on the local GPUs, and time it
  ftkit bench gpu --device cpu                 the same over gloo, on a machine without GPUs
  ftkit bench transfer --sizes 256,1024        state transfer speed compared with a plain socket
  ftkit bench checkpoint --sizes 400,4096      checkpoints compared with torch.save and torch's DCP

All processes, including etcd, run on this machine. Report medians, and compare numbers only within one run.
"""

SYSTEMS = (
    *("ftkit", "ftkit-cold", "ftkit-default", "ftkit-stored"),
    *("torchft", "torchft-cold", "torchft-default"),
    *("torchrun", "torchrun-default"),
    *("ftkit-plan1", "ftkit-plan8", "ftkit-plan32", "torchrun-plan8"),
)
"""The systems that `ftkit bench goodput` can run."""


_LEAST = {
    "groups": 2,
    **dict.fromkeys(("trials", "pairs", "reps", "layers", "nproc_per_group"), 1),
    **dict.fromkeys(("storage_mib_s", "random_faults", "transfer_ms"), 0),
    **dict.fromkeys(("rounds", "state_mib", "frozen_mib", "trained_mib", "period_ms", "compile_s"), 0),
}
"""The lowest valid value of each numeric flag."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of all benchmarks."""
    which = parser.add_subparsers(dest="benchmark", metavar="BENCHMARK", required=True)

    goodput = which.add_parser("goodput", help="useful throughput under kills, against torchft and torchrun")
    _numbers(
        goodput,
        groups=(
            3,
            "replica groups; 1 is an FSDP2 group on two simulated hosts with a spare, and requires root",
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
        type=systems,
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

    steady = which.add_parser("steady", help="time per step while nothing fails, against plain DDP")
    _numbers(
        steady,
        groups=(2, "replica groups"),
        nproc_per_group=(
            1,
            "ranks per group; several ranks shard the model by default, and the baseline is torch's HSDP",
        ),
        pairs=(10, "pairs of alternating ftkit and baseline blocks"),
    )
    steady.add_argument(
        "--unsharded", action="store_true", help="give each rank the whole model, as DDP does"
    )
    steady.add_argument("--check-gradients", action="store_true", help="turn on that setting of ftkit")
    steady.add_argument(
        "--model",
        choices=("tiny", "medium"),
        help="medium: 16.8 MB of gradients (default tiny, with several ranks medium)",
    )
    steady.add_argument("--steps", type=int, metavar="N", help="steps per block (default 100, medium 20)")

    recovery = which.add_parser("recovery", help="how long survivors pause when a group fails and rejoins")
    recovery.add_argument(
        "--failure",
        choices=("kill", "backward", "stop", "hang", "leave"),
        default="kill",
        help="SIGKILL at any moment; SIGKILL inside backward; SIGSTOP; a hang of only the training thread "
        "(with the watchdog at 2 s); SIGTERM (default kill)",
    )
    _numbers(
        recovery,
        groups=(3, "replica groups"),
        nproc_per_group=(1, "ranks per group; with several ranks the model is sharded"),
        state_mib=(1.0, "MiB of state that a joining replica fetches"),
        trials=(5, "number of consecutive failures"),
        period_ms=(45.0, "compute time per step in ms"),
        sync_every=(0, "use local training and synchronize every N steps; 0 means data parallel"),
        lease_ttl=(5, "time to live of the etcd lease in seconds"),
        seed=(0, "seed for the failure times"),
    )
    recovery.add_argument(
        "--standby", action="store_true", help="restart the group at once, in a standby process"
    )

    join = which.add_parser("join", help="what a join costs the other groups")
    _numbers(
        join,
        groups=(3, "replica groups"),
        trained_mib=(0, "MiB of weights, Adam moments and EMA that change in every step"),
        period_ms=(90.0, "simulated compute time per step in ms"),
        compile_s=(0.0, "seconds by which each process's first forward pass is slower"),
        trials=(3, "number of joins without the frozen parameters, and also with them"),
    )
    join.add_argument(
        "--frozen-mib",
        type=int,
        metavar="N",
        help="MiB of frozen parameters, with small adapters (default 1024, or 0 with --trained-mib)",
    )
    join.add_argument("--layers", type=int, metavar="N", help="layers (default 4, or 64 with --trained-mib)")
    join.add_argument(
        "--link",
        type=number,
        metavar="MBIT",
        help="run each group on a simulated host with a link of this many Mbit/s; requires root",
    )
    for flag in ("--copy-ahead", "--rehearse"):
        join.add_argument(flag, action=argparse.BooleanOptionalAction, help="force this stage on or off")
    join.add_argument(
        "--catch-up", action=argparse.BooleanOptionalAction, help="deprecated, like the setting"
    )

    local = which.add_parser(
        "local", help="what local training (DiLoCo) costs: time, bytes, and pauses when a group is killed"
    )
    _numbers(
        local,
        groups=(2, "replica groups"),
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
        groups=(2, "replica groups"),
        pairs=(5, "pairs of alternating fit() runs"),
        steps=(300, "steps per fit() run"),
    )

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
        groups=(3, "replica groups"),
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
    _numbers(gpu, groups=(2, "replica groups, 2 to 4"), steps=(50, "steps to be timed"))

    for each in which.choices.values():
        each.add_argument("--json", action="store_true", help="print one JSON object and nothing else")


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


def systems(text: str) -> list[str]:
    """Parse the comma-separated names of the systems to compare."""
    found = text.split(",")
    if not set(found) <= set(SYSTEMS) or len(set(found)) < len(found):
        raise argparse.ArgumentTypeError(
            f"choose from {', '.join(SYSTEMS)}, and name each system only once; got {text!r}"
        )
    return found


def sizes(text: str) -> list[int]:
    """Parse comma-separated sizes in MiB."""
    found = [int(word) for word in text.split(",")]
    if not all(1 <= size <= 1 << 20 for size in found):
        raise ValueError(text)
    return found


def run(args: argparse.Namespace) -> int:
    """Run the chosen benchmark and print its results."""
    for name, least in _LEAST.items():
        value = getattr(args, name, None)
        least -= (args.benchmark, name) == ("goodput", "groups")
        if value is not None and value < least:
            raise ConfigError(f"--{name.replace('_', '-')} {value}: must be at least {least}")
    # Treat SIGTERM like Ctrl-C, so that the benchmark stops the etcd and the processes that it started.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    benchmark = importlib.import_module(f"ftkit.lab.bench.{args.benchmark}")
    progress = (lambda _: None) if args.json else partial(print, file=sys.stderr)
    result = {"bench": args.benchmark, **benchmark.measure(args, progress)}
    if args.json:
        print(json.dumps(result))
    else:
        from ftkit.lab.bench.figures import as_text

        print(as_text(result))
    return int(any("error" in row for row in (*result.get("rows", ()), *result.get("faults", ()))))
