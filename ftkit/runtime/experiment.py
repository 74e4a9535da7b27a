"""Describe what this process has been asked to train, for a comparison with a job or a checkpoint.

The description holds the optimizers' hyperparameters, and the script's declaration. For a script that
declares nothing, it holds hashes of the following instead:

* Each argument.
* The script, and each Python, YAML, TOML, JSON or similar file that an argument names. Of a file over 1 MiB,
  only the size and the first MiB count. A file that cannot be read within 5 s is left out.
* The script's own modules, and the files that it names (`own_files.py`).
* Each variable whose name occurs in the script or in an argument's file, except the known variables of
  launchers, schedulers and hosts, such as `LOCAL_RANK`, which say where a process runs.

A credential, such as `--api-key` or `HF_TOKEN`, may be renewed during a run, so its value is left out. A name
that might mean either, such as `--eos-token`, counts. Its value gets a slow hash, as a stored password does.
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
from ftkit.config.run import (
    DERIVED_NAME,
    LAUNCH_TIME,
    RUN_TIME,
    STANDALONE,
    is_placed,
    submission_of,
    torchrun_folder,
)
from ftkit.config.secrecy import attach_secrets, file_hash, is_credential, may_hold_secret, stored_hash
from ftkit.core.experiment import DIRECTORY, REVISION, Experiment, short_hash
from ftkit.errors import StorageError
from ftkit.process.start_folder import start_folders
from ftkit.runtime.first_start import with_first_start
from ftkit.runtime.own_files import READ_BYTES, hash_own_files
from ftkit.runtime.state.hyperparameters import as_constructed
from ftkit.runtime.state.trainings import Training

_Files = dict[str, tuple[int, bytes]]
_CONFIGURATIONS = {".py", ".yaml", ".yml", ".toml", ".json", ".jsonnet", ".gin", ".ini", ".cfg"}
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
_HOSTS = {"ipykernel_launcher.py", "colab_kernel_launcher.py", "default_worker.py", "_submit.py"}
"""The programs in which notebooks, Ray and submitit run a user's code. Their arguments are not the user's."""
_OF_A_NUMBER = re.compile(
    r"(?i)the (argument|key) (.*[-_.])?"
    r"((replica|replica[-_]?group|group)[-_]?(id|index|rank)|replica|(node|machine|local)[-_]rank)"
)
"""The arguments and keys whose names say that they hold the number of a replica."""
_OF_A_LABEL = re.compile(r"(?i)without a flag|name|replica|role|(?<![a-z])(id|log|out|output|save|dump)")
"""The facts in which a replica's name is only a label. In `--data`, the same word may select a dataset."""
_OF_AN_OUTPUT = re.compile(
    r"(?i)(?<![a-z])(out(put)?|log|result|metric|stat|report|summary|history)s?(?![a-z])"
)
_OF_A_SAVE = re.compile(r"the argument --(save|dump|write)[-_]")


def own_experiment(
    settings: Settings, optimizers: Sequence[torch.optim.Optimizer], training: Training, tuning: str = ""
) -> Experiment:
    """Return this replica's experiment. Call this before the replica receives any state."""
    environ = child_environment()
    has_named_replica = _has_named_replica(settings)
    submission, attempt = submission_of(environ, settings.run_id)
    agent = torchrun_folder(environ)
    own = Experiment(
        replica_id=settings.replica_id,
        run_id=own_run(settings.run_id).id,
        has_given_run=bool(settings.run_id),
        launch=environ.get(LAUNCH_TIME) or environ.get(RUN_TIME) or (agent and short_hash(agent)),
        submission=submission,
        attempt=attempt,
        is_named=settings.job != "default" or has_named_replica,
        has_named_job=settings.job != "default",
        is_standalone=environ.get(DERIVED_NAME) == STANDALONE and not has_named_replica,
        is_placed=is_placed(environ, settings.replica_id),
        training=0 if settings.alone else training.index,  # A test may resume within one process.
        trial=training.trial,
        first_config=training.first_config,
        options=as_constructed(optimizers),
        tuning=tuning,
        accepts_changes=settings.accept_changes,
        revision=REVISION,
    )
    if (config := training.declaration) is not None:
        numbers = _own_numbers(settings, {})
        plain = {short_hash(form(number)) for number in numbers for form in (int, str)}
        keys = {f"the key {key}": value for key, value in config.hashes.items()}
        numbered = {key: "" for key, value in keys.items() if value in plain or _OF_A_NUMBER.fullmatch(key)}
        # The one fact makes ftkit 0.8 see a difference.
        return replace(own, config=config, facts={"config": short_hash(config)}, numbered=numbered)
    if Path(*sys.argv[:1]).name in _HOSTS:
        return own
    return with_first_start(_with_command(own, settings), settings)


