"""Resolve all settings of a process once, at startup.

This is the only module that reads the environment, and no module writes it. An explicit argument overrides
the variable, which overrides the default. The module knows the names, types and limits of the settings, but
not how they are used.
"""

from __future__ import annotations

import argparse
import dataclasses
import difflib
import logging
import os
import socket
from collections.abc import Iterable, Mapping
from typing import Any

from ftkit.compat.settings import DeprecatedSettingsNames
from ftkit.config import values
from ftkit.config.checks import clashes
from ftkit.config.run import run_of
from ftkit.config.values import Reader
from ftkit.core.model import Policy, Run
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

LAUNCH_NEWS = "FTKIT_LAUNCH_NEWS"
"""The variable that names the pipe from which `ftkit launch` reads the status of its groups."""
REPLICA_INDEX = "FTKIT_REPLICA_INDEX"
"""The variable in which `ftkit launch` gives each replica group its index, for use by the script."""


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
    """Declare a setting. A `default` of None means derived or unset, and `shown` describes it in words."""
    text = shown or ("none" if default is None else values.write(default))
    kept = {"help": help, "read": read, "default": default, "default_text": text, "secret": secret}
    return dataclasses.field(repr=not secret, metadata={**kept, "also": tuple(also.split())})


@dataclasses.dataclass(frozen=True, kw_only=True, slots=True)
class Settings(DeprecatedSettingsNames):
    """The resolved and validated settings of one process.

    Create them with `Settings.resolve`. All times are in seconds.
    """

    etcd: tuple[str, ...] = _setting(
        "etcd's client URLs, comma separated; `embedded` starts one on this machine",
        values.read_endpoints,
        (values.USUAL_PLACE.removeprefix("http://"),),
        shown=values.USUAL_PLACE,
        also="ETCDCTL_ENDPOINTS",
    )
    etcd_ca_cert: str | None = _setting(
        "file of the CA certificate that etcd's own is checked against",
        values.read_file,
        also="ETCDCTL_CACERT",
    )
    etcd_cert: str | None = _setting("file of the client certificate", values.read_file, also="ETCDCTL_CERT")
    etcd_key: str | None = _setting(
        "file of the client certificate's key", values.read_file, also="ETCDCTL_KEY"
    )
    etcd_user: str | None = _setting(
        "`user:password` for etcd's authentication; better as a variable, since flags show in `ps`, "
        "or `user` alone, with the password in `ETCDCTL_PASSWORD`",
        values.read_text,
        also="ETCDCTL_USER",
        secret=True,
    )
    job: str = _setting(
        "name of the training run; its keys live under `/ftkit/<job>/`", values.read_name, "default"
    )
    run_id: str | None = _setting(
        "name of this run of the job, equal for all members; who comes back after it has finished ends, too, "
        "and another run trains anew",
        values.read_text,
        shown="what Slurm or torchrun call it; when `ftkit launch` began",
    )
    replica_id: str = _setting(
        "stable name of this replica group, unique in the job", values.read_name, shown="hostname"
    )
    token: str | None = _setting(
        "secret shared by the members of the job; better as a variable, since flags show in `ps`",
        values.read_secret,
        shown="made by the first member",
        secret=True,
    )
    group_rank: int = _setting(
        "place of this process in its replica group", values.whole(0), shown="0", also="RANK"
    )
    group_world_size: int = _setting(
        "number of processes of a replica group", values.whole(1), 1, also="WORLD_SIZE"
    )
    master_addr: str | None = _setting(
        "address of the replica group's own store", values.read_host, also="MASTER_ADDR"
    )
    master_port: int | None = _setting(
        "port of the replica group's own store", values.whole(1, 65535), also="MASTER_PORT"
    )
    alone: bool = _setting(
        "train in this replica group only, without peers, keeper and etcd: for tests and debuggers; "
        "`min_replicas` is 1 then",
        values.read_bool,
        False,
        shown="false",
    )
    min_replicas: int = _setting("fewest replica groups that may commit a step", values.whole(1), 1)
    max_replicas: int = _setting(
        "most replica groups in a quorum, the others wait as spares; 0: no limit", values.whole(0), 0
    )
    expected_replicas: int | None = _setting(
        "number of replica groups that the job is planned for: the first quorum waits up to `join_timeout` "
        "for that many, and epochs and schedules are sized by it",
        values.whole(1),
        shown="`--groups` under `ftkit launch`, otherwise `min_replicas`",
    )
    bind: str = _setting(
        "address to listen on",
        values.read_host,
        shown="127.0.0.1 if etcd is local, else the interface that leads to etcd",
    )
    advertise: str = _setting("address told to the other members", values.read_host, shown="`bind`")
    timeout: float = _setting(
        "the one budget: longest wait for a peer in a step", values.seconds(above=0), 60.0
    )
    collective_timeout: float = _setting(
        "longest wait for one collective", values.seconds(above=0), shown="`timeout`"
    )
    rendezvous_timeout: float = _setting(
        "longest time to configure the process groups", values.seconds(above=0), shown="`timeout`, at most 30"
    )
    heal_timeout: float = _setting(
        "longest time to receive the live state", values.seconds(above=0), shown="10 × `timeout`"
    )
    transport: str = _setting(
        "how a member that is behind receives the live state: `http`, or `pg`: by send and receive on the "
        "process group that carries the gradients, which has to be gloo; without checksums, as they do",
        values.one_of(
            *("http", "pg"),
            refusal="must be http, or pg (send and receive on the process group that carries the gradients); "
            "an object of your own goes to Manager(transport=...)",
        ),
        "http",
    )
    heal_rate_floor: int = _setting(
        "MB/s; of a peer that sends the live state slower, the log warns; 0: never", values.whole(0), 0
    )
    join_timeout: float = _setting(
        "longest wait for the members of a quorum to ask for the next one, before going without them",
        values.seconds(above=0),
        shown="`timeout`",
    )
    gather_window: float = _setting(
        "newcomers within this time of the first are admitted together", values.seconds(), 0.1
    )
    lease_ttl: int = _setting("life of a member's lease without a keep-alive", values.whole(2), 5)
    suspect_grace: float = _setting(
        "a member whose lease ran out is given up when a collective makes no progress for this long",
        values.seconds(),
        shown="0.3",
    )
    freeze_grace: float = _setting(
        "a trainer whose process stands still (SIGSTOP, debugger) is given up after this long",
        values.seconds(),
        shown="`lease_ttl`",
    )
    outage_grace: float = _setting(
        "a member without word from etcd stops committing after this long", values.seconds(above=0), 60.0
    )
    takeover_after: float = _setting(
        "members that vanished without proof of death are replaced after this long",
        values.seconds(above=0),
        90.0,
    )
    quorum_timeout: float = _setting(
        "longest total wait for a quorum, then training ends with an error", values.seconds(above=0), 3600.0
    )
    progress_timeout: float | None = _setting(
        "a trainer without progress for this long is killed; `off`: never",
        values.seconds(above=0, or_off=True),
        shown="off",
    )
    max_retries: int = _setting(
        "more failed steps in a row end training; three times as many when others fail", values.whole(1), 10
    )
    init_sync: bool = _setting(
        "at step 0 all take the first member's state", values.read_bool, True, shown="true"
    )
    digest_every: int = _setting(
        "steps between two comparisons of the members' states, after which one that differs heals; 0: never",
        values.whole(0),
        50,
    )
    keeper_log: str = _setting("least level that the keeper logs", values.one_of(*values.LEVELS), "WARNING")
    stats_interval: float = _setting(
        "time between two publications of a member's stats", values.seconds(above=0), 10.0
    )

    @classmethod
    def resolve(cls, environ: Mapping[str, str] | None = None, /, **explicit: object) -> Settings:
        """Resolve all settings, where None means not given.

        Raise one `ConfigError` that lists all problems.
        """
        environ = os.environ if environ is None else environ
        known = {field.name: field for field in FIELDS}
        problems = [values.unknown(name, known) for name in explicit if name not in known]
        _warn_of_misspelled(environ)
        found: dict[str, Any] = {}
        origin: dict[str, str] = {}
        for field in FIELDS:
            raw, origin[field.name] = _lookup(field, explicit, environ)
            if raw is None:
                found[field.name] = field.default
                continue
            try:
                found[field.name] = field.read(raw)
            except ValueError as error:
                shown = "" if field.secret else f"={raw if isinstance(raw, str) else repr(raw)}"
                problems.append(values.without_password(f"{origin[field.name]}{shown}: {error}"))
                found[field.name] = field.default
        found["etcd_user"] = values.add_password(found["etcd_user"], environ.get("ETCDCTL_PASSWORD"))
        if not problems:  # values that could not be parsed cannot be compared
            _derive(found)
            problems = clashes(found, origin, environ)
        if problems:
            one = len(problems) == 1
            raise ConfigError(problems[0] if one else "\n  - ".join(["settings refused:", *problems]))
        return cls(**found)

    @classmethod
    def from_arguments(cls, arguments: argparse.Namespace, **explicit: object) -> Settings:
        """Resolve the settings from parsed arguments (see `add_arguments`), which `explicit` overrides."""
        given = {f.name: getattr(arguments, f.name) for f in FIELDS if hasattr(arguments, f.name)}
        return cls.resolve(**{**given, **{k: v for k, v in explicit.items() if v is not None}})

    def replace(self, **changes: object) -> Settings:
        """Return a validated copy with some settings changed. Derived settings keep their values."""
        kept = {field.name: getattr(self, field.name) for field in FIELDS}
        return type(self).resolve({}, **{**kept, **changes})

    def policy(self) -> Policy:
        """Return the limits for the pure core."""
        return Policy(
            min_replicas=self.min_replicas,
            max_replicas=self.max_replicas,
            expected_replicas=self.planned_replicas,
            start_timeout=min(self.join_timeout, self.quorum_timeout / 2),  # the wait must not end training
            join_timeout=self.join_timeout,
            gather_window=self.gather_window,
            takeover_after=self.takeover_after,
            outage_grace=self.outage_grace,
        )

    @property
    def planned_replicas(self) -> int:
        """The planned size of the job according to this process; `Manager.planned_replicas` asks the job.

        It is `expected_replicas`, limited to the sizes that a quorum can have, or `min_replicas` if
        `expected_replicas` is not set.
        """
        expected = max(self.expected_replicas or 0, self.min_replicas)
        return min(expected, self.max_replicas or expected)

    @property
    def embedded(self) -> bool:
        """Whether the user has asked for an embedded etcd."""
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
        """The prefix of all keys of the job."""
        return f"/ftkit/{self.job}/"


