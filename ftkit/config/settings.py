"""Resolve all settings of a process once, at startup.

This is the only module that reads settings from the environment, and it never writes the environment.
(`ftkit.groups.torch_nccl` sets the variables that torch's NCCL backend reads.) An explicit argument overrides
the variable, which overrides the default. The module knows the names, types and limits of the settings, but
not how they are used.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import logging
import os
import socket
from collections.abc import Iterable, Mapping
from typing import Any

from ftkit.config import values
from ftkit.config.addresses import GLOO_INTERFACES, AddressRule
from ftkit.config.checks import clashes
from ftkit.config.environment import COMMENT, cleaned, mistakes
from ftkit.config.run import DERIVED_NAME, LAUNCH_TIME, RUN_TIME, resumable, run_of
from ftkit.config.values import Reader
from ftkit.core.hang import SECTION_TIMEOUTS
from ftkit.core.model import Policy, Run
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

STATUS_PIPE = "FTKIT_LAUNCH_NEWS"
"""The environment variable that holds the path of a pipe to `ftkit launch`.

Replicas write status reports to that pipe.
"""
REPLICA_INDEX = "FTKIT_REPLICA_INDEX"
"""The variable in which `ftkit launch` gives each replica group its index, for use by the script."""
KEEPER_AHEAD = "FTKIT_KEEPER_AHEAD"
"""The variable with which a launcher tells `import ftkit` to start the keeper's process."""
DEBUG = "FTKIT_DEBUG"
"""The variable that makes the `ftkit` command show tracebacks and debug logs."""
MOST_PLANNED = 1 << 20
"""The largest plan. Every rank lists all slots of each draw."""
FORCED = "FTKIT_FORCED"
"""The variable with a JSON object of settings that override even the script's arguments; null is the default.

`ftkit check-port` sets it to keep a script away from the user's own job.
"""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Field:
    """The definition of one setting: its names, its parser, its description and its default."""

    name: str
    help: str
    read: Reader
    default: object
    default_text: str
    also: tuple[str, ...]
    secret: bool

    @property
    def variables(self) -> tuple[str, ...]:
        """The environment variables of this setting, in order of precedence."""
        return (f"FTKIT_{self.name.upper()}", *self.also)

    @property
    def flag(self) -> str:
        """The command-line flag of this setting."""
        return "--" + self.name.replace("_", "-")


def _setting(
    help: str, read: Reader, default: object = None, *, shown: str = "", also: str = "", secret: bool = False
) -> Any:
    """Declare one setting, as a field of the `Settings` dataclass.

    `read` is the function that parses the value. Pass None as `default` for a setting that is unset by
    default or is computed from other settings. `shown` describes the default in the help text.
    """
    text = shown or (str(default).lower() if isinstance(default, bool | None) else values.write(default))
    kept = {"help": help, "read": read, "default": default, "default_text": text, "secret": secret}
    return dataclasses.field(repr=not secret, metadata={**kept, "also": tuple(also.split())})


