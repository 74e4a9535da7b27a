"""Run one node of a job, and exit with a code that tells a scheduler whether to start it again.

Use this command in place of python or torchrun under Slurm, Kubernetes or systemd. It starts a replica's
ranks on this node, and stops all ranks on all nodes of the replica if one of them fails. After SIGTERM, the
replica leaves the job at its next step boundary, and the command waits for that until the scheduler kills it.

The command takes torchrun's flags. If no etcd is set, such a command line runs one job with an embedded etcd,
also in each task of a Slurm array.

By default, restarts are left to the scheduler. With --replicas-per-node, --max-restarts or --standby, the
command itself restarts a failed replica while the node's other replicas train, and exits when all have ended.
A replica on several nodes restarts on all of them, and waits for a host to take the place of a node that is
lost.

Under Slurm and in an indexed Kubernetes Job, the scheduler's variables give the replica's name (trainer-0,
trainer-1, ...), the node's rank and the first node's address. Elsewhere, set FTKIT_REPLICA_INDEX or pass
--replica-id, and for several nodes also pass --node-rank and --master-addr.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import signal
import sys
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from ftkit.cli import torchrun
from ftkit.cli.connect import CONNECTION
from ftkit.cli.launch import (
    COMMON,
    STANDBY_DELAY_S,
    add_program,
    add_standby,
    add_time_limits,
    status_command,
)
from ftkit.cli.torchrun import Form
from ftkit.cloud_notices import read_notices
from ftkit.config import (
    FIELDS,
    REPLICA_INDEX,
    STATUS_PIPE,
    Settings,
    argument,
    as_variables,
    child_environment,
    is_set,
)
from ftkit.config import add_arguments as add_settings
from ftkit.config.addresses import is_this_host
from ftkit.config.environment import cleaned
from ftkit.config.run import DERIVED_NAME, LAUNCH_TIME, RUN_TIME, STANDALONE, run_of
from ftkit.config.secrecy import without_secrets
from ftkit.config.settings import given
from ftkit.config.token import host_token, missing_token, require_token
from ftkit.config.torchft import follow_lighthouse, with_torchft
from ftkit.config.values import (
    DEFAULT_PORT,
    EMBEDDED,
    USUAL_PLACE,
    is_loopback,
    read_bool,
    whole,
)
from ftkit.errors import ConfigError
from ftkit.etcd.ports import is_free
from ftkit.launcher.embedded import embedded_etcd, has_local_etcd, with_etcd
from ftkit.launcher.links import Access, Rendezvous, first_place
from ftkit.launcher.messages import VERSION
from ftkit.launcher.output import Console
from ftkit.launcher.placement import Placement, find_placement
from ftkit.launcher.places import Places
from ftkit.launcher.refusal import Names
from ftkit.launcher.spec import LaunchSpec, group_environment
from ftkit.launcher.supervision import Launcher, launch_context

EXAMPLES = """\
examples:
  in place of torchrun, on one machine:
    ftkit run --standalone --nproc-per-node gpu --max-restarts 10 --checkpoint-dir saved train.py
  one node with 8 GPUs, in a task of a Slurm array or a pod of an indexed Job:
    ftkit run --nproc-per-node 8 -- train.py --lr 0.1
  the same node with one replica per GPU, each of which restarts on its own:
    ftkit run --replicas-per-node 8 --standby -- train.py --lr 0.1
  two nodes per replica under Slurm:
    srun --ntasks-per-node=1 ftkit run --nnodes 2 --nproc-per-node 8 -- train.py
  one replica on eight nodes that restarts in place, with a ninth node as a spare:
    srun --nodes=9 --ntasks-per-node=1 ftkit run --nnodes 8 --nproc-per-node 8 --standby -- train.py
  the second of two nodes, without a scheduler:
    ftkit run --replica-id trainer-0 --nnodes 2 --node-rank 1 --master-addr 10.0.0.5 -- train.py

exit code, the same on all nodes of a replica that ends as a whole:
  0      the script has finished                              do not restart
  2      wrong setting or model, or failed final checkpoint   do not restart
  75     the replica has left after SIGTERM or `ftkit drain`  restart
  76     this node is broken                                  restart on another host
  other  a rank has crashed or hung (128 + n for signal n)    restart