FIELDS: tuple[Field, ...] = tuple(Field(name=f.name, **f.metadata) for f in dataclasses.fields(Settings))
"""All settings, in the order of the table in docs/settings.md."""


def add_arguments(
    parser: argparse.ArgumentParser, fields: Iterable[str], *, title: str = "", about: str | None = None
) -> None:
    """Add the flags of some settings to a parser. A flag that is not given is None in the namespace.

    With a `title`, the flags form their own group in the help text.
    """
    target = parser.add_argument_group(title, about) if title else parser
    known = {field.name: field for field in FIELDS}
    for field in (known[name] for name in fields):
        text = f"{field.help} [{field.variables[0]}; default: {field.default_text}]".replace("`", "")
        text = text.replace("%", "%%")
        kind: dict[str, Any] = {"action": argparse.BooleanOptionalAction}
        if field.read is not values.read_bool:
            metavar = field.name.rpartition("_")[2].upper()
            kind = {"type": argument(field.read, secret=field.secret), "metavar": metavar}
        target.add_argument(field.flag, dest=field.name, default=None, help=text, **kind)


def child_environment(**settings: object) -> dict[str, str]:
    """Return the environment for a child process: this process's environment plus some settings."""
    return {**os.environ, **as_variables(settings)}


def agent_store() -> bool:
    """Return whether torchrun's agent already serves a store at `master_addr` and `master_port`."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE", "").lower() == "true"


def restart_count() -> int:
    """Return how often torchrun has restarted this replica group; 0 without torchrun."""
    text = os.environ.get("TORCHELASTIC_RESTART_COUNT", "")
    return int(text) if text.isdecimal() else 0


def own_run(run_id: str | None) -> Run:
    """Return the run that this process belongs to, according to its launcher."""
    return run_of(os.environ, run_id)


def launch_news() -> tuple[str, str]:
    """Return the status pipe of `ftkit launch` and its name for this group; both are empty without it."""
    return os.environ.get(LAUNCH_NEWS, ""), os.environ.get("FTKIT_REPLICA_ID", "")


def lightning_seed() -> int:
    """Return the seed given to Lightning's `seed_everything`, which also seeds its samplers, or 0."""
    return int(os.environ.get("PL_GLOBAL_SEED", "0"))