@dataclasses.dataclass(frozen=True, kw_only=True, slots=True)
class Settings:
    """The resolved and validated settings of one process.

    Create them with `Settings.resolve`. All times are in seconds.
    """

    etcd: tuple[str, ...] = _setting(
        "comma-separated client URLs of etcd; `embedded` starts an etcd on this host",
        values.read_endpoints,
        (values.USUAL_PLACE.removeprefix("http://"),),
        shown=values.USUAL_PLACE,
        also="ETCDCTL_ENDPOINTS",
    )
    etcd_ca_cert: str | None = _setting(
        "file of the CA certificate with which etcd's certificate is verified",
        values.read_file,
        also="ETCDCTL_CACERT",
    )
    etcd_cert: str | None = _setting("file of the client certificate", values.read_file, also="ETCDCTL_CERT")
    etcd_key: str | None = _setting(
        "file of the client certificate's key", values.read_file, also="ETCDCTL_KEY"
    )
    etcd_user: str | None = _setting(
        "`user:password` for etcd, or `user` alone with the password in `ETCDCTL_PASSWORD`; prefer the "
        "variable, because `ps` shows flags",
        values.read_text,
        also="ETCDCTL_USER",
        secret=True,
    )
    job: str = _setting(
        "name of the job; its etcd keys are stored under `/ftkit/<job>/`", values.read_name, "default"
    )
    run_id: str | None = _setting(
        "name of this run of the job; a replica that is restarted after this run has finished exits at once",
        values.read_text,
        shown="the id from Slurm or torchrun, or the start time of `ftkit launch`",
    )
    replica_id: str = _setting(
        "stable name of this replica, unique in the job", values.read_name, shown="hostname"
    )
    token: str | None = _setting(
        "secret that the replicas of the job present to each other; a job on several hosts needs it",
        values.read_secret,
        shown="derived from a secret of the host",
        secret=True,
    )
    group_rank: int = _setting("rank of this process in its replica", values.whole(0), shown="0", also="RANK")
    group_world_size: int = _setting(
        "number of processes of a replica", values.whole(1), 1, also="WORLD_SIZE"
    )
    master_addr: str | None = _setting(
        "address of the store through which the ranks of one replica find each other",
        values.read_host,
        also="MASTER_ADDR",
    )
    master_port: int | None = _setting(
        "port of the store at `master_addr`", values.whole(1, 65535), also="MASTER_PORT"
    )
    alone: bool = _setting(
        "train in this process only, without other replicas and without etcd, for tests and debugging; this "
        "sets `min_replicas` to 1",
        values.read_bool,
        False,
    )
    min_replicas: int = _setting(
        "the job trains only while at least this many replicas are present", values.whole(1), 1
    )
    max_replicas: int = _setting(
        "at most this many replicas train together, and the others wait as spares; 0: no limit",
        values.whole(0),
        0,
    )
    expected_replicas: int | None = _setting(
        "number of replicas that you start; a job that can train with fewer waits up to `join_timeout` for "
        "them before its first step",
        values.whole(1),
        shown="`--groups` under `ftkit launch`, otherwise `min_replicas`",
    )
    bind: str = _setting(
        "where to listen: an address, an interface (`eth1`) or a subnet (`10.1.0.0/16`); "
        "in a comma-separated list, the first match counts",
        values.read_places,
        shown="the first interface in `GLOO_SOCKET_IFNAME`, else 127.0.0.1 if etcd is local, "
        "else the interface that leads to etcd",
    )
    advertise: str = _setting(
        "host name, address, interface or subnet at which the other replicas reach this one",
        values.read_places,
        shown="`bind`",
    )
    timeout: float = _setting(
        "the main time limit: longest wait for a peer in a step", values.seconds(above=0), 60.0
    )
    collective_timeout: float = _setting(
        "longest wait for one collective", values.seconds(above=0), shown="`timeout`"
    )
    rendezvous_timeout: float = _setting(
        "longest time that the replicas may take to connect to each other after one has joined or left",
        values.seconds(above=0),
        shown="`timeout`, at most 30",
    )
    heal_timeout: float = _setting(
        "longest time that a joining replica may take to receive the training state",
        values.seconds(above=0),
        shown="10 × `timeout`",
    )
    transport: str = _setting(
        "how a joining replica receives the training state: `http`, or `pg` to use the process group that "
        "carries the gradients (gloo or NCCL), which has no checksums",
        values.one_of(
            *("http", "pg"),
            refusal="must be http, or pg (send and receive on the process group that carries the gradients); "
            "pass a custom transport object as Manager(transport=...)",
        ),
        "http",
    )
    same_host: bool = _setting(
        "if the replica that sends the state is on the same host, read its memory directly instead of "
        "through a socket",
        values.read_bool,
        True,
    )
    heal_rate_floor: int = _setting(
        "log a warning if a peer sends the training state at fewer MB/s than this; 0: never",
        values.whole(0),
        0,
    )
    join_timeout: float = _setting(
        "how long the replicas wait for one that is alive but busy, before they form a new quorum without it",
        values.seconds(above=0),
        shown="`timeout`",
    )
    gather_window: float = _setting(
        "replicas that ask to join within this time are admitted together",
        values.seconds(),
        0.1,
        shown="up to 1, while further replicas arrive",
    )
    lease_ttl: int = _setting(
        "a replica counts as lost if etcd has received no heartbeat from it for this long",
        values.whole_seconds(2),
        5,
    )
    suspect_grace: float = _setting(
        "once a replica counts as lost, the others continue without it if their collective makes no "
        "progress for this long",
        values.seconds(),
        shown="0.3",
    )
    freeze_grace: float = _setting(
        "the others continue without a replica whose process has been suspended (SIGSTOP, debugger) for "
        "this long",
        values.seconds(),
        shown="`lease_ttl`",
    )
    outage_grace: float = _setting(
        "a replica stops training if etcd has not answered it for this long",
        values.seconds(above=0),
        60.0,
    )
    takeover_after: float = _setting(
        "if replicas have vanished and may still be training behind a network partition, new ones wait this "
        "long before they take over the job",
        values.seconds(above=0),
        90.0,
    )
    quorum_timeout: float = _setting(
        "a replica exits with an error if it has waited this long to train with the others",
        values.seconds(above=0),
        3600.0,
    )
    hang_grace: float = _setting(
        "a replica that hangs is killed this long after the others have continued without it, unless it "
        "holds the only copy of the state; a hang between two steps must also have lasted 10 × `timeout`",
        values.seconds(above=0),
        shown="2 × `timeout`",
    )
    progress_timeout: float | None = _setting(
        "a replica that makes no progress for this long is killed, even if no other replica waits for it or "
        "has a copy of its state; `off`: never",
        values.seconds(above=0, or_off=True),
        shown="off",
    )
    max_retries: int = _setting(
        "how often in a row a failed step is repeated before the replica gives up; three times as often if "
        "the cause of the failure is unknown",
        values.whole(1),
        10,
    )
    init_sync: bool = _setting(
        "before the first step, all replicas receive the first replica's state", values.read_bool, True
    )
    copy_ahead: bool | None = _setting(
        "whether a joining replica copies the state in advance while the others train, so that they pause "
        "more briefly",
        values.read_bool,
        shown="if it saves time",
    )
    rehearse: bool | None = _setting(
        "whether a joining replica first runs a trial step by itself, so that the others do not wait while "
        "it compiles",
        values.read_bool,
        shown="if it saves time",
    )
    stream_moments: bool = _setting(
        "whether a joining replica may receive optimizer state, such as Adam's moments, while it computes "
        "its first step",
        values.read_bool,
        True,
    )
    planned_batch: bool | None = _setting(
        "true: the present ranks must take over the batches of absent ones, and a script that does not allow "
        "this is refused; false: the batch shrinks while a replica is absent",
        values.read_bool,
        shown="take over if the script allows it, and otherwise wait; false for torchft's API",
    )
    planned_world_size: int | None = _setting(
        "number of ranks whose batches each step trains on, however many are present; this turns on "
        "`planned_batch`, and replicas beyond the plan wait as spares",
        values.whole(1, MOST_PLANNED),
        shown="the checkpoint's plan, or else the ranks of `expected_replicas`",
    )
    replicated_ranks: bool | None = _setting(
        "true if the ranks of a replica each hold a copy of the model, as under DDP; false if they shard it",
        values.read_bool,
        shown="detected",
    )
    digest_every: int = _setting(
        "number of steps between two comparisons of the replicas' states; a replica that differs receives "
        "its peers' state; 0: never",
        values.whole(0),
        50,
    )
    checkpoint_dir: str | None = _setting(
        "directory or URL (`s3://`, `gs://`) for checkpoints of the training state; the job resumes from the "
        "newest one when no live replica has the state",
        values.read_location,
    )
    checkpoint_every: int = _setting(
        "write a checkpoint after each step whose number is a multiple of this; 0: never", values.whole(0), 0
    )
    checkpoint_interval: float | str = _setting(
        "write a checkpoint when the last one is this old; 0: never; `auto`: choose the interval so that "
        "checkpoints cost about 1 % of the time",
        values.read_interval,
        600.0,
    )
    checkpoint_keep: int = _setting("number of checkpoints to keep; 0: all", values.whole(0), 3)
    checkpoint_keep_every: int = _setting(
        "also keep the first checkpoint at or after each multiple of this many steps; 0: none",
        values.whole(0),
        0,
    )
    resume_from: str | None = _setting(
        "a checkpoint's folder, or another job's `checkpoint_dir`, from which to start; it is only read, "
        "and is ignored once `checkpoint_dir` has a checkpoint without NaN or infinite values",
        values.read_location,
    )
    accept_changes: bool = _setting(
        "resume from a checkpoint, or join running replicas, although this command differs from theirs; a "
        "changed learning rate or schedule then applies",
        values.read_bool,
        False,
    )
    snapshot_dir: str | None = _setting(
        "directory in each host's memory or on its disk for frequent snapshots, which a restart loads if "
        "they are newer than the checkpoint",
        values.read_location,
    )
    snapshot_interval: float = _setting("time between two snapshots", values.seconds(above=0), 30.0)
    sigterm_notice: float = _setting(
        "how long the machine still lives after SIGTERM; the replica keeps training for most of that time; "
        "0: leave at once",
        values.seconds(),
        0.0,
    )
    drain_stragglers: bool = _setting(
        "drain a consistently slow replica if the job is faster without it, never below `min_replicas`",
        values.read_bool,
        False,
    )
    check_gradients: bool = _setting(
        "do not apply a step whose gradient is NaN, infinite or huge; skip the batch or remove the replica "
        "that causes such gradients",
        values.read_bool,
        False,
    )
    log_format: str = _setting(
        "`text`, or `json` for one JSON object per line from launchers, trainers and keepers",
        values.one_of("text", "json"),
        "text",
    )
    otel: bool = _setting(
        "export events as OpenTelemetry log records, as the standard `OTEL_*` variables specify",
        values.read_bool,
        False,
    )
    keeper_log: str = _setting("lowest log level of the keeper", values.one_of(*values.LEVELS), "WARNING")
    stats_interval: float = _setting(
        "time between two reports of a replica's progress; longer in jobs of more than 5 replicas",
        values.seconds(above=0),
        10.0,
    )
    address_rule: AddressRule = dataclasses.field(default=AddressRule(), compare=False, repr=False)
    """The rule that chose the addresses in `bind` and `advertise` at startup. This is not a setting."""
    has_gather_window: bool = dataclasses.field(default=True, compare=False, repr=False)
    """Whether the user has given `gather_window`. This is not a setting."""

    @classmethod
    def resolve(cls, environ: Mapping[str, str] | None = None, /, **explicit: object) -> Settings:
        """Build the settings from keyword arguments, environment variables and defaults, in that order.

        An argument that is None counts as omitted. If any settings are invalid, raise a single `ConfigError`
        that lists all problems.
        """
        environ = os.environ if environ is None else environ
        problems = [values.unknown(name, _BY_NAME) for name in explicit if name not in _BY_NAME]
        own = (STATUS_PIPE, LAUNCH_TIME, RUN_TIME, DERIVED_NAME, REPLICA_INDEX, KEEPER_AHEAD, DEBUG, FORCED)
        overridden = {field.variables[0] for field in FIELDS if explicit.get(field.name) is not None}
        problems += mistakes(environ, {field.variables[0]: field.secret for field in FIELDS}, own, overridden)
        environ = cleaned(environ)
        found: dict[str, Any] = {}
        origin: dict[str, str] = {}
        for field in FIELDS:
            raw, origin[field.name] = _lookup(field, explicit, environ)
            try:
                found[field.name] = field.default if raw is None else field.read(raw)
            except ValueError as error:
                text = values.without_password(raw if isinstance(raw, str) else repr(raw))
                problems.append(f"{origin[field.name]}{'' if field.secret else '=' + text}: {error}")
                found[field.name] = field.default
        found["etcd_user"] = values.add_password(found["etcd_user"], environ.get("ETCDCTL_PASSWORD"))
        if not problems:  # values that could not be parsed cannot be compared
            _derive(found, origin)
            _choose_address(found, gloo_interfaces(environ))
            problems = clashes(found, origin, environ)
        if problems:
            one = len(problems) == 1
            raise ConfigError(problems[0] if one else "\n  - ".join(["the settings are invalid:", *problems]))
        return cls(**found, has_gather_window=bool(origin["gather_window"]))

    @classmethod
    def from_arguments(cls, arguments: argparse.Namespace, **explicit: object) -> Settings:
        """Build the settings from command-line flags (see `add_arguments`). Keywords override the flags."""
        given = {f.name: getattr(arguments, f.name) for f in FIELDS if hasattr(arguments, f.name)}
        return cls.resolve(**{**given, **{k: v for k, v in explicit.items() if v is not None}})

    def replace(self, **changes: object) -> Settings:
        """Return a validated copy with some settings changed.

        Defaults that were computed from other settings are not recomputed. For example, changing `timeout`
        does not change `heal_timeout`.
        """
        kept = {field.name: getattr(self, field.name) for field in FIELDS}
        kept["gather_window"] = self.gather_window if self.has_gather_window else None
        changed = type(self).resolve({}, **{**kept, **changes})
        if changes.keys() & {"bind", "advertise"}:
            return changed
        return dataclasses.replace(changed, address_rule=self.address_rule)

    def policy(self) -> Policy:
        """Return the settings that decide which replicas train together, as a `Policy`.

        These are replica counts and timeouts. The quorum logic in `ftkit.core` takes them in this form.
        """
        return Policy(
            min_replicas=self.min_replicas,
            max_replicas=self.max_replicas,
            expected_replicas=self.awaited_replicas,
            start_timeout=min(self.join_timeout, self.quorum_timeout / 2),  # the wait must not end training
            join_timeout=self.join_timeout,
            gather_window=self.gather_window,
            always_gathers=self.has_gather_window,
            takeover_after=self.takeover_after,
            outage_grace=self.outage_grace,
            busy_timeout=SECTION_TIMEOUTS * self.timeout,
        )

    @property
    def planned_replicas(self) -> int:
        """The number of replicas that the job is planned for, based only on the settings of this process.

        It follows from `planned_world_size` if that is set, and is otherwise `awaited_replicas`. For the
        job-wide value, use `Manager.planned_replicas`.
        """
        size = self.planned_world_size
        return self.awaited_replicas if size is None else size // self.group_world_size

    @property
    def plan(self) -> int:
        """The number of planned ranks if `planned_batch` is on, and otherwise 0."""
        return self.planned_replicas * self.group_world_size * bool(self.planned_batch)

    @property
    def awaited_replicas(self) -> int:
        """The number of replicas for which the job's start waits, and below which it counts as degraded.

        The value is `expected_replicas`, clamped between `min_replicas` and `max_replicas`. It is
        `min_replicas` if `expected_replicas` is not set.
        """
        expected = max(self.expected_replicas or 0, self.min_replicas)
        return min(expected, self.max_replicas or expected)

    @property
    def is_on_one_host(self) -> bool:
        """Whether all ranks of this replica group run on this host, according to their launcher."""
        return self.group_world_size == 1 or os.environ.get("LOCAL_WORLD_SIZE") == str(self.group_world_size)

    @property
    def embedded(self) -> bool:
        """Whether `etcd` is set to `embedded`, which asks ftkit to start an etcd server on this host."""
        return self.etcd == (values.EMBEDDED,)

    @property
    def etcd_username(self) -> str | None:
        """The user part of `etcd_user`."""
        return None if self.etcd_user is None else self.etcd_user.partition(":")[0]

    @property
    def etcd_password(self) -> str | None:
        """The password part of `etcd_user`."""
        return None if self.etcd_user is None else self.etcd_user.partition(":")[2]

    @property
    def prefix(self) -> str:
        """The prefix of all etcd keys of the job."""
        return f"/ftkit/{self.job}/"


