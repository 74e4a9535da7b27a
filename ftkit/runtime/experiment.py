"""Describe what this process has been asked to train, for a comparison with a job or a checkpoint.

The description holds the optimizers' hyperparameters, and the script's declaration. For a script that
declares nothing, it holds hashes of the following instead:

* Each argument.
* The script, and each Python, YAML, TOML, JSON or similar file that an argument names. Of a file over 1 MiB,
  only the size and the first MiB count. A file that cannot be read within 5 s is left out.
* Each variable whose name occurs in those files, except the known variables of launchers, schedulers and
  hosts, such as `LOCAL_RANK`, which say where a process runs.

A credential, such as `--api-key` or `HF_TOKEN`, may be renewed during a run, so its value is left out. A name
that might mean either, such as `--eos-token`, counts. Its value gets a slow hash, as a stored password does.

That inference is frozen. No further special case would make it right, and a declaration cures each of them.
"""

from __future__ import annotations

import re
import socket
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch
from msgspec.structs import replace

from ftkit.checkpoint.limits import GLANCE_S, limited, request
from ftkit.config import REPLICA_INDEX, Settings, child_environment, is_set, launch_pipe, own_run
from ftkit.config.paths import escape_path
from ftkit.config.run import DERIVED_NAME, LAUNCH_TIME, RUN_TIME, STANDALONE, is_placed
from ftkit.config.secrecy import attach_secrets, is_credential, may_hold_secret, stored_hash
from ftkit.core.experiment import DIRECTORY, REVISION, Experiment, short_hash
from ftkit.errors import StorageError
from ftkit.runtime.start_folder import start_folders
from ftkit.runtime.state.hyperparameters import as_constructed
from ftkit.runtime.state.trainings import Training

_Files = dict[str, tuple[int, bytes]]
_CONFIGURATIONS = {".py", ".yaml", ".yml", ".toml", ".json", ".jsonnet", ".gin", ".ini", ".cfg"}
_READ_BYTES = 1 << 20
"""How much of a file is compared, together with its size. A larger file is data, not a configuration."""
_FLAG = re.compile(r"(--[A-Za-z][\w.-]{0,80}|-[A-Za-z]{1,3})(?:=|$)|([+~]*[A-Za-z_][\w.-]{0,80})=")
"""The name in `--lr`, `--lr=0.1` or `optimizer.lr=0.1`. Any other word is a value, and is only hashed."""
_QUOTED = re.compile(rb"""['"{:]([A-Za-z_]\w*)(?=['"},:])""")
"""A name that may be a variable's, as in `environ["LR"]`, `${LR}` or `${oc.env:LR,0.1}`."""
_OF_THE_PLACE = re.compile(
    r"(FTKIT|SLURM(?!_ARRAY_TASK_ID)|TORCH(ELASTIC|FT|_NCCL|_DISTRIBUTED)|NCCL|GLOO|OMPI|PMIX?|PET|KUBERNETES"
    r"|RAY_(ADDRESS|JOB|NODE)|SSH|XDG)(_.*)?"
    r"|((GROUP|ROLE|REPLICA)_|(.*_)?(LOCAL|GLOBAL|WORLD|NODE|MACHINE|WORKER)_)?RANK"
    r"|(.*_)?(WORLD_SIZE|HOST|HOSTNAME|ADDR|PORT|VISIBLE_DEVICES|CACHE_DIR)|(OMP|MKL)_NUM_THREADS"
    r"|(POD|NODE|HOST|REPLICA|REPLICA_GROUP)_(NAME|NAMESPACE|ID|UID|IP|INDEX)|NUM_REPLICA(_GROUP)?S"
    r"|((HF|TORCH|CUDA)_)?HOME|(HF_\w+|TRANSFORMERS)_CACHE|(?i:(HTTPS?|ALL|NO)_PROXY)"
    r"|JOB_COMPLETION_INDEX|(PYTHON|LD_LIBRARY_)?PATH|PWD|USER|TERM|TMP(DIR)?|_"
)
"""The variables that say where and how a process runs. Any other variable may decide what it trains."""


