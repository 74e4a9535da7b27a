"""Run replicas as local processes and keep them running.

Each replica (trainer-0, trainer-1, ...) is one full copy of the model. It runs as one process or, with
--nproc-per-group, as several ranks that receive torchrun's environment variables. A replica that fails is
restarted with exponential backoff. Exit code 0 means that the replica is done, and exit code 2 (an invalid
setting, a different model, a replica id that is in use) is never restarted. SIGTERM or Ctrl-C asks all
replicas to leave at a step boundary, and a second signal kills them. No process outlives the launcher.

The launcher reports what the replicas are waiting for, when the first quorum (the agreed set of replicas that
train together) has formed, and when a failed replica is training again.

Each rank receives its replica's name in FTKIT_REPLICA_ID and its replica's index in FTKIT_REPLICA_INDEX. The
index counts up from --first-index and stays the same after a restart, so use it to choose files. For seeds,
use manager.seed().
"""

from __future__ import annotations

import argparse
import contextlib
import math
import shlex
import sys
import time
from functools import partial
from pathlib import Path

from ftkit.cli.connect import CONNECTION, names_etcd
from ftkit.config import FIELDS, STATUS_PIPE, Settings, argument, as_variables, child_environment, is_set
from ftkit.config import add_arguments as add_settings
from ftkit.config.run import LAUNCH_TIME
from ftkit.config.secrecy import without_secrets
from ftkit.config.token import require_token
from ftkit.config.torchft import follow_lighthouse, with_torchft
from ftkit.config.values import EMBEDDED, USUAL_PLACE, read_name, seconds, whole
from ftkit.errors import ConfigError
from ftkit.launcher.embedded import embedded_etcd, with_etcd
from ftkit.launcher.gpus import SHARING, need_gpus
from ftkit.launcher.output import Console
from ftkit.launcher.restarts import EARLY_RESTARTS
from ftkit.launcher.spec import LaunchSpec, command_line, shares_gpu
from ftkit.launcher.supervision import Launcher, launch_context

EXAMPLES = """\
examples:
  two replicas of one process, with an etcd of their own:
    ftkit launch --groups 2 -- train.py --lr 0.1
  four replicas of two ranks each (FSDP inside the replica), on an existing etcd:
    ftkit launch --groups 4 --nproc-per-group 2 --etcd http://10.0.0.1:2379 --job llm-7 -- -m my.train
  two machines, two replicas each; on the second one (the first one omits --first-index):
    ftkit launch --groups 2 --first-index 2 --expected-replicas 4 --etcd http://10.0.0.1:2379 -- train.py
  time out a lost machine after 3 s and a stuck collective after 20 s:
    ftkit launch --groups 2 --lease-ttl 3 --timeout 20 -- train.py
  restart a failed replica without importing torch and transformers again:
    ftkit launch --groups 2 --standby transformers -- train.py
  keep each replica's output in a file:
    ftkit launch --groups 2 --log-dir logs -- train.py

exit code: 0 if all replicas succeeded, otherwise the code of the first replica that failed (128 + n for
signal n).
"""

