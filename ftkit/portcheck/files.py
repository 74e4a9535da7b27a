"""Undo what a run does to files, so that every run starts from the user's files and leaves them as they were.

Before a process of the script creates, replaces or deletes a path, it adds the path to the run's journal and
copies the old content. Only those paths are ever touched again. Three kinds of changes stay: those in hidden
folders such as `~/.cache`, those within an existing file such as a log, and those of other programs.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import re
import shutil
from pathlib import Path
from typing import Any

_JOURNAL = "files"
_BEFORE = "files-before"
_SNAPSHOT = "files-at-fault"
_KEPT = re.compile(
    r"^/(proc|sys|dev(?!/shm))/|^/dev/shm/[^/]*$"
    r"|/(\.[^/]*/|__pycache__|torchinductor_|pymp-|ftkit-(private|launch|prepare|check-port)-)"
)
"""Caches and the files through which running processes communicate."""
_NEW_FOLDER = "F"
_NEW = "N"
_OLD = "O"


def audit(folder: Path, event: str, args: tuple[Any, ...]) -> dict[str, bool]:
    """Remember the paths that an audit event of Python is about to change. `folder` is the run's.

    Return the result of `remember` if the event opens a file, or renames one.
    """
    match event, args:
        # `tempfile` opens its folder for writing, through an opener of its own.
        case "open", (path, _, flags) if flags & (os.O_CREAT | os.O_TRUNC) and not os.path.isdir(path):
            return remember(folder, path, only_if_new=not flags & os.O_TRUNC)
        case "os.mkdir", (path, _, -1):
            remember(folder, path, only_if_new=True, new=_NEW_FOLDER)
        case ("os.remove" | "shutil.rmtree", (path, -1 | None) | (path,)) | ("os.symlink", (_, path, -1)):
            remember(folder, path, follows=False)
        case "os.rename", (source, target, -1, -1):
            remember(folder, source, follows=False)
            return remember(folder, target, follows=False)
    return {}


def remember(
    folder: Path, name: object, *, only_if_new: bool = False, new: str = _NEW, follows: bool = True
) -> dict[str, bool]:
    """Add a path to the journal unless its changes stay. `follows` says that the change goes through a link.

    Return an entry for `Update.written`, if the path is one of the script's.
    """
    if not isinstance(name, str | bytes | os.PathLike):
        return {}
    path = Path(os.fsdecode(name))
    path = path.resolve() if follows else path.parent.resolve() / path.name
    # The script itself may run in a hidden folder.
    shared = os.path.commonpath([path, Path.cwd()]).rstrip("/")
    is_special = path.exists() and not (path.is_file() or path.is_dir())
    if (
        is_special
        or path.is_relative_to(folder.parent.resolve())
        or _KEPT.search(str(path).removeprefix(shared))
    ):
        return {}
    _note(folder, path, only_if_new, new)
    return {} if path.suffix == ".lock" else {os.fsdecode(name): only_if_new}


def _note(folder: Path, path: Path, only_if_new: bool, new: str) -> None:
    with (folder / _JOURNAL).open("ab") as journal:
        fcntl.flock(journal, fcntl.LOCK_EX)
        copy = _place(folder / _BEFORE, path)
        if not copy.with_suffix(f".{new}").exists():
            copy.parent.mkdir(exist_ok=True)
            is_old = os.path.lexists(path) and not copy.with_suffix(f".{_NEW_FOLDER}").exists()
            if is_old and not only_if_new:
                _copy(path, copy)
            if not (is_old and only_if_new):
                journal.write(os.fsencode(f"{_OLD if is_old else new}{path}\0"))
                journal.flush()
                copy.with_suffix(f".{new}").touch()


def undo(folder: Path) -> None:
    """Return the paths in a run's journal to their first contents. The run's processes must have ended."""
    for kind, path in reversed(_entries(folder)):
        if kind == _OLD:
            _copy(_place(folder / _BEFORE, path), path)
        elif kind == _NEW_FOLDER:
            with contextlib.suppress(OSError):  # Another program has put something into it.
                path.rmdir()
        elif path.is_dir() and not path.is_symlink():  # The script has renamed a folder to this path.
            shutil.rmtree(path)
        elif os.path.lexists(path):
            path.unlink()
    shutil.rmtree(folder / _BEFORE, ignore_errors=True)


def backup(folder: Path) -> None:
    """Copy the present contents of the paths in a run's journal."""
    for kind, path in _entries(folder):
        with contextlib.suppress(OSError):  # The path is gone again.
            if kind != _NEW_FOLDER:
                _copy(path, _place(folder / _SNAPSHOT, path))
            elif path.is_dir():
                _place(folder / _SNAPSHOT, path).mkdir(parents=True)


def restore_backup(source: Path, folder: Path) -> None:
    """Bring back the backup of the run in `source`, as changes of the run in `folder`."""
    for kind, path in _entries(source):
        if os.path.lexists(copy := _place(source / _SNAPSHOT, path)):
            _note(folder, path, kind == _NEW_FOLDER, _NEW if kind == _OLD else kind)
            _copy(copy, path)


def delete_backup(folder: Path) -> None:
    """Delete a run's backup."""
    shutil.rmtree(folder / _SNAPSHOT, ignore_errors=True)


def _entries(folder: Path) -> list[tuple[str, Path]]:
    journal = folder / _JOURNAL
    entries = os.fsdecode(journal.read_bytes()).split("\0")[:-1] if journal.exists() else []
    return [(entry[0], Path(entry[1:])) for entry in entries]


def _place(copies: Path, path: Path) -> Path:
    return copies / hashlib.sha256(bytes(path)).hexdigest()


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    if source.is_symlink() or target.is_symlink():
        target.unlink(missing_ok=True)
    if source.is_dir() and not source.is_symlink():
        shutil.copytree(source, target, symlinks=True, dirs_exist_ok=True)
    else:
        shutil.copy2(source, target, follow_symlinks=False)
