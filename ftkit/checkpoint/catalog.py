"""Find the checkpoints in a directory, and sort them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import msgspec

from ftkit.checkpoint.manifest import (
    COMMITTED,
    COMMITTING,
    DAMAGED,
    FOLDER,
    MANIFEST,
    CheckpointManifest,
    ManifestSummary,
    check,
    checksum,
    is_ours,
    parse,
    step_of,
)
from ftkit.checkpoint.parallel import in_parallel
from ftkit.checkpoint.storage import Storage
from ftkit.errors import CheckpointDamaged, CheckpointTooNew
from transport.errors import MalformedState

_valid: set[str] = set()
"""The checksums of the manifest files that have passed `check` in this process.

Each checkpoint reads the earlier manifests several times. A file that has changed has another checksum.
"""


def note_valid(raw: bytes) -> None:
    """Record that the manifest in these bytes has passed `check`."""
    _valid.add(checksum(raw))


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint as it was found in storage."""

    name: str
    manifest: CheckpointManifest | None = field(repr=False)
    """The manifest, or None if it cannot be read."""
    error: CheckpointDamaged | CheckpointTooNew | None = None
    """The problem that was found by reading the manifest and checking the file sizes, or None.

    The tensor data is not read for this check, so a checkpoint without an error may still be corrupt.
    """
    was_damaged: bool = False
    """Whether a resume or a later checkpoint has found this checkpoint's tensor files damaged."""

    @property
    def step(self) -> int:
        """Return how many training steps had been completed when the checkpoint was taken."""
        return step_of(self.name)

    @property
    def number(self) -> int:
        """Return the number by which checkpoints are sorted, or 0 if the manifest cannot be read."""
        return self.manifest.number if self.manifest else 0

    @property
    def problem(self) -> str:
        """Return why the checkpoint is known to be unusable, or an empty string."""
        return str(self.error or ("a job has found its data damaged" if self.was_damaged else ""))

    @property
    def non_finite(self) -> tuple[str, ...]:
        """Return the tensors whose NaN or infinite values show that training had failed."""
        record = self.manifest.finiteness if self.manifest else None
        return () if record is None else record.non_finite

    @property
    def is_good(self) -> bool:
        """Return whether the checkpoint is neither known to be damaged nor known to be non-finite."""
        return not (self.problem or self.non_finite)

    @property
    def time(self) -> float:
        """Return when the checkpoint was completed, in seconds since 1970, or 0 if that is unknown."""
        return self.manifest.time if self.manifest else 0.0

    @property
    def info(self) -> dict[str, Any]:
        """Return the metadata that was passed to `CheckpointStore.commit` as `info`."""
        return self.manifest.info if self.manifest else {}

    @property
    def ranks(self) -> int:
        """Return the number of ranks per replica group at the time when the checkpoint was written."""
        return len(self.manifest.ranks) if self.manifest else 0

    @property
    def nbytes(self) -> int:
        """Return the size of all tensors. Tied tensors count once."""
        return sum(
            entry.nbytes
            for state in (self.manifest.ranks if self.manifest else ())
            for index, entry in enumerate(state.tensors)
            if entry.block == index
        )

    @property
    def written(self) -> int:
        """Return how many bytes of tensor files are in this checkpoint's own folder.

        A checkpoint may also refer to the files of earlier checkpoints. Those files are not counted.
        """
        shards = self.manifest.shards if self.manifest else {}
        return sum(shard.size for path, shard in shards.items() if path.startswith(f"{self.name}/"))


