"""Describe what this process has been asked to train, so that its keeper can compare that with the job."""

from __future__ import annotations

import hashlib
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch

from ftkit.checkpoint.limits import GLANCE_S, limited, request
from ftkit.config import REPLICA_INDEX, Settings, child_environment, is_set, launch_pipe, own_run
from ftkit.config.paths import escape_path
from ftkit.config.run import DERIVED_NAME, LAUNCH_TIME, RUN_TIME
from ftkit.core.experiment import Experiment
from ftkit.errors import StorageError
from ftkit.runtime.state.hyperparameters import as_constructed

_LONGEST = 60
_CONFIGURATIONS = {".py", ".yaml", ".yml", ".toml", ".json", ".jsonnet", ".gin", ".ini", ".cfg"}
_READ_BYTES = 1 << 20
"""How much of a file is compared, together with its size. A larger file is data, not a configuration."""


def own_experiment(
    settings: Settings, optimizers: Sequence[torch.optim.Optimizer], training: int
) -> Experiment:
    """Return this replica's experiment. Call this before the replica receives any state."""
    environ = child_environment()
    script, *arguments = sys.argv or [""]
    return Experiment(
        replica_id=settings.replica_id,
        run_id=own_run(settings.run_id).id,
        has_given_run=bool(settings.run_id),
        launch=environ.get(LAUNCH_TIME) or environ.get(RUN_TIME, ""),
        is_named=settings.job != "default" or _has_named_replica(settings),
        training=training,
        command=_hash(repr([Path(script).name, *arguments, settings.checkpoint_dir])),
        files=_hash_files(sys.argv),
        options={name: _short(text) for name, text in as_constructed(optimizers).items()},
    )


def _has_named_replica(settings: Settings) -> bool:
    if DERIVED_NAME in child_environment():  # The name and the number of replicas are the launcher's.
        return settings.replica_id != launch_pipe()[1]
    has_name = is_set("replica_id") or settings.replica_id != socket.gethostname()
    return has_name or REPLICA_INDEX in child_environment() or settings.planned_replicas > 1


def _hash_files(words: Sequence[str]) -> dict[str, str]:
    """Return a hash of each script or configuration file that a word names, as in `--config=run.yaml`."""
    paths = [Path(word.rpartition("=")[2]) for word in words]
    found = {}
    # A joiner must not wait for a mount that hangs, so the other files are then left out.
    with suppress(StorageError), limited(GLANCE_S):
        for path in (path for path in paths if path.suffix in _CONFIGURATIONS):
            with suppress(OSError):
                found[escape_path(path.name)] = request(f"read {path}", partial(_hash_file, path))
    return found


def _hash_file(path: Path) -> str:
    if not path.is_file():  # Reading a named pipe would take the script's input.
        raise FileNotFoundError(path)
    with path.open("rb") as file:
        return _hash(repr((path.stat().st_size, file.read(_READ_BYTES))))


def _short(text: str) -> str:
    return text if len(text) <= _LONGEST else f"{text[:_LONGEST]}... ({_hash(text)})"


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]