FIELDS: tuple[Field, ...] = tuple(
    Field(name=f.name, **f.metadata) for f in dataclasses.fields(Settings) if f.metadata
)
"""All settings, in the order of their definition. docs/reference.md lists them."""
_BY_NAME = {field.name: field for field in FIELDS}


def add_arguments(
    parser: argparse.ArgumentParser, fields: Iterable[str], *, title: str = "", about: str | None = None
) -> None:
    """Add a command-line flag to `parser` for each setting that is named in `fields`.

    If the user omits a flag, its parsed value is None. Pass `title` to list the flags under their own heading
    in the help text.
    """
    target = parser.add_argument_group(title, about) if title else parser
    for field in (_BY_NAME[name] for name in fields):
        text = f"{field.help} [{field.variables[0]}; default: {field.default_text}]".replace("`", "")
        text = text.replace("%", "%%")
        kind: dict[str, Any] = {"action": argparse.BooleanOptionalAction}
        if field.read is not values.read_bool:
            metavar = field.name.rpartition("_")[2].upper()
            kind = {"type": argument(field.read, secret=field.secret), "metavar": metavar}
        target.add_argument(field.flag, dest=field.name, default=None, help=text, **kind)


def child_environment(**settings: object) -> dict[str, str]:
    """Return this process's environment for a child process, with `settings` added as variables."""
    return {**os.environ, **as_variables(settings)}