"""

_OF_THE_GROUP = ("replica_id", "master_addr", "master_port")
_PASSED_ON = tuple(
    field.name
    for field in FIELDS
    if field.name not in (*_OF_THE_GROUP, "group_rank", "group_world_size", "token")
)
"""The settings that `ftkit run` accepts as flags and passes unchanged to the ranks.

The job's secret `token` is excluded, because `ps` would show the value of its flag.
"""
_PORTS = range(20_000, 30_000)
"""The candidates for the default port on which a group's first node listens for the other nodes.

The range lies below the kernel's ephemeral ports and Kubernetes' node ports, to avoid collisions.
"""
_FROM_SLURM = b"slurm\n"
"""The mark on the key that a node with Slurm's variables offers to a first node without them."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit run`."""
    parser.usage = "ftkit run [options] [--] train.py [arguments]"
    add = parser.add_argument
    text = "ranks on each node, or gpu, cpu or auto; they receive torchrun's variables (default: one process)"
    add("--nproc-per-node", type=argument(torchrun.read_ranks_per_node), metavar="M", help=text)
    text = "nodes per replica; every N consecutive tasks of the scheduler form a replica (default: 1)"
    add("--nnodes", type=argument(torchrun.read_nodes), metavar="N", help=text)
    text = "rank of this node in its replica (default: from the scheduler)"
    add("--node-rank", type=argument(whole(0)), metavar="R", help=text)
    text = (
        "shell command that runs before each start of the ranks; if it fails or takes longer than --timeout, "
        "this node exits with code 76 (default: no check)"
    )
    add("--health-check", type=_command, metavar="COMMAND", help=text)
    text = (
        "watch this provider's instance metadata, and leave in time after a preemption notice (default: off)"
    )
    add("--notices", type=argument(read_notices), metavar="{aws,azure,gcp,gcp:SECONDS}", help=text)
    add_settings(parser, COMMON)
    add("--torchft", action="store_true", help="make `import torchft` give ftkit in the script")
    restarts = parser.add_argument_group(
        "restarts in place",
        "Each of these flags makes the command restart failed replicas.",
    )
    text = "divide the node's ranks and GPUs among R replicas (default for --nproc-per-node: R)"
    restarts.add_argument("--replicas-per-node", type=argument(whole(1)), metavar="R", help=text)
    text = f"restarts per replica without progress; -1: no limit (default: {LaunchSpec.max_restarts})"
    restarts.add_argument("--max-restarts", type=argument(whole(-1)), metavar="N", help=text)
    add_standby(restarts)
    add_time_limits(parser.add_argument_group("time limits"))
    add_program(parser)
    torchrun.add_flags(parser)
    about = (
        "The defaults come from the scheduler. --master-addr is the address of the replica's first node.\n"
        "The default --master-port is derived from the names of the job, the run and the replica."
    )
    add_settings(parser, _OF_THE_GROUP, title="settings of the replica", about=about)
    about = "These settings are validated, and passed to every rank as environment variables."
    add_settings(parser, [n for n in _PASSED_ON if n not in COMMON], title="other settings", about=about)


def respell(words: Sequence[str]) -> tuple[list[str], Form]:
    """Return the command's arguments as its parser takes them, and the form that they had."""
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    return torchrun.respell(parser, words, child_environment())


def run(args: argparse.Namespace) -> int:
    """Run this node's ranks, and return the exit code for the scheduler."""
    say = partial(Console(sys.stderr, colour=False, width=0).line, "ftkit")
    follow_lighthouse(args)
    for remark in torchrun.translate(args):
        say(remark)
    with contextlib.ExitStack() as stack:
        if args.is_dynamic and args.is_host is None:
            group = f"{given('job', vars(args))}\n{args.rdzv_id}"
            args.is_host = stack.enter_context(first_place(args.master_addr, args.master_port, group))
        return _run_node(args, say)