def _with_command(own: Experiment, settings: Settings) -> Experiment:
    script, *arguments = sys.argv or [""]
    files = _read_files(start_folders())
    facts = _facts(settings, attach_secrets(arguments), files)
    hashes = hash_own_files(files.get(escape_path(Path(script).name), (0, b""))[1])
    hashes |= {path: file_hash(path, *found) for path, found in files.items() if not _is_output(path)}
    command = [Path(script).name, *arguments, settings.checkpoint_dir]
    # ftkit 0.8 has looked only in the current folder, and has kept only the last of two files with one name.
    by_name = {Path(path).name: found for path, found in _read_files([Path()]).items()}
    former = replace(
        own,
        command=short_hash(command),
        facts={name: short_hash(value) for name, value in _facts(settings, arguments, by_name).items()},
        files={name: short_hash(found) for name, found in by_name.items() if not _is_output(name)},
    )
    return replace(
        own,
        command="" if may_hold_secret(repr(command)) else former.command,
        facts={name: stored_hash(name, value) for name, value in facts.items()},
        files=hashes,
        numbered=_numbered(facts, _own_numbers(settings, facts), settings.replica_id),
        former=former,
    )


def _is_output(path: str) -> bool:
    """Return whether the script seems to write this file, which would then differ in each start."""
    flags = [
        name for name, values in _named_arguments(sys.argv[1:]).items() if Path(path) in map(Path, values)
    ]
    is_result = path.endswith(".json") and any(map(_OF_AN_OUTPUT.search, [*flags, Path(path).name]))
    return is_result or any(map(_OF_A_SAVE.match, flags))


def _own_numbers(settings: Settings, facts: Mapping[str, object]) -> set[str]:
    """Return the numbers by which the user knows this replica.

    A scheduler's number may select a sweep's run, so it counts only with a name or a request for peers.
    """
    environ = child_environment()
    texts = [str(value) for name, value in facts.items() if _OF_A_NUMBER.fullmatch(name)]
    if environ.get(DERIVED_NAME) == STANDALONE and not _has_named_replica(settings):
        return set()
    if _has_named_replica(settings) or settings.job != "default" or DERIVED_NAME not in environ:
        texts += [environ.get(REPLICA_INDEX, ""), environ.get("REPLICA_GROUP_ID", "")]
    if _has_named_replica(settings):
        texts += [settings.replica_id]
    return {number for text in texts for number in re.findall(r"\d+", text)[-1:]}


def _numbered(facts: Mapping[str, object], numbers: set[str], replica_id: str) -> dict[str, str]:
    """Return a hash of each fact that holds the replica's number or name, as in `logs/run-3`, without it."""
    found = {}
    for name, value in facts.items():
        text = repr(value)
        if _OF_A_LABEL.search(name):
            text = re.sub(rf"(?<![^\W_]){re.escape(replica_id)}(?![^\W_])", "#", text)
        text = re.sub(r"\d+(\.\d+)*", lambda one: "#" if one[0] in numbers else one[0], text)
        if text != repr(value):
            found[name] = stored_hash(name, text)
    return found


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
                return place.stat().st_size, file.read(READ_BYTES)
    raise FileNotFoundError(path)
