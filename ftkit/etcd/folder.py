"""Keep the files of a job's event log in etcd, with one key for each file."""

from __future__ import annotations

from collections.abc import Sequence

from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys


class EtcdFolder:
    """The `Folder` of `ftkit.telemetry.event_log` in etcd. Reads are served from the last listing."""

    def __init__(self, etcd: Etcd, keys: JobKeys) -> None:
        self._etcd = etcd
        self._prefix = keys.log
        self._listed: dict[str, bytes] = {}

    def list(self, folder: str) -> dict[str, int | None]:
        """Return the size of each file in a folder."""
        start = f"{self._prefix}{folder}/"
        self._listed = {kv.key: kv.value for kv in self._etcd.list(start)[0]}
        return {key.removeprefix(start): len(value) for key, value in self._listed.items()}

    def read(self, path: str) -> bytes:
        """Return the content of a listed file."""
        return self._listed[self._prefix + path]

    def write(self, path: str, parts: Sequence[bytes]) -> None:
        """Write a file."""
        self._etcd.put(self._prefix + path, b"".join(parts))

    def delete(self, path: str) -> None:
        """Delete a file if it exists."""
        self._etcd.delete(self._prefix + path)