def _run_node(args: argparse.Namespace, say: Callable[[str], None]) -> int:
    # The variables of an enclosing `ftkit launch` would give every restart a run of its own.
    environ = {
        k: v for k, v in child_environment().items() if k not in (STATUS_PIPE, LAUNCH_TIME, DERIVED_NAME)
    }
    environ |= as_variables({name: getattr(args, name) for name in _PASSED_ON})
    environ |= with_torchft(environ) if args.torchft else {}
    in_place = any(flag is not None for flag in (args.replicas_per_node, args.max_restarts, args.standby))
    if args.rdzv_id:
        environ["TORCHELASTIC_RUN_ID"] = args.rdzv_id
    place = _placement(args, environ, in_place)
    has_spares = _has_spares(args, place, in_place)
    node = _own_node(args, place, has_spares)
    settings = _settings(args, place, has_spares)
    spec = _spec(args, settings, place, environ, node=node, in_place=in_place, has_spares=has_spares)
    rendezvous = _rendezvous(args, settings, place, spec) if spec.nodes > 1 else None
    require_token(settings)
    if rendezvous is not None and not settings.token:
        _require_one_host(settings.master_addr or "", environ, say)
    nproc = spec.num_groups * spec.num_ranks
    where = (
        f" on node {node} of {spec.nodes}" if spec.nodes > 1 and not (has_spares or args.is_dynamic) else ""
    )
    names = ", ".join(spec.replica_ids())
    say(f"job {settings.job}: starting {nproc} rank(s) of {names}{where}: {without_secrets(spec.argv)}")
    if (gpus := len(environ.get("CUDA_VISIBLE_DEVICES", "").split(","))) > nproc and place.shares_host:
        say(
            f"this task starts {nproc} rank(s) but sees {gpus} GPUs, so the tasks of this node may all "
            "use the same GPU; give each task its own with srun --gpus-per-task=1 "
            "--gres-flags=allow-task-sharing, or start one task per node with --replicas-per-node"
        )
    if settings.embedded and "SLURM_ARRAY_TASK_ID" in environ and not args.standalone:
        say("this task of the array is a job of its own; pass --etcd if the tasks are replicas of one job")
    if spec.logs is not None and spec.logs.folder is not None:
        say(f"the ranks' log files are in {spec.logs.folder}")
    if not (spec.run_id or settings.embedded) and "KUBERNETES_SERVICE_HOST" in environ:
        say(
            "FTKIT_RUN_ID is empty, so this job will not train if a job of the same name has already "
            "finished; set FTKIT_RUN_ID to a new value for each run"
        )
    with launch_context(settings, environ, say) as context, contextlib.ExitStack() as stack:
        if settings.embedded and node == 0:  # Only the keeper needs etcd, and it runs on this node.
            url = stack.enter_context(embedded_etcd(context.folder, say))
            environ = with_etcd(environ, url)
            if is_set("etcd") and given("etcd", {}) != EMBEDDED and not args.etcd:
                say("--standalone ignores the etcd that a variable names; remove the flag to use it")
            say(f"this job has an etcd of its own; check its status with: {status_command(settings, url)}")
        elif (node == 0 or has_spares) and not settings.alone:
            context.pipe.probe_etcd(settings)
            if args.standalone:
                why = "a flag names one" if _has_no_peers(args) else "this replica is named or expects peers"
                say(f"--standalone starts no etcd, because {why}")
            elif not _sets_etcd(args) and is_free(DEFAULT_PORT):
                say("no etcd is set; pass --etcd, or --standalone if this command is the whole job")
            elif not _sets_etcd(args):
                say(f"no etcd is set, so this replica joins job {settings.job} in the etcd at {USUAL_PLACE}")
        shared = group_environment(environ, settings.replica_id, place.index, settings.expected_replicas)
        shared |= as_variables({"expected_replicas": settings.expected_replicas})
        shared[STATUS_PIPE] = context.pipe.path
        shared[RUN_TIME] = str(time.time())
        if not (_is_named(args) or _expects_peers(args)):
            shared[DERIVED_NAME] = STANDALONE if args.standalone else "1"
        if nproc > 1:  # Otherwise each rank starts one thread per core.
            shared.setdefault("OMP_NUM_THREADS", "1")
        is_lone = spec.restarts_across_nodes and (settings.expected_replicas or 1) == 1
        if is_lone and settings.progress_timeout is None:
            say("a job with one replica has no peer that notices a hang; set --progress-timeout")
        places = Places(settings, spec.run_id, spec.nodes) if has_spares else None
        console = Console(sys.stdout, colour=False, width=spec.label_width)
        return Launcher(context, spec, shared, console, rendezvous, places).run()


