"""Store the description of the job that uses a checkpoint directory.

The job rewrites `owner.json` every few seconds. That is not enough on a mounted bucket, which may refuse to
overwrite a file, or may serve its old content from a cache. There, each description also goes into a new,
numbered file in the folder `owners`. Readers find these copies by listing that folder.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
import tenacity

from ftkit.checkpoint import OWNER
from ftkit.checkpoint.storage import Storage
from ftkit.errors import StorageError

_FOLDER: Final = "owners"
_COPY: Final = re.compile(r"[0-9]{12}\.json")


def read_owner(storage: Storage) -> dict[str, Any] | None:
    """Return the latest description of the job with the highest token, or None if there is none."""
    found = []
    copies = [_path(number) for number in reversed(_copies(storage))]
    for path in (*copies, OWNER):
        try:
            found.append(_read(storage, path))
        except StorageError:  # A mounted bucket may refuse to open a file that is being written.
            if path == OWNER and not any(found):
                raise
    # A job of an earlier release writes only `owner.json`. Among equal tokens, `max` picks the newest copy.
    return max((one for one in found if one is not None), key=_token, default=None)


def write_owner(storage: Storage, owner: Mapping[str, Any]) -> None:
    """Store a description of the job, so that readers on all machines see it at once."""
    raw = msgspec.json.encode(owner)
    copies = _copies(storage)
    try:
        storage.write(OWNER, [raw], durable=False)
        if not (copies or storage.is_fuse):
            return
    except StorageError:
        # A failed write removes the file. If the file is still there, the mount has refused to overwrite it.
        if not (storage.is_local and OWNER in storage.list()):
            raise
    # Deleting comes first, so that the copies do not pile up on a mount that refuses it.
    for number in copies[:-1]:
        storage.delete(_path(number))
    storage.write(_path(max(copies, default=0) + 1), [raw], durable=False)


def _copies(storage: Storage) -> list[int]:
    names = storage.list(_FOLDER) if storage.is_local else {}
    return sorted(int(name.removesuffix(".json")) for name in names if _COPY.fullmatch(name))


def _path(number: int) -> str:
    return f"{_FOLDER}/{number:012}.json"


def _token(owner: Mapping[str, Any]) -> int:
    return token if isinstance(token := owner.get("token"), int) else 0


def _read(storage: Storage, path: str) -> dict[str, Any] | None:
    retrying = tenacity.Retrying(  # A running job may be rewriting the file.
        retry=tenacity.retry_if_exception_type((msgspec.MsgspecError, RecursionError, UnicodeDecodeError)),
        stop=tenacity.stop_after_attempt(3),
        wait=tenacity.wait_fixed(0.05),
    )
    with suppress(FileNotFoundError, tenacity.RetryError):
        return retrying(lambda: msgspec.json.decode(storage.read(path), type=dict[str, Any]))
    return None
