"""Save, load and delete the checkpoints in one directory.

Saving has two phases. First, each participating process (a writer) saves its part of the state (a share) and
gets a `Receipt`. Then one process commits the checkpoint by writing the manifest, which lists the contents. A
checkpoint does not count until its manifest is complete.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

import msgspec

from ftkit.checkpoint.archive import copy_checkpoint
from ftkit.checkpoint.catalog import Catalog, Checkpoint, note_valid
from ftkit.checkpoint.finite import describe, judge
from ftkit.checkpoint.limits import request
from ftkit.checkpoint.lineage import LINEAGE, Lineage, refuse_to_save
from ftkit.checkpoint.manifest import (
    COMMITTED,
    COMMITTING,
    DAMAGED,
    FOLDER,
    INDEX,
    MANIFEST,
    CheckpointManifest,
    Chunk,
    ChunkIndex,
    check,
    checkpoint_name,
    checksum,
    dump,
    parse,
    step_of,
)
from ftkit.checkpoint.owner import read_owner, write_owner
from ftkit.checkpoint.parallel import in_parallel
from ftkit.checkpoint.reader import Reader
from ftkit.checkpoint.retention import KEEP_EVERY, expendable
from ftkit.checkpoint.share import Share
from ftkit.checkpoint.storage import Storage
from ftkit.checkpoint.writer import write_share
from ftkit.errors import (
    CheckpointDamaged,
    CheckpointError,
    CheckpointMismatch,
    ConfigError,
    NoUsableCheckpoint,
    StorageError,
)
from transport.errors import MalformedState, StateMismatch

__all__ = ["Checkpoint", "CheckpointStore", "Receipt", "checkpoint_name", "mismatch"]

logger = logging.getLogger(__name__)

_T = TypeVar("_T")

VERIFY_BYTES = 256 << 20
VERIFY_S = 5.0
"""How much of the data that it reuses a process reads back per checkpoint, and for how many seconds at most.