def _lookup(field: Field, explicit: Mapping[str, object], environ: Mapping[str, str]) -> tuple[object, str]:
    """Return the raw value of a setting and its origin. An empty variable counts as not set."""
    if explicit.get(field.name) is not None:
        return explicit[field.name], field.name
    for variable in field.variables:
        text = environ.get(variable, "").strip()
        if text:
            return text, variable
    return None, ""


def _warn_of_misspelled(environ: Mapping[str, str]) -> None:
    """Warn about variables that look like misspelled settings. They may belong to another program."""
    known = [field.variables[0] for field in FIELDS]
    for name in environ:
        close = difflib.get_close_matches(name, known, n=1, cutoff=0.85) if name.startswith("FTKIT_") else []
        if close and name not in (*known, REPLICA_INDEX):
            logger.warning("there is no setting %s; did you mean %s?", name, close[0])


def _derive(found: dict[str, Any]) -> None:
    """Fill in the settings that are derived from others. Explicit values are kept."""

    def unset(name: str, value: object) -> None:
        if found[name] is None:
            found[name] = value

    timeout = found["timeout"]
    if found["alone"]:
        found["min_replicas"], found["expected_replicas"] = 1, None
    found["etcd"] = values.with_scheme(
        found["etcd"], secure=any(found[n] for n in ("etcd_ca_cert", "etcd_cert"))
    )
    unset("replica_id", socket.gethostname())
    unset("group_rank", 0)
    unset("collective_timeout", timeout)
    unset("join_timeout", min(timeout, found["quorum_timeout"]))
    unset("heal_timeout", 10 * timeout)
    unset("rendezvous_timeout", min(timeout, 30.0, found["join_timeout"], found["heal_timeout"]))
    unset("suspect_grace", min(0.3, found["collective_timeout"] / 4))
    unset("freeze_grace", float(found["lease_ttl"]))
    if found["bind"] is None or (found["advertise"] is None and found["bind"] in values.WILDCARDS):
        address = values.own_address(found["etcd"])
        unset("bind", address)
        unset("advertise", address)
    unset("advertise", found["bind"])


def as_variables(settings: Mapping[str, object]) -> dict[str, str]:
    """Convert settings to `FTKIT_` variables, and omit those that are None."""
    texts: dict[str, str] = {}
    known = {field.name for field in FIELDS}
    for name, value in settings.items():
        if name not in known:
            raise ConfigError(values.unknown(name, known))
        if value is not None:
            texts[f"FTKIT_{name.upper()}"] = values.write(value)
    return texts


def argument(read: Reader, *, secret: bool = False) -> Reader:
    """Return an argparse converter that reports why a value is invalid."""

    def convert(text: object) -> object:
        try:
            value = read(text)
            # None means not given, but `off` must override the variable.
            return text if value is None else value
        except ValueError as error:
            shown = "the value" if secret else repr(text)
            raise argparse.ArgumentTypeError(values.without_password(f"{shown}: {error}")) from None

    return convert