def own_experiment(
    settings: Settings, optimizers: Sequence[torch.optim.Optimizer], training: Training
) -> Experiment:
    """Return this replica's experiment. Call this before the replica receives any state."""
    environ = child_environment()
    has_named_replica = _has_named_replica(settings)
    own = Experiment(
        replica_id=settings.replica_id,
        run_id=own_run(settings.run_id).id,
        has_given_run=bool(settings.run_id),
        launch=environ.get(LAUNCH_TIME) or environ.get(RUN_TIME, ""),
        is_named=settings.job != "default" or has_named_replica,
        has_named_job=settings.job != "default",
        has_named_replica=has_named_replica or settings.replica_id != socket.gethostname(),
        is_standalone=environ.get(DERIVED_NAME) == STANDALONE and not has_named_replica,
        is_placed=is_placed(environ, settings.replica_id),
        training=training.index,
        trial=training.trial,
        first_config=training.first_config,
        options=as_constructed(optimizers),
        revision=REVISION,
    )
    if training.declaration is not None:  # The one fact makes ftkit 0.8 see a difference.
        return replace(own, config=training.declaration, facts={"config": short_hash(training.declaration)})
    script, *arguments = sys.argv or [""]
    files = _read_files(start_folders())
    facts = _facts(settings, attach_secrets(arguments), files)
    command = [Path(script).name, *arguments, settings.checkpoint_dir]
    # ftkit 0.8 has looked only in the current folder, and has kept only the last of two files with one name.
    by_name = {Path(path).name: found for path, found in _read_files([Path()]).items()}
    former = replace(
        own,
        command=short_hash(command),
        facts={name: short_hash(value) for name, value in _facts(settings, arguments, by_name).items()},
        files={name: short_hash(found) for name, found in by_name.items()},
    )
    return replace(
        own,
        command="" if may_hold_secret(repr(command)) else former.command,
        facts={name: stored_hash(name, value) for name, value in facts.items()},
        files={path: short_hash(found) for path, found in files.items()},
        former=former,
    )


def _facts(settings: Settings, arguments: Sequence[str], files: _Files) -> dict[str, object]:
    return {
        "the script's name": Path(*sys.argv[:1]).name,
        DIRECTORY: settings.checkpoint_dir,
        **_named_arguments(arguments),
        **_named_variables([content for _, content in files.values()], child_environment()),
    }


def _has_named_replica(settings: Settings) -> bool:
    if DERIVED_NAME in child_environment():  # The name and the number of replicas are the launcher's.
        return settings.replica_id != launch_pipe()[1]
    has_name = is_set("replica_id") or settings.replica_id != socket.gethostname()
    return has_name or REPLICA_INDEX in child_environment() or settings.awaited_replicas > 1


def _named_arguments(words: Sequence[str]) -> dict[str, list[str]]:
    """Return the values of each flag. A credential's flag counts only for the words after its value."""
    found = defaultdict[str, list[str]](list)
    name = "the arguments without a flag"
    for word in words:
        if flag := _FLAG.match(word):
            name = f"the argument {flag[1] or flag[2]}"
        value = word[flag.end() :] if flag else word
        found[name] += [value] if value else []
    for name in [*filter(is_credential, found)]:
        if rest := found.pop(name)[1:]:
            found[name] = rest
    return found


def _named_variables(contents: Sequence[bytes], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables whose names occur in the script or its configuration files."""
    names = {name.decode() for content in contents for name in _QUOTED.findall(content)} & environ.keys()
    kept = (name for name in sorted(names) if not (_OF_THE_PLACE.fullmatch(name) or is_credential(name)))
    return {f"the variable {name}": environ[name] for name in kept}


def _read_files(folders: Sequence[Path]) -> _Files:
    """Return the size and start of the script, and of each configuration file that an argument names."""
    paths = [Path(word.rpartition("=")[2]) for word in sys.argv]
    found = {}
    # A joiner must not wait for a mount that hangs, so the other files are then left out.
    with suppress(StorageError), limited(GLANCE_S):
        for path in (path for path in paths if path.suffix in _CONFIGURATIONS):
            # Each host may keep the script elsewhere, so only its name counts.
            name = (
                path.name if path is paths[0] else f"./{path}" if path == Path(paths[0].name) else str(path)
            )
            with suppress(OSError):
                found[escape_path(name)] = request(f"read {path}", partial(_read_file, folders, path))
    return found


def _read_file(folders: Sequence[Path], path: Path) -> tuple[int, bytes]:
    for place in (folder / path for folder in folders):
        if place.is_file():  # Reading a named pipe would take the script's input.
            with place.open("rb") as file:
                return place.stat().st_size, file.read(_READ_BYTES)
    raise FileNotFoundError(path)