def agent_store() -> bool:
    """Return whether torchrun's agent already hosts a TCPStore at `master_addr` and `master_port`."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE", "").lower() == "true"


def restart_count() -> int:
    """Return how many times torchrun has restarted this replica group, or 0 without torchrun."""
    text = os.environ.get("TORCHELASTIC_RESTART_COUNT", "")
    return int(text) if text.isdecimal() else 0


def own_run(run_id: str | None) -> Run:
    """Return the identity of the training run that this process is part of.

    A run is one execution of a job, from launch to completion. An explicit `run_id` takes precedence.
    Otherwise the identity comes from the environment variables of `ftkit launch`, Slurm or torchrun.
    """
    return run_of(cleaned(os.environ), run_id)


def resumable_run(run: Run) -> Run:
    """Return the identity that the result of `own_run` has in a job with `checkpoint_dir`."""
    return resumable(run, cleaned(os.environ))


def debugging() -> bool:
    """Return whether `FTKIT_DEBUG` asks for tracebacks and debug logs."""
    return values.plain(os.environ.get(DEBUG, "")).lower() not in ("", *values.NO)


def is_set(name: str) -> bool:
    """Return whether an environment variable gives a value for a setting."""
    return _lookup(_BY_NAME[name], {}, cleaned(os.environ))[0] is not None


def given(name: str, arguments: Mapping[str, object]) -> str | None:
    """Return the value of one setting as text, without validating the other settings.

    The value comes from `arguments`, the environment or the default, in that order. The result is None if the
    value is invalid or missing.
    """
    field = _BY_NAME[name]
    raw = _lookup(field, arguments, cleaned(os.environ))[0]
    try:
        value = field.default if raw is None else field.read(raw)
    except ValueError:
        return None
    return None if value is None else values.write(value)


def otel_variable(name: str, default: str) -> str:
    """Return the value of OpenTelemetry's variable `OTEL_<name>`."""
    return os.environ.get(f"OTEL_{name}", "").strip() or default