STANDBY_DELAY_S = 0.05
_OF_EACH_GROUP = ("replica_id", "group_rank", "group_world_size", "master_addr", "master_port")
COMMON = ("planned_world_size", "expected_replicas", "checkpoint_dir", "etcd", "job", "timeout")
"""The settings that most jobs need. `--help` lists them before the others."""
_FLAGS = (*CONNECTION, "min_replicas", "expected_replicas")
_TRAINERS = tuple(
    field.name for field in FIELDS if field.name not in (*_FLAGS, *_OF_EACH_GROUP) and not field.secret
)
"""The settings that `launch` passes unchanged to the training processes.

Secret settings are excluded: they have no flag, because `ps` would show their values.
"""
_ABOUT_TRAINERS = """\
These settings are passed to every rank as environment variables. They are validated, also against each other,
before anything starts. Arguments in the script, such as Manager(timeout=30), take precedence.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit launch`."""
    parser.usage = "ftkit launch --groups N [options] -- train.py [arguments]"
    add_program(parser)
    add = parser.add_argument
    number = argument(whole(1))
    add("--groups", type=number, required=True, metavar="N", help="number of replicas")
    text = "ranks per replica, which receive torchrun's variables (default: one process without them)"
    add("--nproc-per-group", type=number, metavar="M", help=text)
    text = "give each replica K GPUs of its own through CUDA_VISIBLE_DEVICES (default: unchanged)"
    add("--devices-per-group", type=argument(whole(0)), default=0, metavar="K", help=text)
    add("--log-dir", type=Path, metavar="DIR", help="also write each replica's output to a file")
    add_settings(parser, COMMON)
    add("--torchft", action="store_true", help="make `import torchft` give ftkit in the script")
    ends = parser.add_argument_group("restarts and shutdown")
    most = LaunchSpec.max_restarts
    text = (
        f"restarts per replica without progress, at most {EARLY_RESTARTS} before it has joined the job; -1: "
        f"no limit (default: {most})"
    )
    ends.add_argument("--max-restarts", type=argument(whole(-1)), default=most, metavar="N", help=text)
    add_standby(ends)
    text = (
        f"first restart delay, doubled after each restart (default: {LaunchSpec.restart_delay_s:g} s, "
        f"with --standby {STANDBY_DELAY_S:g} s, but a member's first restart in a row is not delayed)"
    )
    ends.add_argument("--restart-delay", type=argument(seconds()), metavar="S", help=text)
    for flag, default, text in (
        ("--max-restart-delay", LaunchSpec.max_restart_delay_s, "maximum restart delay"),
        ("--healthy-after", LaunchSpec.healthy_after_s, "run time after which the restart delay is reset"),
        ("--grace", LaunchSpec.grace_s, "time between SIGTERM and SIGKILL when stopping replicas"),
    ):
        text = f"{text} (default: {default:g} s)"
        ends.add_argument(flag, type=argument(seconds()), default=default, metavar="S", help=text)
    add_time_limits(ends)
    text = "drop a rank that fails twice in a row, as long as K ranks remain in the replica (default: M)"
    ends.add_argument("--min-nproc-per-group", type=number, metavar="K", help=text)
    add = parser.add_argument_group("names and output").add_argument
    text = "replicas are PREFIX-0, PREFIX-1 ... (default: trainer)"
    add("--prefix", type=argument(read_name), default="trainer", help=text)
    text = "number of the first replica (default: 0)"
    add("--first-index", type=argument(whole(0)), default=0, metavar="I", help=text)
    add("--no-color", action="store_true", help="no colours in a terminal")
    rest = [name for name in (*_FLAGS, *_TRAINERS) if name not in COMMON]
    add_settings(parser, rest, title="other settings", about=_ABOUT_TRAINERS)


def add_standby(group: argparse._ArgumentGroup) -> None:
    """Declare the flag `--standby`."""
    text = (
        "keep a second process per rank that has imported torch and these comma-separated modules, and "
        "restart the rank in it (default: no standby)"
    )
    group.add_argument("--standby", type=_modules, nargs="?", const=(), metavar="MODULES", help=text)


def add_time_limits(group: argparse._ArgumentGroup) -> None:
    """Declare the flags that limit the script's time outside the job."""
    for flag, default, text in (
        ("--setup-timeout", LaunchSpec.setup_timeout_s, "until its first step, unless it waits for the job"),
        ("--exit-timeout", LaunchSpec.exit_timeout_s, "after it has left the job"),
    ):
        text = f"longest time that the script may run {text}; off: no limit (default: {default:g} s)"
        limit = argument(lambda value: seconds(above=0, or_off=True)(value) or math.inf)
        group.add_argument(flag, type=limit, default=default, metavar="S", help=text)


def _modules(text: str) -> tuple[str, ...]:
    names = tuple(text.split(","))
    if text.endswith(".py") or not all(part.isidentifier() for name in names for part in name.split(".")):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a list of modules such as transformers,datasets; put -- before the script"
        )
    return names