Reading all of a large frozen model each time would be costly in a bucket, and too slow after SIGTERM.
"""
SETTLE_S = 5.0
"""How long a bucket may take to report the full size of a file that has just been written."""


class Receipt(msgspec.Struct, frozen=True):
    """Proof that one process has finished saving its part of a checkpoint.

    `CheckpointStore.commit` needs a receipt from every process that takes part.
    """

    rank: int
    ranks: int
    writer: int
    writers: int
    checksum: str
    """The checksum of the index file, which lists the tensor slices that the process has saved."""

    @property
    def file(self) -> str:
        """Return the name of the index file, which lists the tensor slices that the process has saved."""
        return f"rank{self.rank}-writer{self.writer}.json"


def _receipt(index: ChunkIndex, raw: bytes) -> Receipt:
    return Receipt(index.rank, index.ranks, index.writer, index.writers, checksum(raw))


class CheckpointStore:
    """The checkpoints of one job, in a local directory or an object store.

    Any thread may call the methods. They raise `StorageError` if the store is unreachable, full or refuses
    access.
    """

    def __init__(self, url: str | os.PathLike[str]) -> None:
        """Use the checkpoint directory at `url`.

        Raise `ConfigError` if the URL's scheme is unknown or needs a package that is not installed.
        """
        self._storage = Storage(url)
        self.url = self._storage.url
        """The URL without credentials, for messages."""
        self.locate = self._storage.locate
        self._only: str | None = None
        self._is_read_only = False
        self._receipts: dict[str, Receipt] = {}
        """A cache of the last result of the method `receipts`, keyed by file path.

        Callers poll that method, and the cache avoids reading the same files again.
        """
        self._known: dict[str, Checkpoint] = {}
        """The outlines of the intact checkpoints that `_overview` has last found."""
        self._verified: set[str] = set()
        """The reused shards that `write` has read back in its current pass over all of them."""

    @property
    def location(self) -> str:
        """The URL in a form for comparisons. It is final only if `is_located` holds."""
        return self._storage.location

    @property
    def is_located(self) -> bool:
        """Whether the file system has resolved the links in `location`. `locate` waits for that."""
        return self._storage.is_located

    @staticmethod
    def for_reading(url: str) -> CheckpointStore:
        """Return a store in which `resume` changes nothing.

        `url` is a checkpoint directory, or the folder of one checkpoint. In the second case, the store shows
        only that checkpoint.
        """
        storage = Storage(url)
        storage.locate()
        if storage.is_local and request(f"look up {storage.url}", lambda: os.path.islink(url.rstrip("/"))):
            url = storage.path
        parent, slash, name = url.rstrip("/").rpartition("/")
        is_folder = FOLDER.fullmatch(name) is not None
        store = CheckpointStore((parent + slash or ".") if is_folder else url)
        store._only = name if is_folder else None
        store._is_read_only = True
        return store

    def checkpoints(self) -> list[Checkpoint]:
        """Return all checkpoints, newest first, including damaged ones."""
        return Catalog(self._storage, self._only).checkpoints

    def newest(self, accepts: Callable[[Checkpoint], bool]) -> Checkpoint | None:
        """Return the newest checkpoint that `accepts` allows, in a brief form that cannot be loaded."""
        catalog = self._overview()
        while (found := next(filter(accepts, catalog.checkpoints), None)) and catalog.refresh([found.name]):
            pass
        return found

    def _overview(self) -> Catalog:
        """Return a catalog that reads only new and damaged checkpoints, because a job may keep thousands."""
        catalog = Catalog(self._storage, self._only, known=self._known)
        self._known = {one.name: _outline(one) for one in catalog.checkpoints if not one.problem}
        return catalog

    def latest_intact(self) -> CheckpointManifest | None:
        """Return the manifest of the newest undamaged checkpoint, without reading the older ones."""
        return Catalog(self._storage, self._only).latest_intact()

    def lost(self) -> list[Checkpoint]:
        """Return the checkpoints that were once complete but have lost their manifest."""
        return Catalog(self._storage, self._only).lost()

    def refuse_renamed(self) -> None:
        """Raise `ConfigError` if this directory is itself the folder of a checkpoint, under another name."""
        if self._only is None and MANIFEST in self._storage.list():
            with suppress(FileNotFoundError, CheckpointDamaged):
                manifest = parse(self._storage.read(MANIFEST), CheckpointManifest, MANIFEST)
                name = max((path.partition("/")[0] for path in manifest.shards), default="step-...")
                raise ConfigError(
                    f"{self.url} is the folder of a single checkpoint, and has been renamed. Its manifest "
                    f"refers to {name}, so give the folder that name again. You can rename the directory "
                    "that contains it"
                )

    def refuse_dcp(self) -> None:
        """Raise `NoUsableCheckpoint` if this directory, or a folder in it, holds a checkpoint of DCP."""
        folders = sorted(name for name, size in self._storage.list().items() if size is None)
        if any(name.endswith(".distcp") for one in ("", *folders[-20:]) for name in self._storage.list(one)):
            raise NoUsableCheckpoint(
                f"{self.url} holds a checkpoint of torch.distributed.checkpoint, but resume_from reads only "
                "ftkit's. Remove resume_from, call dcp.load in the script before the first step, and pass "
                "the position as in manager.steps(1000, start=step); see "
                "docs/checkpoints.md#checkpoints-of-your-own"
            )

    def has_been_used(self) -> bool:
        """Return whether the directory has a checkpoint, or a folder that was once a checkpoint."""
        catalog = Catalog(self._storage, self._only)
        return any(map(catalog.find, catalog.folders)) or bool(catalog.lost())

    # -- writing -----------------------------------------------------------------------------------------

    def write(self, name: str, share: Share, *, verify_all: bool = False) -> Receipt:
        """Durably save this process's part of the checkpoint `name`.

        CPU tensors that `Share.stage` has not copied are written in place, so they must not change during the
        call. The share's buffer is released afterwards.

        Unchanged data of an earlier checkpoint is read back before it is reused, and written again if it is
        damaged. Unless `verify_all` is set, the call stops reading after about `VERIFY_BYTES` or `VERIFY_S`.
        It reuses the remaining shards unread, and the next call continues with them.
        """
        step_of(name)
        budget = math.inf if verify_all else 1.0
        has_skipped = False

        def is_intact(path: str, chunks: list[tuple[Chunk, str]]) -> bool:
            nonlocal budget, has_skipped
            assert base is not None, "only the chunks of an earlier checkpoint are reused"
            if budget <= 0 or (path in self._verified and not verify_all):
                has_skipped |= path not in self._verified
                return True
            began = time.monotonic()
            result = self._is_intact(base, path, chunks)
            budget -= max(base.shards[path].size / VERIFY_BYTES, (time.monotonic() - began) / VERIFY_S)
            return result

        try:
            base = Catalog(self._storage).latest_intact()
            index = write_share(self._storage, name, share, base, is_intact)
        finally:
            share.release()
        if not has_skipped:
            self._verified.clear()
        raw = dump(index)
        receipt = _receipt(index, raw)
        self._storage.write(f"{name}/{receipt.file}", [raw], durable=False)
        return receipt

    def _is_intact(self, base: CheckpointManifest, path: str, chunks: list[tuple[Chunk, str]]) -> bool:
        """Verify chunks of the shard at `path`. If they are damaged, mark the checkpoints that use them."""
        try:
            Reader(self._storage, base).verify_chunks(chunks)
        except (CheckpointDamaged, StorageError) as error:
            logger.warning("data in %s cannot be reused, so it is written again: %s", self.url, error)
            with suppress(StorageError):
                if isinstance(error, CheckpointDamaged):
                    for one in self.checkpoints():
                        if one.manifest is not None and path in one.manifest.shards:
                            self._mark_damaged(one, str(error))
            return False
        self._verified.add(path)
        return True

    def _mark_damaged(self, checkpoint: Checkpoint, problem: str) -> None:
        self._storage.write(f"{checkpoint.name}/{DAMAGED}", [f"{problem}\n".encode()])

    def receipts(self, name: str) -> list[Receipt]:
        """Return a receipt for each process that has finished saving its part of the checkpoint `name`.

        The receipts are read from files, which `commit` deletes.
        """
        known = self._receipts
        found = {}
        for file in filter(INDEX.fullmatch, sorted(self._storage.list(name))):
            path = f"{name}/{file}"
            with suppress(FileNotFoundError, CheckpointDamaged):  # Its writer has not finished.
                if path not in known:
                    raw = self._storage.read(path)
                    known[path] = _receipt(parse(raw, ChunkIndex, path), raw)
                found[path] = known[path]
        self._receipts = found
        return list(found.values())

    def is_committed(self, name: str) -> bool:
        """Return whether the manifest of a checkpoint has been written completely."""
        catalog = Catalog(self._storage)
        files = catalog.files(name)
        return MANIFEST in files and (COMMITTING not in files or catalog.find(name) is not None)

    def commit(
        self,
        name: str,
        receipts: Iterable[Receipt],
        *,
        info: Mapping[str, Any] | None = None,
        number: int | None = None,
        lineage: Lineage | None = None,
        allowed: Callable[[], bool] = lambda: True,
        previous: CheckpointManifest | None = None,
    ) -> Checkpoint | None:
        """Complete a checkpoint by writing its manifest, and return the checkpoint.

        Call this once every process has saved its part. If the checkpoint is already complete, nothing is
        written.

        Checkpoints are sorted by `number` and then by step. By default, `number` is higher than that of any
        existing checkpoint.

        `allowed` is called right before the manifest is written. If `allowed` returns False, this method
        stops and returns None.

        `previous` tells which infinite values are not new. It defaults to the directory's newest checkpoint.

        Raises:
            CheckpointDirInUse: the directory holds checkpoints that `lineage` does not descend from.
            CheckpointError: a part is missing, or the processes held different tensors.
        """
        receipts = sorted(receipts, key=lambda receipt: (receipt.rank, receipt.writer))
        catalog = self._overview()
        if catalog.find(name):
            return Catalog(self._storage).find(name)
        if number is None:
            number = 1 + max((one.number for one in catalog.checkpoints), default=0)
        info = dict(info or {})
        if lineage is not None:
            catalog.refresh(one.name for one in lineage.foreign(catalog.checkpoints))
            if foreign := lineage.foreign(catalog.checkpoints):
                raise refuse_to_save(foreign, self.url)
            info[LINEAGE] = msgspec.to_builtins(lineage)
        try:
            indexes = in_parallel(lambda receipt: self._index(name, receipt), receipts, self._storage.threads)
            manifest = _merge(name, indexes, number, info, previous or catalog.latest_intact())
            until = time.monotonic() + (
                SETTLE_S if self._storage.is_fuse or not self._storage.is_local else 0.0
            )
            while (missing := catalog.find_missing(manifest)) and time.monotonic() < until:
                time.sleep(SETTLE_S / 20)
            if missing:
                raise CheckpointError(f"cannot commit the checkpoint {name}: {missing}")
            raw = dump(manifest)
            note_valid(raw)
            if COMMITTING not in catalog.files(name):  # A mounted bucket may refuse to overwrite the file.
                self._storage.write(f"{name}/{COMMITTING}", [])
            if not allowed():
                return None
            self._storage.write(f"{name}/{MANIFEST}", [raw], replace=False)
        except CheckpointError:
            if committed := Catalog(self._storage).find(name):  # Another process was faster.
                return committed
            raise
        with suppress(StorageError):
            self._storage.write(f"{name}/{COMMITTED}", [], durable=False)
        with suppress(StorageError):  # The checkpoint exists. Retention removes these files with it.
            leftovers = [f"{name}/{file}" for file in (COMMITTING, *(one.file for one in receipts))]
            in_parallel(self._storage.delete, leftovers, self._storage.threads)
        return Checkpoint(name, manifest)

    def _index(self, name: str, receipt: Receipt) -> ChunkIndex:
        path = f"{name}/{receipt.file}"
        with suppress(FileNotFoundError):
            raw = self._storage.read(path)
            if checksum(raw) == receipt.checksum:
                return parse(raw, ChunkIndex, path)
        raise CheckpointError(
            f"cannot commit the checkpoint {name}: {path} is missing in {self.url} or has changed. All "
            "replicas must see the same checkpoint_dir, such as a shared file system or an object store"
        )

    # -- deleting ----------------------------------------------------------------------------------------

    def prune(
        self,
        keep: int,
        *,
        keep_every: int = 0,
        keeps_older: bool = False,
        lineage: Lineage | None = None,
        allowed: Callable[[], bool] = lambda: True,
    ) -> None:
        """Delete old checkpoints, and the files of checkpoints that were never completed.

        The newest `keep` good checkpoints remain, and everything older is deleted. With `keep=0`, all
        checkpoints remain. A file is not deleted while a remaining checkpoint refers to it. Files that ftkit
        did not write are never deleted. With a `lineage`, neither are checkpoints that it does not own.

        Milestones remain too. A milestone is the first good checkpoint at or after a multiple of `keep_every`
        steps. With `keeps_older`, so do up to six that reach back about a minute, ten minutes and an hour.

        `allowed` is called before each deletion. If it returns False, nothing more is deleted.
        """
        self._delete(
            expendable(self._overview(), keep, keep_every, lineage, keeps_older=keeps_older), allowed
        )

    def discard(self, name: str) -> None:
        """Delete the files of an unfinished checkpoint that has been given up. Storage errors are ignored."""
        step_of(name)
        with suppress(StorageError):
            catalog = self._overview()
            if catalog.find(name) is None:
                self._delete(catalog.unneeded([name], catalog.checkpoints), lambda: True)

    def _delete(self, files: dict[str, list[str]], allowed: Callable[[], bool]) -> None:
        # In this order, an interruption leaves no checkpoint that lacks its manifest or a shard.
        paths = [f"{folder}/{file}" for folder, names in files.items() for file in names]
        for path in sorted(
            paths, key=lambda path: (not path.endswith(COMMITTED), not path.endswith(MANIFEST))
        ):
            if not allowed():
                return
            self._storage.delete(path)
        for folder in files:
            self._storage.delete_if_empty(folder)

    # -- reading -----------------------------------------------------------------------------------------

    def reader(self, checkpoint: Checkpoint) -> Reader:
        """Return a reader for a checkpoint. If the checkpoint is known to be damaged, raise that error."""
        if checkpoint.error is not None:
            raise checkpoint.error
        assert checkpoint.manifest is not None, "a checkpoint without a manifest has an error"
        return Reader(self._storage, checkpoint.manifest)

    def read(self, checkpoint: Checkpoint, into: object = None, *, rank: int = 0, ranks: int = 1) -> object:
        """Return the state of one rank of a replica group. The tensors in `into` are filled in place.

        Raises:
            StateMismatch: `into` does not fit. Nothing was written to it.
            CheckpointDamaged: a shard is missing, truncated or corrupt. `into` may be partly overwritten.
        """
        return self.reader(checkpoint).state(into, rank, ranks)

    def resume(
        self,
        load: Callable[[Checkpoint], _T],
        *,
        agree: Callable[[bool], bool] = lambda failed: failed,
        until: float = math.inf,
    ) -> tuple[Checkpoint, _T] | None:
        """Load the newest usable checkpoint by calling `load` with it.

        If `load` raises `CheckpointDamaged`, the next older checkpoint is tried. Non-finite checkpoints are
        tried last. Return the checkpoint and the result of `load`, or None if the directory has none.

        `agree` makes all ranks choose the same checkpoint. It is called after each try, with True if the try
        failed on this rank. It must return True if the try failed on any rank.

        Checkpoints that were completed after the time `until` are ignored.

        Raises:
            NoUsableCheckpoint: there are checkpoints, but all are damaged or have lost their manifest.
            CheckpointMismatch: `load` raised `StateMismatch`.
            CheckpointTooNew: a later release of ftkit has written to the directory.
        """
        catalog = Catalog(self._storage, self._only)
        catalog.refuse_newer_format()
        problems = []
        for lost in catalog.lost():
            problems.append(f"{lost.name}: {MANIFEST} is missing")
            logger.warning("the checkpoint %s in %s is damaged: %s is missing", lost.name, self.url, MANIFEST)
        complete = [one for one in catalog.checkpoints if one.time <= until]
        candidates = sorted(complete, key=lambda one: bool(one.non_finite))
        for checkpoint in candidates:
            problem = ""
            try:
                self.reader(checkpoint)
                result = load(checkpoint)
            except CheckpointDamaged as error:
                problem = str(error)
            except StateMismatch as error:
                raise mismatch(checkpoint, self.url, error) from error
            failed = agree(bool(problem))
            if not self._is_read_only:
                with suppress(StorageError):
                    if problem and checkpoint.error is None:
                        self._mark_damaged(checkpoint, problem)
                    elif not failed and checkpoint.was_damaged:  # The checkpoint has been repaired.
                        self._storage.delete(f"{checkpoint.name}/{DAMAGED}")
            if not failed:
                self._warn_if_non_finite(checkpoint, complete[0])
                return checkpoint, result
            problem = problem or "another rank of this replica could not read its part"
            problems.append(f"{checkpoint.name}: {problem}")
            is_last = checkpoint is candidates[-1]
            logger.warning(
                "the checkpoint %s in %s is damaged: %s%s",
                checkpoint.name,
                self.url,
                problem,
                "" if is_last else "; falling back to the previous checkpoint",
            )
        if problems:
            raise NoUsableCheckpoint(
                f"{self.url} contains checkpoints, but none is usable ({'; '.join(problems)}). Restore the "
                "damaged files, or use another checkpoint_dir to train from the beginning"
            )
        if catalog.folders:
            logger.warning(
                "the checkpoint %s in %s was never completed, so it is ignored",
                catalog.folders[0],
                self.url,
            )
        return None

    def _warn_if_non_finite(self, loaded: Checkpoint, newest: Checkpoint) -> None:
        if loaded.non_finite:
            text = "the checkpoint %s in %s has %s, but it is loaded because no finite checkpoint is usable"
            logger.warning(text, loaded.name, self.url, describe(loaded.non_finite))
        elif newest.non_finite:
            text = "the checkpoint %s in %s has %s, so training goes back to the finite checkpoint of step %d"
            logger.warning(text, newest.name, self.url, describe(newest.non_finite), loaded.step)

    def copy(self, checkpoint: Checkpoint, target: CheckpointStore) -> None:
        """Copy a checkpoint into another directory, together with the shards that it shares with others.

        Raises:
            CheckpointError: the checkpoint is damaged, or `target` already has its files.
        """
        manifest = self.reader(checkpoint).manifest
        catalog = Catalog(target._storage)
        if catalog.find(checkpoint.name) or any(
            path.startswith(f"{checkpoint.name}/")
            for one in catalog.checkpoints
            for path in (one.manifest.shards if one.manifest else ())
        ):
            raise CheckpointError(f"{target.url} already contains {checkpoint.name}")
        copy_checkpoint(self._storage, checkpoint.name, manifest, target._storage)

    # -- the job that uses the directory -----------------------------------------------------------------

    @contextmanager
    def probe(self, number: int) -> Iterator[None]:
        """Keep an empty file in the directory during a `with` block, so that `has_probe` can find it."""
        self._storage.write(f"probe-{number}", [], durable=False)
        try:
            yield
        finally:
            with suppress(StorageError):
                self._storage.delete(f"probe-{number}")

    def has_probe(self, number: int) -> bool:
        """Return whether the directory has the file that some process has written with `probe`."""
        try:
            self._storage.read(f"probe-{number}")
        except FileNotFoundError:
            return False
        return True

    def read_owner(self) -> dict[str, Any] | None:
        """Return the description of the job that uses the directory, as stored by `write_owner`.

        Return None if the description is missing or incomplete.
        """
        return read_owner(self._storage)

    def write_owner(self, owner: Mapping[str, Any]) -> None:
        """Store a description of the job that uses the directory."""
        write_owner(self._storage, owner)


def mismatch(checkpoint: Checkpoint, url: str, difference: object) -> CheckpointMismatch:
    """Return the error for a checkpoint that does not fit this script."""
    return CheckpointMismatch(
        f"the checkpoint {checkpoint.name} in {url} belongs to another model or script: {difference}. Use "
        "another checkpoint_dir for a new training"
    )


def _outline(checkpoint: Checkpoint) -> Checkpoint:
    """Return an intact checkpoint with only what retention and lineages need, which saves memory."""
    assert checkpoint.manifest is not None, "a checkpoint without a manifest has an error"
    info = {key: value for key, value in checkpoint.info.items() if key in (LINEAGE, KEEP_EVERY)}
    return Checkpoint(checkpoint.name, msgspec.structs.replace(checkpoint.manifest, info=info, ranks=[]))


def _merge(
    name: str,
    indexes: list[ChunkIndex],
    number: int,
    info: dict[str, Any],
    previous: CheckpointManifest | None,
) -> CheckpointManifest:
    """Build a checkpoint's manifest by merging the index files of all processes that saved a part.

    The indexes must be sorted by rank and then by writer. `previous` belongs to the last checkpoint.
    """
    ranks, writers = (indexes[0].ranks, indexes[0].writers) if indexes else (1, 1)
    expected = [(rank, ranks, writer, writers) for rank in range(ranks) for writer in range(writers)]
    if [(one.rank, one.ranks, one.writer, one.writers) for one in indexes] != expected:
        raise CheckpointError(
            f"cannot commit the checkpoint {name}: each of {writers} writers (replicas) must save one part "
            f"for each of its {ranks} ranks, but {len(indexes)} parts were saved"
        )
    states = []
    for start in range(0, len(indexes), writers):
        group = indexes[start : start + writers]
        if len({one.layout for one in group}) > 1:
            raise CheckpointError(
                f"cannot commit the checkpoint {name}: the replicas' states have tensors with different "
                "names or shapes"
            )
        chunks = [chunk for one in group for chunk in one.state.chunks]
        states.append(msgspec.structs.replace(group[0].state, chunks=chunks))
    shards = {path: shard for one in indexes for path, shard in one.shards.items()}
    manifest = CheckpointManifest(
        step=step_of(name),
        number=number,
        time=time.time(),
        info=info,
        shards=shards,
        ranks=states,
        finiteness=judge(indexes, previous.finiteness if previous else None),
    )
    try:
        check(manifest)
    except MalformedState as error:
        raise CheckpointError(f"cannot commit the checkpoint {name}: {error}") from error
    return manifest