def launch_pipe() -> tuple[str, str]:
    """Return the path of the pipe for status reports to `ftkit launch`, and the id of this replica.

    Each value is an empty string if its environment variable is not set, as is usual without `ftkit launch`.
    """
    return os.environ.get(STATUS_PIPE, ""), os.environ.get("FTKIT_REPLICA_ID", "")


def gloo_interfaces(environ: Mapping[str, str] = os.environ) -> tuple[str, ...]:
    """Return the network interfaces that torch's variable `GLOO_SOCKET_IFNAME` lists."""
    names = map(values.plain, values.plain(environ.get(GLOO_INTERFACES, "")).split(","))
    return tuple(filter(None, names))


def lightning_seed() -> int:
    """Return the seed that the script passed to Lightning's `seed_everything`, or 0 if there is none.

    Lightning also uses this seed for its samplers.
    """
    return int(os.environ.get("PL_GLOBAL_SEED", "0"))


def _lookup(field: Field, explicit: Mapping[str, object], environ: Mapping[str, str]) -> tuple[object, str]:
    """Find the value that the user gave for a setting, without parsing it.

    Return the value and its source. The source is the name of a keyword argument or of an environment
    variable. An empty variable counts as not set. If the user gave no value, return (None, "").
    """
    if FORCED in environ and field.name in (forced := json.loads(environ[FORCED])):
        return forced[field.name], field.name
    given = explicit.get(field.name)
    if given is not None:
        return values.plain(given) if isinstance(given, str) and not field.secret else given, field.name
    for variable in field.variables:
        text = environ.get(variable, "")
        text = values.trim(text) if field.secret else values.plain(text)
        if text:
            return text, variable
    return None, ""