class Catalog:
    """A cached listing of a checkpoint directory.

    Create a new catalog for each operation, because the cache is never refreshed. Each folder is listed once,
    and each manifest is read once. A directory may hold thousands of checkpoints, so nothing is read until it
    is needed.
    """

    def __init__(
        self, storage: Storage, only: str | None = None, *, known: Mapping[str, Checkpoint] | None = None
    ) -> None:
        """List the directory of `storage`. With `only`, ignore all checkpoints but the one of that name.

        `known` holds what an earlier catalog has found, which `checkpoints` then does not read again. With
        `known`, a manifest may be only a `ManifestSummary`.
        """
        self._kind = CheckpointManifest if known is None else ManifestSummary
        self._known = known or {}
        self._storage = storage
        self._only = only
        self._files: dict[str, dict[str, int]] = {}
        self._found: dict[str, Checkpoint | None] = {}

    @cached_property
    def folders(self) -> list[str]:
        """Return the names of all checkpoint folders, complete or not, highest step first."""
        found = self._storage.list() if self._only is None else {self._only: None}
        names = [name for name, size in found.items() if size is None and FOLDER.fullmatch(name)]
        return sorted(names, key=lambda name: (step_of(name), name), reverse=True)

    def files(self, folder: str) -> dict[str, int]:
        """Return the sizes of ftkit's files in a folder."""
        if folder not in self._files:
            found = self._storage.list(folder).items()
            ours = {file: size for file, size in found if size is not None and is_ours(file)}
            self._files.setdefault(folder, ours)
        return self._files[folder]

    def find(self, name: str) -> Checkpoint | None:
        """Return the checkpoint with this name, or None if it does not exist or was never completed."""
        if name not in self._found:
            self._found[name] = self._examine(name) if MANIFEST in self.files(name) else None
        return self._found[name]

    def _examine(self, name: str) -> Checkpoint | None:
        path = f"{name}/{MANIFEST}"
        try:
            raw = self._storage.read(path)
            if checksum(raw) in _valid:
                manifest = msgspec.json.decode(raw, type=self._kind)
            else:
                manifest = parse(raw, CheckpointManifest, path)
                check(manifest)
                note_valid(raw)
        except FileNotFoundError:  # Retention has just deleted it.
            return None
        except CheckpointTooNew as error:
            return Checkpoint(name, None, error)
        except CheckpointDamaged as error:
            return None if COMMITTING in self.files(name) else Checkpoint(name, None, error)
        except MalformedState as error:
            return Checkpoint(name, None, CheckpointDamaged(f"{path} is not valid: {error}"))
        return Checkpoint(name, manifest, self.find_missing(manifest), DAMAGED in self.files(name))

    @cached_property
    def checkpoints(self) -> list[Checkpoint]:
        """Return all checkpoints, newest first. Call `refresh` before you rely on a known one's health."""
        self._read(name for name in self.folders if name not in self._known)
        found = (self._found.get(name, self._known.get(name)) for name in self.folders)
        return _newest_first([one for one in found if one is not None])

    def refresh(self, names: Iterable[str]) -> bool:
        """Read these checkpoints if they are only known from earlier, and return whether any was."""
        if has_read := self._read(names):
            vars(self).pop("checkpoints", None)
        return has_read

    def _read(self, names: Iterable[str]) -> bool:
        unread = [name for name in names if name not in self._found]
        in_parallel(self.find, unread, self._storage.threads)
        return bool(unread)

    def lost(self) -> list[Checkpoint]:
        """Return the checkpoints that were once complete but have lost their manifest file.

        The marker file `COMMITTED` shows that a checkpoint was once complete. The highest step comes first.
        """
        return [
            Checkpoint(name, None, CheckpointDamaged(f"{name}/{MANIFEST} is missing"))
            for name in self.folders
            if COMMITTED in self.files(name) and MANIFEST not in self.files(name)
        ]

    def find_missing(self, manifest: CheckpointManifest) -> CheckpointDamaged | None:
        """Return an error if a tensor file that the manifest lists is missing or has the wrong size."""
        for path, shard in manifest.shards.items():
            folder, _, file = path.partition("/")
            size = self.files(folder).get(file)
            if size != shard.size:  # The listing may come from a cache.
                size = self._storage.size(path)
            if size is None:
                return CheckpointDamaged(f"{path} is missing")
            if size != shard.size:
                return CheckpointDamaged(f"{path} has {size} bytes instead of {shard.size}")
        return None

    def latest_intact(self) -> CheckpointManifest | None:
        """Return the manifest with the highest step among those of undamaged checkpoints, or None."""
        return next((one.manifest for one in map(self.find, self.folders) if one and not one.problem), None)

    def refuse_newer_format(self) -> None:
        """Raise `CheckpointTooNew` if a newer version of ftkit has written to the directory."""
        for one in self.checkpoints:
            if isinstance(one.error, CheckpointTooNew):
                raise one.error

    def unneeded(self, folders: list[str], kept: list[Checkpoint]) -> dict[str, list[str]]:
        """Return the files in `folders` that no checkpoint in `kept` needs, keyed by folder."""
        needed = {path for one in kept if one.manifest for path in one.manifest.shards}
        return {
            name: [file for file in self.files(name) if f"{name}/{file}" not in needed] for name in folders
        }


def _newest_first(checkpoints: list[Checkpoint]) -> list[Checkpoint]:
    """Sort checkpoints from newest to oldest, by `CheckpointManifest.number` and then by step.

    If a manifest is unreadable, the checkpoint's number is unknown. That checkpoint is placed by its step.
    """

    def position(one: Checkpoint) -> tuple[int, int, float]:
        if one.manifest is not None:
            return one.manifest.number, one.step, one.time
        earlier = (
            other.manifest.number for other in checkpoints if other.manifest and other.step <= one.step
        )
        return max(earlier, default=0), one.step, 0.0

    return sorted(checkpoints, key=lambda one: (position(one), one.name), reverse=True)