def _require_one_host(first_host: str, environ: Mapping[str, str], say: Callable[[str], None]) -> None:
    """Refuse a group without a token that is known to span hosts. Anyone could pose as one of its nodes."""
    if not is_this_host(first_host):
        raise missing_token(f"the replica's first node, {first_host}, is not this host")
    if environ.get("SLURM_STEP_NUM_NODES", "1") != "1":
        raise missing_token("srun has started this command on several hosts")
    if not is_loopback(first_host):
        say("FTKIT_TOKEN is not set, so only nodes on this host can join this replica")


def _command(text: str) -> str:
    if not text.strip():
        raise argparse.ArgumentTypeError("the command is empty")
    return text


def _is_given(args: argparse.Namespace, name: str) -> bool:
    return getattr(args, name) is not None or is_set(name)


def _sets_etcd(args: argparse.Namespace) -> bool:
    """Return whether an etcd is set for this command. A variable may come from the user's profile."""
    names = [name for name in CONNECTION if name != "job"]
    if _has_no_peers(args) and not any(getattr(args, name) is not None for name in names):
        return False
    return any(_is_given(args, name) for name in names)


def _has_no_peers(args: argparse.Namespace) -> bool:
    return args.standalone and not (_is_named(args) or _expects_peers(args))


def _is_named(args: argparse.Namespace) -> bool:
    """Return whether the user, rather than a scheduler, has given this replica a name or a number."""
    return _is_given(args, "replica_id") or REPLICA_INDEX in child_environment()


def _expects_peers(args: argparse.Namespace) -> bool:
    counts = (int(given(name, vars(args)) or 1) for name in ("min_replicas", "expected_replicas"))
    return max(counts) > (args.replicas_per_node or 1)


def _placement(args: argparse.Namespace, environ: Mapping[str, str], in_place: bool) -> Placement:
    if args.standalone and not _sets_etcd(args):  # The tasks of a scheduler are then separate jobs.
        return Placement()
    nodes = args.nnodes or (1 if in_place else None)
    has_rank = args.is_dynamic or args.node_rank is not None
    find = partial(find_placement, nodes=nodes, restarts=in_place, has_rank=has_rank)
    # The tasks of an array are a sweep, as under torchrun, unless the command says that they belong together.
    single = find({k: v for k, v in cleaned(environ).items() if not k.startswith("SLURM_ARRAY_")})
    names_job = _sets_etcd(args) or _is_given(args, "job")
    needs_no_etcd = read_bool(given("alone", vars(args)) or 0)
    is_sweep = not (names_job or needs_no_etcd or single.has_spares) and _is_whole_job(args, single)
    return single if is_sweep else find(cleaned(environ))


def _is_whole_job(args: argparse.Namespace, place: Placement) -> bool:
    """Return whether this is torchrun's kind of job. With an etcd of its own, a replica would train apart."""
    expects_peers = _expects_peers(args)
    if args.standalone and expects_peers and not _sets_etcd(args):
        raise ConfigError(
            "--standalone starts an etcd that no other host reaches, but the job expects further replicas; "
            "pass --etcd"
        )
    # The pods of an indexed Job are numbered even if they form one group.
    is_numbered = (place.num_groups or 1) > 1 or (
        place.index is not None and (place.index > 0 or not args.master_addr)
    )
    return args.standalone or not (args.form is Form.FTKIT or expects_peers or _is_named(args) or is_numbered)