def _derive(found: dict[str, Any], origin: Mapping[str, str]) -> None:
    """Fill in the defaults that depend on other settings, by modifying `found`.

    For example, `heal_timeout` defaults to ten times `timeout`. Such a default never replaces a value that
    the user gave.
    """

    def fill(**defaults: object) -> None:
        found.update({name: value for name, value in defaults.items() if found[name] is None})

    timeout = found["timeout"]
    if found["alone"]:
        found["min_replicas"] = 1
        found["expected_replicas"] = None
    if (size := found["planned_world_size"]) is not None:
        # As for one setting, an argument overrides a variable.
        overrides = origin["planned_world_size"].islower() and origin["planned_batch"].isupper()
        found["planned_batch"] = found["planned_batch"] is not False or overrides
        found["max_replicas"] = found["max_replicas"] or max(size // found["group_world_size"], 1)
    if found["planned_batch"] and not found["max_replicas"]:
        found["max_replicas"] = max(found["expected_replicas"] or 0, found["min_replicas"])
    found["etcd"] = values.with_scheme(
        found["etcd"], secure=any(found[n] for n in ("etcd_ca_cert", "etcd_cert"))
    )
    fill(
        replica_id=socket.gethostname(),
        group_rank=0,
        collective_timeout=timeout,
        join_timeout=min(timeout, found["quorum_timeout"]),
        heal_timeout=10 * timeout,
        hang_grace=2 * timeout,
        freeze_grace=float(found["lease_ttl"]),
    )
    fill(  # These depend on the defaults above.
        rendezvous_timeout=min(timeout, 30.0, found["join_timeout"], found["heal_timeout"]),
        suspect_grace=min(0.3, found["collective_timeout"] / 4),
    )


def _choose_address(found: dict[str, Any], gloo: tuple[str, ...]) -> None:
    """Resolve the settings `bind` and `advertise` to addresses of this host, and store them in `found`."""
    bind = found["bind"] or ""
    advertise = found["advertise"] or ""
    found["address_rule"] = rule = AddressRule(bind=bind, advertise=advertise, gloo=gloo, etcd=found["etcd"])
    found["bind"], found["advertise"] = rule.first()


def as_variables(settings: Mapping[str, object]) -> dict[str, str]:
    """Convert settings to `FTKIT_` variables, and omit those that are None."""
    texts: dict[str, str] = {}
    for name, value in settings.items():
        if name in ("address_rule", "has_gather_window"):  # `dataclasses.asdict` includes them.
            continue
        if name not in _BY_NAME:
            raise ConfigError(values.unknown(name, _BY_NAME))
        if value is not None:
            text = values.write(value)
            quote = "" if _BY_NAME[name].secret or not COMMENT.search(text) else "'" if '"' in text else '"'
            texts[f"FTKIT_{name.upper()}"] = f"{quote}{text}{quote}"
    return texts


def argument(read: Reader, *, secret: bool = False) -> Reader:
    """Wrap the parsing function `read` for use as the `type` of an argparse flag.

    If `read` rejects a value, argparse then shows the error message from `read`. With `secret`, the value
    itself is left out of the message.
    """

    def convert(text: object) -> object:
        if isinstance(text, str) and not secret:
            text = values.plain(text)
        try:
            value = read(text)
            # None means not given, but `off` must override the variable.
            return text if value is None else value
        except ValueError as error:
            shown = "the value" if secret else repr(values.without_password(str(text)))
            raise argparse.ArgumentTypeError(f"{shown}: {error}") from None

    return convert
