"""Keep the parts of a replica group's snapshots in a folder on one host.

Each part is a checkpoint directory of its own, which holds the state of one rank and of its copies::

    <snapshot_dir>/<hash of checkpoint_dir and replica id>/<quorum id>-<step>/<rank>/step-000000120-0/

All ranks on the host use the folder, and any of them may delete an old snapshot. No file ever changes.
"""

from __future__ import annotations

import fcntl
import glob
import re
import shutil
import threading
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from pathlib import Path

from ftkit.checkpoint.leftovers import describe_leftovers, locked
from ftkit.checkpoint.limits import limited, request
from ftkit.checkpoint.manifest import checksum
from ftkit.checkpoint.storage import mount_type
from ftkit.checkpoint.store import Checkpoint, CheckpointStore
from ftkit.core.model import Version
from ftkit.errors import CheckpointDamaged, StorageError
from transport.free_memory import available_memory

_PART = re.compile(r"([0-9]+)-([0-9]+)/([0-9]+)")
_MOST_USED = 0.9
"""The fraction of the available space that snapshots may take. NCCL and data loaders need /dev/shm too."""


class HostParts:
    """The parts that one replica group has on this host."""

    def __init__(self, snapshot_dir: str, location: str, replica_id: str) -> None:
        """Name the folder. `location` is that of the job's `checkpoint_dir`."""
        self._snapshot_dir = snapshot_dir
        self._replica_id = replica_id
        self.root = self._root_for(location)
        self._asked_at = 0.0
        self._has_answered = threading.Event()
        """Cleared while the request of `_asked_at` has no answer."""
        self._has_answered.set()

    def _root_for(self, location: str) -> Path:
        return Path(self._snapshot_dir, "ftkit-" + checksum(f"{location} {self._replica_id}".encode())[:16])

    def follow(self, location: str) -> bool:
        """Name the folder again, and return whether it has changed. A mount may have resolved links late."""
        before = self.root
        self.root = self._root_for(location)
        return self.root != before

    def path(self, version: Version, part: int) -> Path:
        """Return the folder of a part."""
        return self.root / f"{version.epoch}-{version.step}" / str(part)

    def listing(self) -> list[tuple[Version, int]]:
        """Return the version and the number of each part, whether or not it is complete."""
        names = (_PART.fullmatch(f"{path.parent.name}/{path.name}") for path in self.root.glob("*/*"))
        return [(Version(int(name[1]), int(name[2])), int(name[3])) for name in names if name]

    def open(self, version: Version, part: int) -> tuple[CheckpointStore, Checkpoint]:
        """Return a part, or raise `CheckpointError` if its files are incomplete. No tensor is read."""
        store = CheckpointStore(self.path(version, part))
        for checkpoint in store.checkpoints():
            store.reader(checkpoint)
            if (checkpoint.number, checkpoint.step) == version:
                return store, checkpoint
        raise CheckpointDamaged(f"the part of rank {part} is incomplete")

    def starts(self, version: Version, part: int) -> int:
        """Return how many starts have loaded a part on this host."""
        return len(list(self.path(version, part).parent.glob(f"{part}.start-*")))

    def note_start(self, version: Version, part: int) -> None:
        """Count a start that loads a part."""
        self.path(version, part).with_suffix(f".start-{self.starts(version, part)}").touch()

    def make_root(self) -> None:
        """Create the group's folder, which only this user can open."""
        self.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.root.chmod(0o700)  # This fails if another user has created the folder.

    def require_answer(self, limit_s: float) -> None:
        """Call `make_root`, and raise `StorageError` if the mount has not answered for `limit_s` seconds.

        The time of an earlier request counts, so a mount that hangs for good delays only the first snapshot.
        """

        def ask() -> None:
            try:
                self.make_root()
            finally:
                self._has_answered.set()

        if not self._has_answered.wait(self._asked_at + limit_s - time.monotonic()):
            raise StorageError(f"snapshot_dir={self._snapshot_dir} does not answer. Check its mount")
        self._has_answered.clear()
        self._asked_at = time.monotonic()
        with limited(limit_s):
            request(f"open snapshot_dir={self._snapshot_dir}", ask)

    def make_folder(self, version: Version) -> None:
        """Create a snapshot's folder."""
        self.make_root()
        self.path(version, 0).parent.mkdir(exist_ok=True)

    def keep_only(self, versions: Collection[Version]) -> None:
        """Delete all other snapshots."""
        for folder in set(self.root.glob("*")) - {self.path(version, 0).parent for version in versions}:
            shutil.rmtree(folder, ignore_errors=True)

    def clear_if_unused(self) -> None:
        """Delete all snapshots, unless a running rank holds the folder's lock."""
        with ExitStack() as stack:
            try:
                stack.enter_context(locked(self.root, fcntl.LOCK_EX | fcntl.LOCK_NB))
            except BlockingIOError:
                return
            except OSError:  # NFS grants no exclusive lock on a directory.
                pass
            self.keep_only([])

    def require_room(self, nbytes: int, staged: int) -> None:
        """Raise `StorageError` unless the folder can grow to `nbytes`, beside `staged` new bytes of memory.

        Files in memory count against the limit of a container, which the kernel enforces by killing.
        """
        memory = available_memory()
        if staged > _MOST_USED * memory:
            raise self._lack(
                f"snapshots need {staged / _MOST_USED / 1e6:.0f} MB of memory for a copy of the state, but "
                f"only {memory / 1e6:.0f} MB are available"
            )
        room = shutil.disk_usage(self.root).free
        if mount_type(str(self.root.resolve())) == "tmpfs":
            room = min(room, memory - staged)
        # Another rank may be deleting these folders, which `Path.rglob` does not tolerate.
        for name in glob.iglob("**/*.safetensors", root_dir=self.root, recursive=True):
            with suppress(OSError):
                room += (self.root / name).stat().st_size
        if nbytes > _MOST_USED * room:
            raise self._lack(
                f"snapshots need {nbytes / _MOST_USED / 1e6:.0f} MB in {self.root.parent}, but its size or "
                f"the memory allows only {room / 1e6:.0f} MB"
            )

    def _lack(self, text: str) -> StorageError:
        return StorageError(", and ".join(filter(None, [text, describe_leftovers(self.root)])))