def add_program(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments that name the training script."""
    parser.add_argument(
        "-m", dest="module", nargs=argparse.REMAINDER, default=[], help="launch a Python module"
    )
    parser.add_argument("program", nargs=argparse.REMAINDER, help="train.py, -m module, or any command")


def program(args: argparse.Namespace) -> tuple[str, ...]:
    """Return the command line that starts the user's script. Raise ConfigError if it is invalid."""
    before = args.program or (args.module and ["-m", *args.module])
    if args.after_dashes is not None and before:
        raise ConfigError(
            f"{before[0]} comes before --, where only flags of `ftkit {args.command}` are allowed"
        )
    return command_line(args.after_dashes or before)


def run(args: argparse.Namespace) -> int:
    """Launch the groups and return the exit code after all of them have exited."""
    follow_lighthouse(args)
    default_etcd = None if names_etcd(args) else EMBEDDED
    # RANK and WORLD_SIZE in the launcher's own environment do not apply to the groups.
    settings = Settings.from_arguments(args, etcd=default_etcd, group_rank=0, group_world_size=1)
    spec = _spec(args, settings)
    environ = child_environment()
    environ |= with_torchft(environ) if args.torchft else {}
    need_gpus(environ, spec.num_groups, spec.devices_per_group)
    if spec.log_dir is not None:
        spec.log_dir.mkdir(parents=True, exist_ok=True)
    require_token(settings)
    environ.pop(STATUS_PIPE, None)  # Drop the status pipe of an enclosing launch.
    given = {name: getattr(args, name) for name in _TRAINERS} | {"planned_batch": settings.planned_batch}
    if settings.planned_batch is None and args.min_nproc_per_group:  # The flag asks for smaller batches.
        given["planned_batch"] = False
    expected = settings.expected_replicas or spec.num_groups
    environ |= as_variables({**given, "min_replicas": settings.min_replicas, "expected_replicas": expected})
    colour = sys.stdout.isatty() and not args.no_color and not environ.get("NO_COLOR")
    console = Console(sys.stdout, colour=colour, width=spec.label_width)
    say = partial(Console(sys.stderr, colour=False, width=spec.label_width).line, "ftkit")
    with launch_context(settings, environ, say) as context, contextlib.ExitStack() as stack:
        if settings.embedded:
            why = " (neither --etcd nor FTKIT_ETCD nor ETCDCTL_ENDPOINTS names one)" if default_etcd else ""
            say(f"starting an etcd for this run{why}")
            url = stack.enter_context(embedded_etcd(context.folder, say))
            environ = with_etcd(environ, url) | {"FTKIT_JOB": settings.job}
        else:
            url = ",".join(settings.etcd)
            environ |= as_variables({name: getattr(settings, name) for name in CONNECTION})
            context.pipe.probe_etcd(settings)
        say(f"job {settings.job} on {url}; check its status with: {status_command(settings, url)}")
        groups = f"{spec.num_groups} replicas" if spec.num_groups > 1 else "1 replica"
        say(f"starting {groups} of {spec.num_ranks} rank(s): {without_secrets(spec.argv)}")
        if shares_gpu(spec, environ):
            say(SHARING)
        own = {LAUNCH_TIME: str(time.time()), STATUS_PIPE: context.pipe.path}
        return Launcher(context, spec, environ | own, console).run()


def _spec(args: argparse.Namespace, settings: Settings) -> LaunchSpec:
    """Build the launch specification from the flags, or raise ConfigError."""
    delay_s = LaunchSpec.restart_delay_s if args.standby is None else STANDBY_DELAY_S
    spec = LaunchSpec(
        argv=program(args),
        num_groups=args.groups,
        nproc=args.nproc_per_group,
        min_nproc=args.min_nproc_per_group,
        prefix=args.prefix,
        first_index=args.first_index,
        devices_per_group=args.devices_per_group,
        max_restarts=args.max_restarts,
        restart_delay_s=delay_s if args.restart_delay is None else args.restart_delay,
        restarts_healthy_at_once=args.restart_delay is None,
        max_restart_delay_s=args.max_restart_delay,
        healthy_after_s=args.healthy_after,
        setup_timeout_s=args.setup_timeout,
        exit_timeout_s=args.exit_timeout,
        grace_s=args.grace,
        log_dir=args.log_dir,
        standby=args.standby,
    )
    if settings.alone:
        raise ConfigError(
            "standalone mode cannot be launched, because the replicas would not train together: run "
            "the script directly with python or torchrun, or unset FTKIT_ALONE"
        )
    if settings.embedded and settings.min_replicas > spec.num_groups:
        raise ConfigError(
            f"--min-replicas {settings.min_replicas} with --groups {spec.num_groups} and an embedded "
            "etcd: no step could ever commit; lower --min-replicas, raise --groups, or use a shared etcd"
        )
    return spec


def status_command(settings: Settings, url: str) -> str:
    """Return the `ftkit status` command line for this job. It never includes the password."""
    words = ["ftkit", "status"]
    if url != USUAL_PLACE or is_set("etcd"):  # A flag of the launch may have overridden the variable.
        words += ["--etcd", url]
    if not settings.embedded:
        certificates = {name: getattr(settings, name) for name in ("etcd_ca_cert", "etcd_cert", "etcd_key")}
        for name, path in certificates.items():
            words += [] if path is None else [f"--{name.replace('_', '-')}", path]
    if settings.job != "default" or is_set("job"):
        words += ["--job", settings.job]
    return shlex.join(words)
