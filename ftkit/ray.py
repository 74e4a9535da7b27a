"""Run each worker of Ray Train as one replica, so that Ray replaces a failed worker while the others train.

Pass the configuration to a trainer whose function `train` creates the manager::

    from ftkit.ray import WORKER_ENV, FtkitConfig

    trainer = TorchTrainer(
        train,
        torch_config=FtkitConfig(etcd="http://etcd-1:2379", checkpoint_dir="/shared/checkpoints"),
        scaling_config=ScalingConfig(num_workers=8),
        run_config=RunConfig(failure_config=FailureConfig(max_failures=100), worker_runtime_env=WORKER_ENV),
    )
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import ray.train
from ray.exceptions import RayActorError
from ray.train.backend import Backend
from ray.train.torch import TorchConfig

from ftkit.config import REPLICA_INDEX, Settings, as_variables
from ftkit.core.exits import Kind
from ftkit.errors import AlreadyFinished, ConfigError, StorageError
from ftkit.manager import shut_down_all
from ftkit.process.exit_code import kind_of_own_exception, unsaved_code

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ftkit.config.arguments import SettingArguments

__all__ = ["WORKER_ENV", "FtkitConfig"]

logger = logging.getLogger(__name__)

_KILLS_CHILDREN = "RAY_kill_child_processes_on_worker_exit"
WORKER_ENV = {"env_vars": {_KILLS_CHILDREN: "false"}}
"""The `worker_runtime_env` that lets a keeper outlive its worker, so that it can write the proof of death."""

_OF_ONE_REPLICA = ("replica_id", "group_rank", "group_world_size")
_OF_THE_WORKERS_HOSTS = ("bind", "advertise", "etcd_ca_cert", "etcd_cert", "etcd_key", "etcd_user")
"""The settings that the driver cannot check, because its host may lack their files, addresses or password."""
_PATHS = ("checkpoint_dir", "resume_from", "snapshot_dir")
_MOST_STRIKES = 3


class FtkitConfig(TorchConfig):  # type: ignore[misc]  # mypy does not follow Ray
    """The `torch_config` of a `TorchTrainer` whose training function uses `with ftkit.Manager(...)`.

    The workers get no default process group, so this class takes none of `TorchConfig`'s arguments. Each
    `fit()` is a new run with its own token, planned for the number of workers, unless the arguments or the
    workers' variables say otherwise.

    Args:
        min_replicas: the minimum number of workers for a step.
        settings: the other settings of `ftkit.Manager`, for all workers. `etcd` is required. Relative
            directories start at the driver's working directory.

    Raises:
        ConfigError: `etcd` is missing, or a setting is invalid or cannot be the same for all workers.
    """

    def __init__(self, *, min_replicas: int | None = None, **settings: Unpack[SettingArguments]) -> None:
        super().__init__()
        given: dict[str, object] = {"min_replicas": min_replicas, **settings}
        if given.get("etcd") is None:
            raise ConfigError('FtkitConfig needs `etcd`: pass its URLs, or "embedded" on a single machine')
        if names := [name for name in _OF_ONE_REPLICA if given.get(name) is not None]:
            raise ConfigError(f"each Ray worker is one replica, named after its rank; remove `{names[0]}`")
        checked = Settings.resolve({}, **given | dict.fromkeys(_OF_THE_WORKERS_HOSTS) | {"bind": "127.0.0.1"})
        # Ray moves each worker into a temporary folder, so the paths must be absolute.
        given |= {name: getattr(checked, name) for name in _PATHS}
        self._only_host = socket.gethostname() if checked.embedded else None
        # A notebook would display a dict, with the token in it.
        self._variables = tuple(as_variables(given).items())

    @property
    def backend_cls(self) -> type[Backend]:
        """The backend that makes Ray replace only the workers that have failed."""
        return _Backend

    @property
    def train_func_context(self) -> Callable[[], AbstractContextManager[None]]:
        """The context of each worker's training function. Ray reads it once per `fit()`, in the driver."""
        run = as_variables({"run_id": f"ray-{uuid.uuid4().hex}", "token": secrets.token_hex(32)})
        return partial(_as_replica, dict(self._variables), run, self._only_host)


