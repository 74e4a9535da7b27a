"""Read torchrun's flags for `ftkit run`."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
from pathlib import Path
from urllib.parse import quote, urlsplit

from ftkit.config import argument
from ftkit.config.values import read_bool, read_host, seconds, whole
from ftkit.errors import ConfigError
from ftkit.launcher.rank_logs import PREFIX, RankLogs, read_streams
from ftkit.launcher.spec import command_line

_SHARED = ("nnodes", "nproc-per-node", "node-rank", "master-addr", "master-port", "max-restarts")
"""The flags of torchrun that `ftkit run` declares itself."""
_REFUSED = {
    "event-log-handler": "read the job's events with `ftkit report`, or export them with --otel",
    "logs-specs": "choose the files with --log-dir, --redirects and --tee",
    "duplicate-stdout-filters": "pass --tee 1 --log-dir DIR, and search the files stdout.log with grep",
    "duplicate-stderr-filters": "pass --tee 2 --log-dir DIR, and search the files stderr.log with grep",
    "numa-binding": "start a shell script that chooses a NUMA node by LOCAL_RANK, and runs `exec numactl "
    "--cpunodebind=NODE python train.py`",
    "virtual-local-rank": "select the device by LOCAL_RANK, or give each GPU a replica of its own with "
    "--replicas-per-node",
    "print-completion": "read the flags in `ftkit run --help`",
}
"""The flags that cannot apply, with the way to get their effect."""
_DEFAULT_PORT = 29400


class Form(Enum):
    """The launcher for which a command line was written."""

    FTKIT = auto()
    """It has `--` before the script, and only ftkit's own flags."""
    EITHER = auto()
    TORCHRUN = auto()
    """It has a flag or a spelling that only torchrun's users write."""


def add_flags(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """Declare and return the flags that `ftkit run` has only for torchrun's sake."""
    about = "Underscores and abbreviations work as under torchrun. docs/launching.md lists the differences."
    group = parser.add_argument_group("torchrun's flags", about)
    add = group.add_argument
    streams = argument(read_streams)
    add(
        "--standalone",
        action="store_true",
        help="run a job without peers on this host, with an embedded etcd unless --etcd is passed",
    )
    add(
        "--rdzv-backend", metavar="NAME", help="static, or c10d, with which the first node numbers the others"
    )
    add("--rdzv-endpoint", metavar="HOST:PORT", help="where the replica's first node listens")
    add("--rdzv-id", metavar="ID", help="name of the run, unless --run-id or Slurm gives one")
    add("--rdzv-conf", metavar="KEY=VALUE,...", help="is_host, join_timeout and timeout")
    add("--local-addr", type=argument(read_host), metavar="HOST", help="the same as --bind")
    add(
        "--log-dir",
        type=Path,
        metavar="DIR",
        help="folder for --redirects and --tee (default: a temporary one)",
    )
    add(
        "-r",
        "--redirects",
        type=streams,
        metavar="N",
        help="write stdout (1), stderr (2) or both (3) to files",
    )
    add("-t", "--tee", type=streams, metavar="N", help="write these streams to files, and show them too")
    add(
        "--local-ranks-filter",
        type=argument(_ranks),
        metavar="R,...",
        help="show the output of only these ranks",
    )
    add("--role", metavar="NAME", help="prefix of the lines of --tee (default: default)")
    add(
        "--log-line-prefix-template",
        metavar="TEXT",
        help="that whole prefix, with ${role_name}, ${local_rank}, ${rank} and ${hostname}",
    )
    add("--module", dest="is_module", action="store_true", help="the same as -m")
    add("--no-python", action="store_true", help="execute the script itself")
    add("--run-path", action="store_true", help="run the script with Python, whatever its name")
    add(
        "--signals-to-handle",
        type=argument(_signals),
        metavar="SIG,...",
        help="further signals that stop the replica",
    )
    add("--shutdown-timeout", type=argument(seconds()), metavar="S", help="time between SIGTERM and SIGKILL")
    add("--monitor-interval", type=argument(seconds()), help=argparse.SUPPRESS)
    add("--exit-barrier-timeout", type=argument(seconds()), help=argparse.SUPPRESS)
    add("--start-method", choices=["spawn", "fork", "forkserver"], help=argparse.SUPPRESS)
    for name in _REFUSED:
        add(
            f"--{name}",
            action="store_true" if name == "virtual-local-rank" else "store",
            help=argparse.SUPPRESS,
        )
    return group._group_actions


def read_nodes(text: object) -> int:
    """Read the value of `--nnodes`."""
    counts = [whole(1)(part) for part in str(text).split(":", 1)]
    if counts[0] != counts[-1]:
        raise ValueError(
            f"a replica has a fixed size, so write --nnodes {counts[-1]}. To train on while nodes come "
            f"and go, write --nnodes 1 --min-replicas {counts[0]} --max-replicas {counts[-1]} --etcd URL, "
            "which makes each node a replica (docs/tutorial.md ports a script for that)"
        )
    return counts[0]


def read_ranks_per_node(text: object) -> int:
    """Read the value of `--nproc-per-node`. torch counts the devices, in a process that then frees them."""
    if not str(text).isalpha():
        return whole(1)(text)
    code = f"import torch.distributed.run as run; print(run.determine_local_world_size({text!r}))"
    try:
        done = subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, timeout=600, check=False
        )
    except subprocess.TimeoutExpired:
        raise ValueError("torch has not counted the devices within 10 minutes") from None
    if done.returncode:
        why = "".join(done.stderr.splitlines()[-1:])
        raise ValueError(f"torch cannot count such devices ({why}); give a number, gpu, cpu or auto")
    return whole(1)(done.stdout.split()[-1])