def _has_spares(args: argparse.Namespace, place: Placement, in_place: bool) -> bool:
    """Return whether the hosts of the group take their node ranks from etcd, or raise ConfigError."""
    is_unnumbered = in_place and (args.nnodes or 1) > 1 and place.node is None and args.node_rank is None
    if args.is_dynamic and not place.has_spares:
        return False
    if (place.has_spares or is_unnumbered) and (args.node_rank is not None or args.master_addr):
        raise ConfigError(
            "give both --node-rank and --master-addr to a replica without spare hosts, and neither to a "
            "replica with them, whose hosts find their ranks and the first node through etcd"
        )
    return place.has_spares or is_unnumbered


def _own_node(args: argparse.Namespace, place: Placement, has_spares: bool) -> int | None:
    """Return this node's rank, or with spares its preferred one. Raise ConfigError if it is invalid."""
    if has_spares:
        return place.node
    nodes = args.nnodes or 1
    node = place.node if args.node_rank is None else args.node_rank
    if args.is_dynamic:
        node = 0 if args.is_host else node or 1
    if node is None and nodes > 1:
        raise ConfigError(f"--nnodes {nodes} needs --node-rank outside of Slurm and indexed Kubernetes Jobs")
    if node is not None and node >= nodes:
        raise ConfigError(f"--node-rank {node} must be less than --nnodes {nodes}")
    return node or 0


def _settings(args: argparse.Namespace, place: Placement, has_spares: bool) -> Settings:
    """Return the validated settings. The scheduler's values apply only where the user has given none."""
    per_node = args.replicas_per_node
    is_whole_job = _is_whole_job(args, place)
    may_embed = is_whole_job and not (
        has_spares or _sets_etcd(args) or read_bool(given("alone", vars(args)) or 0)
    )
    # Only a job's name keeps it apart from the other jobs in a server that happens to run on this host.
    may_share = _is_given(args, "job") and not args.standalone
    found = {
        "etcd": EMBEDDED if may_embed and not (may_share and has_local_etcd()) else None,
        "replica_id": place.replica_id or ("trainer-0" if is_whole_job and (args.nnodes or 1) > 1 else None),
        "master_addr": place.first_host,
        "expected_replicas": place.num_groups * (per_node or 1) if place.num_groups else per_node,
    }
    unset = [name for name in found if not _is_given(args, name) or (name == "etcd" and may_embed)]
    # RANK and WORLD_SIZE in this command's own environment do not apply to its ranks.
    settings = Settings.from_arguments(args, group_rank=0, group_world_size=1, **{n: found[n] for n in unset})
    if settings.embedded and not (may_embed or args.standalone):
        raise ConfigError(
            "the etcd address `embedded` is only valid for `ftkit launch`; set FTKIT_ETCD to the URL of an "
            "etcd that all replicas can reach, or pass --standalone"
        )
    if (args.nnodes or 1) > 1 and found["replica_id"] is None and "replica_id" in unset:
        raise ConfigError(
            f"--nnodes {args.nnodes} needs --replica-id, with the same name on all nodes of the replica"
        )
    return settings