class _Backend(Backend):  # type: ignore[misc]
    """Keeps Ray's controller running when several workers die together.

    Ray's backend for torch is not the base class, because it exports the job's `RANK` and `WORLD_SIZE`, which
    ftkit would take for those of one replica group.
    """

    has_replica_groups = True
    _workers: Any = None

    def on_start(self, worker_group: Any, backend_config: FtkitConfig) -> None:
        """Ray calls this method with all workers at first, and later with each replacement."""
        if hasattr(worker_group, "get_replica_groups"):
            self._workers = worker_group
        else:
            self._shut_down_dead(worker_group)

    def on_shutdown(self, worker_group: Any, backend_config: FtkitConfig) -> None:
        """Ray calls this method with a worker that it is about to replace, or with all workers."""
        if self._workers not in (None, worker_group):
            self._shut_down_dead(worker_group)

    def _shut_down_dead(self, current: Any) -> None:
        """Shut down the other workers that have died. Ray still replaces them afterwards.

        While Ray replaces one worker, it calls all others that are not shut down, and ends the whole run if
        one of them is dead.
        """
        # Each shutdown calls `on_shutdown` again.
        workers = self._workers
        self._workers = None
        try:
            for group in workers.get_replica_groups():
                if group is not current and group.is_active():
                    try:
                        group.execute(os.getpid)
                    except RayActorError:
                        group.shutdown()
        finally:
            self._workers = workers


def _retires(kind: Kind) -> bool:
    """Return whether this worker should end as if it had succeeded, so that Ray does not restart it.

    A broken device would otherwise use up `max_failures`, and Ray would then end the healthy workers.
    """
    if kind not in (Kind.SICK, Kind.HARDWARE):
        return False
    command = [sys.executable, "-m", "ftkit.etcd.strikes", str(1 if kind is Kind.SICK else _MOST_STRIKES)]
    return subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode == 0


@contextmanager
def _as_replica(given: dict[str, str], defaults: dict[str, str], only_host: str | None) -> Iterator[None]:
    """Make this worker a replica, and tell Ray what a script's exit code would tell a launcher."""
    context = ray.train.get_context()
    index = context.get_world_rank()
    name = f"trainer-{index}"
    if only_host not in (None, socket.gethostname()):
        raise ConfigError(
            f"{name} runs on {socket.gethostname()}, but the embedded etcd serves only {only_host}; "
            "pass the URLs of an etcd that all workers reach"
        )
    if os.environ.get(_KILLS_CHILDREN, "true").lower() in ("true", "1"):
        logger.warning(
            "Ray would kill the keeper of %s together with its worker, so a restart of all workers would "
            "wait for takeover_after; pass RunConfig(worker_runtime_env=ftkit.ray.WORKER_ENV)",
            name,
        )
    for variable, value in (defaults | as_variables({"expected_replicas": context.get_world_size()})).items():
        os.environ[variable] = os.environ.get(variable) or value
    own = as_variables({"replica_id": name, "group_rank": 0, "group_world_size": 1})
    os.environ.update(given | own | {REPLICA_INDEX: str(index)})
    # Ray takes every SystemExit for a failure, and would keep restarting a worker that has returned too late.
    with TorchConfig().train_func_context(), suppress(AlreadyFinished):  # Ray's context selects the GPU.
        try:
            try:
                yield
            finally:  # Ray runs no exit handlers, which would record the end and write the final checkpoint.
                shut_down_all()
        except Exception as error:
            if not _retires(kind_of_own_exception(type(error).__name__, str(error))):
                raise
            text = "%s is retired, because Ray would restart it on the same device; test the devices of %s"
            logger.exception(text, name, socket.gethostname())
    if unsaved_code():
        raise StorageError(f"{name} has not stored the final checkpoint; its log gives the reason")