def _ranks(text: object) -> frozenset[int]:
    return frozenset(whole(0)(rank) for rank in str(text).split(",") if rank)


def _signals(text: object) -> tuple[signal.Signals, ...]:
    names = str(text).replace(",", " ").split()
    for name in names:
        if name not in signal.Signals.__members__ or name in ("SIGKILL", "SIGSTOP", "SIGCHLD"):
            raise ValueError(f"{name} cannot ask for a stop; name signals such as SIGUSR1")
    return tuple(signal.Signals[name] for name in names)


def respell(
    parser: argparse.ArgumentParser, words: Sequence[str], environ: Mapping[str, str]
) -> tuple[list[str], Form]:
    """Return the arguments in ftkit's spelling with `--` before the script, and the form that they had."""
    actions = parser._option_string_actions
    theirs = [flag for action in add_flags(argparse.ArgumentParser()) for flag in action.option_strings]
    names = [*theirs, *(f"--{name}" for name in _SHARED)]
    flags: list[str] = []
    rest = [*words]
    is_torchrun = False
    while rest and rest[0].startswith("-") and rest[0] != "--":
        word = rest.pop(0)
        if word.startswith("-m") and word[2:]:
            rest.insert(0, word[2:].removeprefix("="))
            word = "-m"
        given, equals, value = word.partition("=")
        if given[:2] in theirs and given[2:]:
            given = word[:2]
            equals = "="
            value = word[2:]
        flag = given.replace("_", "-")
        meant = [flag] if flag in actions else [name for name in names if name.startswith(flag)]
        if len(meant) != 1:  # The parser reports the unknown flag.
            return [*flags, word], Form.FTKIT
        (flag,) = meant
        is_torchrun |= flag in theirs or (flag != given and flag in names)
        flag = "--module" if flag == "-m" else flag
        flags.append(flag + equals + value)
        nargs = actions[flag].nargs
        if rest and not equals and (nargs is None or (nargs == "?" and not rest[0].startswith("-"))):
            flags.append(rest.pop(0))
    has_dashes = rest[:1] == ["--"]
    if has_dashes and not is_torchrun:
        return [*flags, *rest], Form.FTKIT
    if not has_dashes and rest[1:2] == ["--"]:  # torchrun's parser drops it too.
        del rest[1]
    defaults = []
    for flag in sorted({*names} - {word.partition("=")[0] for word in flags}):
        value = environ.get(f"PET_{flag[2:].upper().replace('-', '_')}", "")
        if value and (actions[flag].nargs is None or value != "0"):
            defaults.append(f"{flag}={value}" if actions[flag].nargs is None else flag)
    form = Form.TORCHRUN if is_torchrun or defaults else Form.EITHER
    return [*defaults, *flags, "--", *rest[has_dashes:]], form


def translate(args: argparse.Namespace) -> Iterator[str]:
    """Set ftkit's own flags from torchrun's, or raise ConfigError. Yield a remark on each needless flag."""
    for name, advice in _REFUSED.items():
        if getattr(args, name.replace("-", "_")) not in (None, False, "", "null", "default"):
            raise ConfigError(f"--{name} does not apply to `ftkit run`; remove it, and {advice}")
    if args.monitor_interval is not None:
        yield "--monitor-interval has no effect, because ftkit checks the ranks every 0.05 s"
    if args.exit_barrier_timeout is not None:
        yield "--exit-barrier-timeout has no effect; --exit-timeout limits a finished node's wait for others"
    if args.start_method is not None:
        yield "--start-method has no effect, because each rank is a new process; see --standby"
    if args.log_dir and not (args.tee or args.redirects):
        yield "--log-dir gets no output without --tee 3 or --redirects 3"
    if args.log_line_prefix_template and not args.tee:
        yield "--log-line-prefix-template has no effect without --tee"
    if (args.replicas_per_node or 1) > 1 and (args.tee or args.redirects or args.local_ranks_filter):
        raise ConfigError(
            "--tee, --redirects and --local-ranks-filter apply to one replica; with "
            "--replicas-per-node, select the lines by the replica's name, which precedes each"
        )
    if args.local_addr and args.bind:
        raise ConfigError("--local-addr is the same as --bind; remove one of them")
    args.bind = args.bind or args.local_addr
    try:
        yield from _translate_conf(args)
    except ValueError as error:
        raise ConfigError(f"--rdzv-conf: {error}") from None
    yield from _translate_rendezvous(args)