def _spec(
    args: argparse.Namespace,
    settings: Settings,
    place: Placement,
    environ: Mapping[str, str],
    *,
    node: int | None,
    in_place: bool,
    has_spares: bool,
) -> LaunchSpec:
    """Describe the replica groups of this command, or raise ConfigError."""
    count = args.replicas_per_node or 1
    name = settings.replica_id
    nodes = args.nnodes or 1
    nproc = args.nproc_per_node or count
    most = LaunchSpec.max_restarts if args.max_restarts is None else args.max_restarts
    if nodes > 1 and args.replicas_per_node:
        raise ConfigError(f"--nnodes {nodes} cannot be combined with --replicas-per-node")
    if args.master_port and count > 1:
        raise ConfigError("--master-port cannot be combined with --replicas-per-node")
    if settings.alone and in_place:
        raise ConfigError(
            "standalone mode cannot be combined with --replicas-per-node, --max-restarts or --standby; "
            "replace --alone with --standalone"
        )
    if nproc % count:
        raise ConfigError(f"--nproc-per-node {nproc} is not a multiple of --replicas-per-node {count}")
    # The groups are trainer-0, trainer-1, ... across all nodes, if the nodes are numbered and not named.
    is_numbered = place.index is not None and name == place.replica_id
    names = (name,) if count == 1 else tuple(f"{name}-{i}" for i in range(count))
    # An empty CUDA_VISIBLE_DEVICES hides all GPUs, so there are none to divide.
    divides_gpus = count > 1 and environ.get("CUDA_VISIBLE_DEVICES") != ""
    is_torchrun = args.form is Form.TORCHRUN or settings.embedded
    is_whole_job = _is_whole_job(args, place) and not has_spares
    has_ranks = is_torchrun or args.nproc_per_node or args.replicas_per_node or nodes > 1
    has_network = _is_given(args, "bind") or settings.address_rule.gloo
    usual_signals = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
    return LaunchSpec(
        argv=torchrun.program(args, environ),
        num_groups=count,
        nproc=nproc // count if has_ranks else None,
        names=() if is_numbered else names,
        first_index=place.index and place.index * count,
        is_scheduled=True,
        in_place=in_place,
        nodes=nodes,
        node=node,
        first_host=settings.master_addr if settings.master_addr and nodes > 1 else LaunchSpec.first_host,
        run_id=run_of(cleaned(environ), settings.run_id).id,
        has_spares=has_spares,
        health_check=args.health_check,
        notices=args.notices,
        devices_per_group=nproc // count if divides_gpus else 0,
        max_restarts=most if in_place else 0,
        restart_delay_s=LaunchSpec.restart_delay_s if args.standby is None else STANDBY_DELAY_S,
        restarts_healthy_at_once=True,
        setup_timeout_s=args.setup_timeout,
        exit_timeout_s=args.exit_timeout,
        # A scheduler enforces its own, shorter deadline.
        grace_s=args.exit_timeout if args.shutdown_timeout is None else args.shutdown_timeout,
        standby=args.standby,
        signals=tuple(number for number in args.signals_to_handle or () if number not in usual_signals),
        port=args.master_port if in_place or args.standalone else settings.master_port,
        binds_to_links=(is_torchrun or is_whole_job) and not (has_network or _sets_etcd(args)),
        role=(args.role or "default") if is_torchrun else None,
        logs=torchrun.rank_logs(args, environ),
    )


def _rendezvous(
    args: argparse.Namespace, settings: Settings, place: Placement, spec: LaunchSpec
) -> Rendezvous:
    """Return the ports and keys with which the group's nodes connect to node 0, or raise ConfigError."""
    if settings.master_addr is None and not spec.has_spares:
        raise ConfigError(
            "the address of the replica's first node is unknown: pass --master-addr. Under Slurm, you can "
            "start one task per node instead, and in Kubernetes you can give the pods a subdomain"
        )
    own = offered = _access(settings, spec.run_id, settings.replica_id)
    if place.is_apart:
        # A batch script may start the other nodes through ssh. Two Slurm jobs still refuse each other,
        # because each offers the marked key and admits the unmarked one.
        run_id = run_of({"TORCHELASTIC_RUN_ID": args.rdzv_id or ""}, settings.run_id).id
        admitted = _access(settings, run_id, settings.replica_id if _is_named(args) else "trainer-0")
        offered = _from_slurm(admitted)
    else:
        admitted = _from_slurm(own)
    return Rendezvous(
        own=own,
        admitted=admitted,
        offered=offered,
        is_local=_is_given(args, "bind") and is_loopback(settings.bind),
        silence_s=settings.lease_ttl if spec.in_place else math.inf,
        assignable=range(1, spec.nodes if args.is_dynamic else 0),
    )


def _access(settings: Settings, run_id: str, replica_id: str) -> Access:
    # Groups whose first nodes share a host need different ports, and must never join each other.
    group = f"{settings.job}\n{run_id}\n{replica_id}\n".encode()
    port = settings.master_port or _PORTS[zlib.crc32(group) % len(_PORTS)]
    key = group + f"{VERSION}\n{settings.token or host_token()}".encode()
    return Access(port, key, Names(settings.job, run_id, replica_id))


def _from_slurm(access: Access) -> Access:
    """Mark an access as that of a node with Slurm's variables, whose run is not the one in the key."""
    names = access.names._replace(run_id=_FROM_SLURM.decode() + access.names.run_id)
    return access._replace(key=_FROM_SLURM + access.key, names=names)
