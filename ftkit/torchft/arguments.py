"""Translate the arguments and the `TORCHFT_` variables of torchft's manager into ftkit's settings."""

from __future__ import annotations

import enum
import functools
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast
from urllib.parse import parse_qsl

from ftkit.config import Settings, child_environment, is_set
from ftkit.errors import ConfigError, EtcdUnavailable
from ftkit.torchft.refusals import LIGHTHOUSE

T = TypeVar("T", bound=Callable[..., object])

_POSITIONS = (
    "pg load_state_dict state_dict min_replica_size use_async_quorum timeout quorum_timeout connect_timeout "
    "rank world_size world_size_mode store_addr store_port lighthouse_addr replica_id port hostname "
    "heartbeat_interval checkpoint_transport init_sync max_retries quorum_retries"
)
"""The order in which torchft's manager takes its arguments."""

NAMES = {
    "min_replica_size": "min_replicas",
    "rank": "group_rank",
    "world_size": "group_world_size",
    "store_addr": "master_addr",
    "store_port": "master_port",
    "hostname": "advertise",
    "checkpoint_transport": "transport",
}
"""The arguments of torchft's manager that have a different name in ftkit."""

NOT_NEEDED = {
    "use_async_quorum": "ftkit does not request a quorum from a server in each step",
    "connect_timeout": "`timeout` also limits the time to connect",
    "port": "free ports are chosen automatically",
    "heartbeat_interval": "a dead process is detected immediately, and a lost machine after `lease_ttl`",
    "quorum_retries": "ftkit keeps trying to form a quorum until `quorum_timeout` expires",
}
"""The arguments that ftkit does not need, each with the reason."""

_CHOOSE_A_PLAN = ("planned_batch", "planned_world_size")
_HANG_GRACE_S = 24 * 3600.0
"""torchft kills no replica, so its programs may pause for any time and then rejoin."""

_VARIABLES = {
    "TORCHFT_LIGHTHOUSE": "etcd",
    "TORCHFT_TIMEOUT_SEC": "timeout",
    "TORCHFT_QUORUM_TIMEOUT_SEC": "quorum_timeout",
}
"""The variables that apply under the switch, each with the setting that replaces it otherwise."""


class WorldSizeMode(enum.Enum):
    """Chooses how many replicas train.

    With `DYNAMIC`, all available replicas train. With `FIXED_WITH_SPARES`, only `min_replica_size` replicas
    train, and the others wait as spares.
    """

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


def keywords(function: T, **names: str) -> T:
    """Return a function that also accepts torchft's keywords. `names` maps each of them to ftkit's."""
    original: Any = function

    @functools.wraps(original)
    def call(*first: object, **given: object) -> object:
        return original(*first, **{names.get(name, name): value for name, value in given.items()})

    return cast(T, call)


def by_keyword(first: Sequence[object], given: dict[str, Any]) -> dict[str, Any]:
    """Return all arguments of torchft's manager by their names."""
    positional = dict(zip(_POSITIONS.split(), first, strict=False))
    if len(positional) < len(first) or positional.keys() & given.keys():
        raise TypeError("Manager has got too many arguments, or one argument twice")
    return positional | given


def translate(first: Sequence[object], given: dict[str, Any], *, is_switched: bool) -> dict[str, Any]:
    """Return the keywords of ftkit's manager for the arguments of torchft's.

    With `is_switched`, torchft's variables apply, and the lighthouse's address names an etcd.
    """
    given = by_keyword(first, given)
    lighthouse = given.pop("lighthouse_addr", None)
    mode = given.pop("world_size_mode", WorldSizeMode.DYNAMIC)
    settings = {NAMES.get(name, name): value for name, value in given.items() if name not in NOT_NEEDED}
    if getattr(mode, "name", mode) == WorldSizeMode.FIXED_WITH_SPARES.name:
        settings["max_replicas"] = settings.get("min_replicas")
        if settings["max_replicas"] is None:
            raise ConfigError("FIXED_WITH_SPARES needs min_replica_size, the number of replicas that train")
    if not any(settings.get(name) is not None or is_set(name) for name in _CHOOSE_A_PLAN):
        settings["planned_batch"] = False  # As in torchft, the batch shrinks.
    if lighthouse and not is_switched:
        raise ConfigError(f"lighthouse_addr: {LIGHTHOUSE}")
    if is_switched:  # As in torchft, the variable of a timeout overrides the argument.
        environ = child_environment()
        settings |= {name: environ[key] for key, name in _VARIABLES.items() if environ.get(key)}
        if not is_set("hang_grace"):
            settings.setdefault("hang_grace", _HANG_GRACE_S)
        if address := lighthouse or environ.get("TORCHFT_LIGHTHOUSE"):
            settings["etcd"], _, query = str(address).partition("?")
            _add_options(settings, dict(parse_qsl(query or _stored_options(settings))))
        port = settings.get("master_port") or environ.get("MASTER_PORT")
        if port and not (settings.get("replica_id") or is_set("replica_id")):
            # torchft needs no name. The groups of one host differ in the port of their store.
            settings["replica_id"] = f"{socket.gethostname()}-{port}"
    return settings


def _stored_options(settings: dict[str, Any]) -> str:
    """Return the options of the `ftkit lighthouse` at this address. A helper process asks etcd for them."""
    known = {name: settings[name] for name in ("etcd", "quorum_timeout") if name in settings}
    found = Settings.resolve(**known, group_rank=0, group_world_size=1)
    if found.embedded or len(found.etcd) > 1 or found.etcd[0].startswith("https:"):
        return ""
    command = [sys.executable, "-m", "ftkit.etcd.lighthouse", found.etcd[0], str(found.quorum_timeout)]
    asked = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if asked.returncode:
        raise EtcdUnavailable(f"the lighthouse cannot be used: {asked.stderr.strip()[-500:]}")
    return asked.stdout.strip()


def _add_options(settings: dict[str, Any], options: dict[str, str]) -> None:
    """Apply the options of `ftkit lighthouse`, or those that `LighthouseServer` has put into its address."""
    for name in options.keys() & {"join_timeout", "lease_ttl"}:
        value = options.pop(name)
        if not is_set(name):
            settings.setdefault(name, value)
    if "job" in options:
        settings.setdefault("job", options.pop("job"))
    if options.get("min_replicas", "").isdecimal():
        settings["min_replicas"] = max(int(options.pop("min_replicas")), settings.get("min_replicas") or 1)
        if settings.get("max_replicas"):
            settings["min_replicas"] = min(settings["min_replicas"], settings["max_replicas"])
    if options:
        raise ConfigError(f"the lighthouse's address has invalid options: {', '.join(options)}")


def ignored_variables(*, is_switched: bool) -> list[str]:
    """Return a message for each `TORCHFT_` variable that has no effect. No message contains a value."""
    return [
        f"{name} has no effect without the switch; set FTKIT_{_VARIABLES[name].upper()}"
        if name in _VARIABLES
        else f"{name} has no effect in ftkit"
        for name in child_environment()
        if name.startswith("TORCHFT_") and not (is_switched and name in _VARIABLES)
    ]