def _translate_conf(args: argparse.Namespace) -> Iterator[str]:
    args.is_host = None
    for item in filter(None, (args.rdzv_conf or "").split(",")):
        key, _, value = (part.strip() for part in item.partition("="))
        if key == "is_host":
            args.is_host = read_bool(value)
        elif key in ("join_timeout", "timeout") and args.quorum_timeout is None:
            args.quorum_timeout = seconds(above=0)(value)
        elif key.endswith("timeout"):
            yield f"{key} in --rdzv-conf has no effect, as the nodes wait --quorum-timeout for each other"
        else:
            raise ValueError(
                f"{key} does not apply, so remove it; --lease-ttl sets after how long a silent node is lost, "
                "and the flags that begin with --etcd configure etcd"
            )


def _translate_rendezvous(args: argparse.Namespace) -> Iterator[str]:
    """Set the first node's address, and `is_dynamic` if that node numbers the others."""
    nodes = args.nnodes or 1
    args.is_dynamic = args.rdzv_backend == "c10d" and bool(args.rdzv_endpoint) and nodes > 1
    if args.standalone and nodes > 1:
        raise ConfigError(
            "--standalone means one node; replace it with --rdzv-backend c10d --rdzv-endpoint HOST"
        )
    if args.rdzv_backend not in (None, "static", "c10d"):
        raise ConfigError(
            f"--rdzv-backend {args.rdzv_backend} does not apply to `ftkit run`; replace it and "
            f"--rdzv-endpoint with --etcd {args.rdzv_endpoint or 'URL'} --max-restarts 10, so that the nodes "
            "find each other through etcd"
        )
    if not args.rdzv_endpoint:
        return
    if nodes == 1 and (args.rdzv_backend == "c10d" or args.standalone):
        yield "--rdzv-endpoint has no effect, because the replica has one node (--nnodes)"
        return
    if args.master_addr or args.master_port:
        yield "--rdzv-endpoint overrides --master-addr and --master-port"
    try:
        url = urlsplit(f"//{args.rdzv_endpoint}")
        args.master_addr = read_host(url.hostname or "")
        args.master_port = _DEFAULT_PORT if url.port is None else url.port or None
    except ValueError:
        raise ConfigError(f"--rdzv-endpoint {args.rdzv_endpoint} is not of the form HOST:PORT") from None


def program(args: argparse.Namespace, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the command line that starts the user's script, or raise ConfigError."""
    words = ["-m"] * args.is_module + args.after_dashes
    if args.is_module and (args.no_python or args.run_path):
        raise ConfigError("-m cannot be combined with --no-python or --run-path")
    is_command = bool(words) and shutil.which(words[0]) is not None
    if words and args.no_python and not args.run_path:
        if not is_command:
            raise ConfigError(
                f"--no-python needs a command or an executable's path, and {words[0]} is neither"
            )
        return tuple(words)
    python = environ.get("PYTHON_EXEC", sys.executable) if args.form is Form.TORCHRUN else sys.executable
    if args.form is Form.TORCHRUN and words and Path(words[0]).exists() and (args.run_path or not is_command):
        return (python, *words)
    first, *rest = command_line(words)
    return (python if first == sys.executable else first, *rest)


def rank_logs(args: argparse.Namespace, environ: Mapping[str, str]) -> RankLogs | None:
    """Create the folder for this run's logs. Return None if no flag asks for files or a filter."""
    has_files = args.tee or args.redirects
    if not (has_files or args.local_ranks_filter):
        return None
    folder = None
    if has_files and str(args.log_dir) != os.devnull:
        root = (args.log_dir or Path(tempfile.gettempdir())).absolute()
        root.mkdir(parents=True, exist_ok=True)
        folder = Path(tempfile.mkdtemp(prefix=f"{quote(args.rdzv_id or 'none', safe='')}_", dir=root))
    return RankLogs(
        folder=folder,
        redirects=args.redirects or {},
        tee=args.tee or {},
        shown=args.local_ranks_filter or frozenset(),
        prefix=args.log_line_prefix_template or environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE", PREFIX),
    )
