"""Check that this machine can use `checkpoint_dir`, with one small file that belongs to no checkpoint."""

from __future__ import annotations

import secrets
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import Empty, SimpleQueue

from ftkit.checkpoint.storage import Storage, redact
from ftkit.cli.checks import Diagnosis, fail, ok, warn
from ftkit.config.paths import escape_path
from ftkit.errors import FtkitError, StorageError

LIMIT_S = 30.0
"""How long the check may take. A store or a mount that hangs raises no error for minutes."""
_NAME = "storage"
_ADVICE = (
    "check that the bucket or the mount exists and has space, and that these credentials may write, list, "
    "read and delete there; see docs/checkpoints.md#storage"
)
_SOFT_DELETE = (
    "soft delete bills every deleted checkpoint for that time; turn it off with `gcloud storage buckets "
    "update --clear-soft-delete gs://BUCKET`"
)


def storage_finding(url: str | None) -> Diagnosis:
    """Write, list, read and delete a file in the directory `url`, and report the first step that fails."""
    if url is None:
        advice = (
            "pass --checkpoint-dir, even if the script sets it; without it, losing all replicas loses the job"
        )
        return warn(_NAME, "not checked, because checkpoint_dir is not set", advice)
    found: SimpleQueue[Diagnosis] = SimpleQueue()
    threading.Thread(target=lambda: found.put(_check(url)), name="doctor storage", daemon=True).start()
    try:
        return found.get(timeout=LIMIT_S)
    except Empty:
        advice = "check the store's address, such as AWS_ENDPOINT_URL, or the server of the mount"
        return fail(_NAME, f"{redact(url)} has not answered within {LIMIT_S:g} s", advice)


def _check(url: str) -> Diagnosis:
    try:
        storage = Storage(url)
        with ExitStack() as cleanup:
            for folder in reversed(created := _missing_folders(storage)):
                cleanup.callback(_remove, folder)  # It might hide a missing mount, or have the wrong owner.
            _try(storage)
        kept_s = storage.soft_delete_s()
    except (FtkitError, OSError) as error:
        return fail(_NAME, str(error), _ADVICE)
    text = f"files in {storage.url} can be written, listed, read and deleted"
    if len(created) > 1:
        advice = "check the path, and that its file system is mounted; a job would create the folders"
        return warn(_NAME, f"{text}, but {escape_path(str(created[-1]))} does not exist yet", advice)
    if kept_s is None:
        return warn(_NAME, f"{text}, but it is unknown whether the bucket keeps deleted files", _SOFT_DELETE)
    if kept_s:
        return warn(
            _NAME, f"{text}, but the bucket keeps deleted files for {kept_s / 86400:g} days", _SOFT_DELETE
        )
    return ok(_NAME, f"{text} (whether other machines see them was not tested)")


def _missing_folders(storage: Storage) -> list[Path]:
    """Return the local folders that a write would create, innermost first."""
    path = Path(storage.path)
    return [one for one in (path, *path.parents) if storage.is_local and not one.exists()]


def _remove(folder: Path) -> None:
    with suppress(OSError):  # A job may have started there meanwhile.
        folder.rmdir()


def _try(storage: Storage) -> None:
    name = f"probe-{secrets.randbits(62)}"
    content = secrets.token_bytes(4096)
    storage.list()  # A missing bucket gives the clearest error here.
    storage.write(name, [content])
    try:
        if name not in storage.list():
            raise StorageError(f"the listing of {storage.url} lacks a new file, so it may come from a cache")
        if storage.read(name) != content:
            raise StorageError(f"a file in {storage.url} differs from what was written")
    finally:
        storage.delete(name)
    if name in storage.list():
        raise StorageError(f"{name} is still listed in {storage.url} after it was deleted")
