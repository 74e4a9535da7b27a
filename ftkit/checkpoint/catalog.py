"""Find the checkpoints in a directory, put them in order, and decide which files retention may delete."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from ftkit.checkpoint.manifest import (
    COMMITTING,
    DAMAGED,
    FOLDER,
    MANIFEST,
    Manifest,
    check,
    is_ours,
    parse,
    step_of,
)
from ftkit.checkpoint.parallel import in_parallel
from ftkit.checkpoint.storage import Storage
from ftkit.errors import CheckpointDamaged, CheckpointTooNew
from transport.errors import MalformedState
from transport.state.dtypes import ITEMSIZES


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint as it was found in storage."""

    name: str
    manifest: Manifest | None = field(repr=False)
    """The manifest, or None if it cannot be read."""
    error: CheckpointDamaged | CheckpointTooNew | None = None
    """What the manifest and the file sizes show to be wrong. Only reading the shards finds other damage."""
    was_damaged: bool = False
    """Whether an earlier resume found damage in the shards."""

    @property
    def step(self) -> int:
        """Return the number of committed steps that the checkpoint contains."""
        return step_of(self.name)

    @property
    def problem(self) -> str:
        """Return why the checkpoint is known to be unusable, or an empty string."""
        return str(self.error or ("an earlier resume found it damaged" if self.was_damaged else ""))

    @property
    def time(self) -> float:
        """Return the time of the commit in seconds since 1970, or 0 if it is unknown."""
        return self.manifest.time if self.manifest else 0.0

    @property
    def info(self) -> dict[str, Any]:
        """Return the values that were passed to the commit."""
        return self.manifest.info if self.manifest else {}

    @property
    def ranks(self) -> int:
        """Return the number of ranks in the replica groups that wrote the checkpoint."""
        return len(self.manifest.ranks) if self.manifest else 0

    @property
    def nbytes(self) -> int:
        """Return the size of all tensors. Tied tensors count once."""
        return sum(
            math.prod(entry.shape) * ITEMSIZES[entry.dtype]
            for state in (self.manifest.ranks if self.manifest else ())
            for index, entry in enumerate(state.tensors)
            if entry.block == index
        )

    @property
    def written(self) -> int:
        """Return the size of the shards that this checkpoint wrote, without those that it reuses."""
        shards = self.manifest.shards if self.manifest else {}
        return sum(shard.size for path, shard in shards.items() if path.startswith(f"{self.name}/"))


class Catalog:
    """The content of a checkpoint directory at one moment."""

    def __init__(self, storage: Storage) -> None:
        """List the directory and read all manifests. Raise `StorageError` if the store does not answer."""
        names = [name for name, size in storage.list().items() if size is None and FOLDER.fullmatch(name)]
        found = in_parallel(partial(_scan, storage), names, storage.threads)
        self.files = {name: files for name, (files, _) in zip(names, found, strict=True)}
        """The sizes of ftkit's files, by folder and name."""
        checkpoints = [
            self._examine(name, raw) for name, (_, raw) in zip(names, found, strict=True) if raw is not None
        ]
        self.checkpoints = _newest_first([one for one in checkpoints if one is not None])

    def _examine(self, name: str, raw: bytes) -> Checkpoint | None:
        path = f"{name}/{MANIFEST}"
        try:
            manifest = parse(raw, Manifest, path)
            check(manifest)
        except CheckpointTooNew as error:
            return Checkpoint(name, None, error)
        except CheckpointDamaged as error:
            return None if COMMITTING in self.files[name] else Checkpoint(name, None, error)
        except MalformedState as error:
            return Checkpoint(name, None, CheckpointDamaged(f"{path} is not valid: {error}"))
        return Checkpoint(name, manifest, self.find_missing(manifest), DAMAGED in self.files[name])

    def find_missing(self, manifest: Manifest) -> CheckpointDamaged | None:
        """Return an error if a shard of the manifest is missing or has the wrong size."""
        for path, shard in manifest.shards.items():
            folder, _, file = path.partition("/")
            size = self.files.get(folder, {}).get(file)
            if size is None:
                return CheckpointDamaged(f"{path} is missing")
            if size != shard.size:
                return CheckpointDamaged(f"{path} has {size} bytes instead of {shard.size}")
        return None

    def find(self, name: str) -> Checkpoint | None:
        """Return the checkpoint with this name, if it is committed."""
        return next((one for one in self.checkpoints if one.name == name), None)

    def newest_good(self) -> Checkpoint | None:
        """Return the newest checkpoint that has no known problem."""
        return next((one for one in self.checkpoints if not one.problem), None)

    def refuse_newer_format(self) -> None:
        """Raise `CheckpointTooNew` if a later release has written to the directory."""
        for one in self.checkpoints:
            if isinstance(one.error, CheckpointTooNew):
                raise one.error

    def expendable(self, keep: int) -> list[str]:
        """Return the files that the newest `keep` good checkpoints do not need, with the manifests first.

        Damaged checkpoints do not count towards `keep`. A folder without a manifest may still be receiving
        shards, unless a checkpoint of the same or a later step has been committed.
        """
        self.refuse_newer_format()  # Its manifest may refer to any shard.
        good = [index for index, one in enumerate(self.checkpoints) if not one.problem]
        if not good:
            return []
        kept = self.checkpoints[: good[keep - 1] + 1] if 0 < keep <= len(good) else self.checkpoints
        needed = {path for one in kept if one.manifest for path in one.manifest.shards}
        committed = {one.name for one in self.checkpoints}
        spared = {one.name for one in kept}
        spared |= {n for n in self.files.keys() - committed if step_of(n) > self.checkpoints[good[0]].step}
        paths = [
            f"{folder}/{file}"
            for folder, files in sorted(self.files.items())
            for file in files
            if folder not in spared
        ]
        return sorted(set(paths) - needed, key=lambda path: (not path.endswith(MANIFEST), path))


def _scan(storage: Storage, name: str) -> tuple[dict[str, int], bytes | None]:
    """Return the sizes of ftkit's files in a folder, and the content of the manifest if there is one."""
    files = {file: size for file, size in storage.list(name).items() if size is not None and is_ours(file)}
    try:
        return files, storage.read(f"{name}/{MANIFEST}") if MANIFEST in files else None
    except FileNotFoundError:  # Retention has just deleted it.
        return files, None


def _newest_first(checkpoints: list[Checkpoint]) -> list[Checkpoint]:
    """Sort checkpoints by number and step. One without a readable manifest is placed by step."""

    def position(one: Checkpoint) -> tuple[int, int, float]:
        if one.manifest is not None:
            return one.manifest.number, one.step, one.time
        earlier = (
            other.manifest.number for other in checkpoints if other.manifest and other.step <= one.step
        )
        return max(earlier, default=0), one.step, 0.0

    return sorted(checkpoints, key=lambda one: (position(one), one.name), reverse=True)
