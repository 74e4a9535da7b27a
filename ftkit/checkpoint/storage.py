"""Read, write, list and delete the files of a checkpoint directory, on any file system that fsspec supports.

Every operation is retried a few times and then raises `StorageError`. A file that does not exist raises
`FileNotFoundError` instead, so callers never confuse an unreachable store with an empty one. No operation
renames a file. `limits.py` can limit the wait for each attempt.
"""

from __future__ import annotations

import errno
import os
import posixpath
import random
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, Final, TypeVar

import fsspec
import psutil
import tenacity
from fsspec.implementations.local import LocalFileSystem

from ftkit.checkpoint.limits import GLANCE_S, limited, request
from ftkit.checkpoint.s3fs_inside import list_folder
from ftkit.config.paths import escape_path
from ftkit.errors import ConfigError, StorageError

_T = TypeVar("_T")

ATTEMPTS: Final = 4
"""How often an operation is tried. The clients for object stores also retry each request on their own."""
FIRST_WAIT_S: Final = 0.2
PART_BYTES: Final = 5 << 20
"""The size of each part of a multipart upload.

The client holds parts in memory, so small parts are better. This is the smallest size that S3 accepts.
Cloudflare R2 requires that all parts but the last have the same size.
"""

_DATA_FACTOR: Final = 10.0
"""How many times longer than other requests a read of tensors may take. Many such reads share one link."""
_EXTRAS: Final = {"s3": "s3", "s3a": "s3", "gs": "gcs", "gcs": "gcs"}
_LASTING: Final = (
    errno.ENOSPC,
    errno.EDQUOT,
    errno.EFBIG,
    errno.EROFS,
    errno.ENOTDIR,
    errno.EISDIR,
    errno.EEXIST,
)
"""The errors that an immediate retry would not fix."""


def redact(text: str) -> str:
    """Remove user names, passwords and query strings from the URLs in a text."""
    text = re.sub(r"(?<=://)[^\s'\"]*@", "", text)
    return re.sub(r"(://[^\s?'\"]*)\?[^\s'\"]*", r"\1", text)


class Storage:
    """A directory in a file system or an object store. All paths are relative to that directory."""

    def __init__(self, url: str | os.PathLike[str]) -> None:
        """Check that the URL's file system is installed, without contacting the store."""
        self._url = os.fspath(url)
        self.url = escape_path(redact(self._url))
        """The URL without credentials, for messages."""
        self._protocol = fsspec.core.split_protocol(self._url)[0] or "file"
        try:
            kind = fsspec.get_filesystem_class(self._protocol)
        except ImportError as error:
            extra = _EXTRAS.get(self._protocol)
            advice = f"run `pip install 'ftkit[{extra}]'`" if extra else str(error)
            raise ConfigError(
                f"checkpoint_dir={self.url} needs a package that is not installed: {advice}"
            ) from error
        except ValueError as error:
            raise ConfigError(
                f"checkpoint_dir={self.url} has the unknown scheme {self._protocol!r}; use a path, or a URL "
                "such as s3://bucket/run"
            ) from error
        if self._protocol in _EXTRAS and re.match(r"\w+://[^/]*[:@]", self._url) and "arn:" not in self._url:
            raise ConfigError(
                f"checkpoint_dir={self.url} must not contain credentials or a server's address; set them as "
                "the store's client expects, for example in AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL"
            )
        self.is_local = issubclass(kind, LocalFileSystem)
        if self.is_local:  # The script may change its working directory later.
            self._url = kind._strip_protocol(self._url)
        self.path = self._url if self.is_local else self.url.rstrip("/")
        """The path of a local directory. `location` is its form for messages and files."""
        self.is_located = not self.is_local
        """Whether the links in `location` are resolved. If a mount hangs, that happens when it answers."""
        self.threads = 4 if self.is_local else 12
        """The number of reads that are worth running at the same time."""
        with suppress(StorageError), limited(GLANCE_S):
            self.locate()

    @property
    def location(self) -> str:
        """The directory's name in a form that is the same for different ways to write it."""
        return escape_path(self.path)

    def locate(self) -> None:
        """Resolve the links in `location`, unless that has been done."""

        def resolve() -> None:
            self.path = os.path.realpath(self._url)
            self.is_located = True

        if not self.is_located:
            request(f"look up {self.url}", resolve)

    def writers(self, nbytes: int) -> int:
        """Return how many files to write in parallel. `nbytes` is the total size of the files.

        A local disk gets two threads, so that one can write while the other waits for `fsync`. An object
        store is faster with more parallel uploads. However, each upload buffers about three times
        `PART_BYTES`. The number of uploads is limited to keep these buffers below a tenth of `nbytes`.
        """
        return 2 if self.is_local else max(1, min(self.threads, nbytes // (40 * PART_BYTES)))

    @cached_property
    def is_fuse(self) -> bool:
        """Whether the directory is on a FUSE file system, as a mounted bucket is."""
        return self.is_local and mount_type(self.path).partition(".")[0] == "fuse"

    @cached_property
    def _opened(self) -> tuple[Any, str]:
        if self.is_local:
            return LocalFileSystem(), self._url
        # Other processes write to the directory, so a cached listing would be out of date. A cached
        # client would keep the credentials that it has read first.
        fs, root = fsspec.core.url_to_fs(self._url, use_listings_cache=False, skip_instance_cache=True)
        return fs, root.rstrip("/")

    @property
    def _fs(self) -> Any:
        return self._opened[0]

    def _full(self, path: str) -> str:
        return f"{self._opened[1]}/{path}" if path else self._opened[1]

    def _retry(
        self,
        verb: str,
        path: str,
        operation: Callable[[], _T],
        *,
        may_be_absent: bool = True,
        factor: float = 1.0,
    ) -> _T:
        def is_transient(error: BaseException) -> bool:
            if isinstance(error, FileNotFoundError | StorageError):
                return False
            if isinstance(error, PermissionError) and self.is_local:
                # Mountpoint for Amazon S3 refuses to open a file while that file is being written.
                return error.errno == errno.EPERM and verb == "read"
            return isinstance(error, Exception) and getattr(error, "errno", None) not in _LASTING

        def replace_client(state: tenacity.RetryCallState) -> None:
            # Only a new client reads rotated credentials. It is expensive, so the later tries keep it.
            if state.attempt_number == 1:
                vars(self).pop("_opened", None)

        def backoff(state: tenacity.RetryCallState) -> float:
            # tenacity's own jitter would draw from Python's global generator, which belongs to the script.
            return FIRST_WAIT_S * (1 + random.SystemRandom().uniform(0, 2 ** (state.attempt_number - 1)))

        retrying = tenacity.Retrying(
            retry=tenacity.retry_if_exception(is_transient),
            before_sleep=replace_client,
            stop=tenacity.stop_after_attempt(ATTEMPTS),
            wait=backoff,
            reraise=True,
        )
        where = posixpath.join(self.url, path) if path else self.url
        try:
            return retrying(lambda: request(f"{verb} {where}", operation, factor=factor))
        except Exception as error:  # Each client library has exception classes of its own.
            if isinstance(error, StorageError) or (may_be_absent and isinstance(error, FileNotFoundError)):
                raise
            # The cause is left out of the traceback, because its text may contain credentials.
            raise StorageError(
                f"could not {verb} {where}: {type(error).__name__}: {redact(str(error))}"
            ) from None

    def list(self, folder: str = "") -> dict[str, int | None]:
        """Return the names in a folder, with the size of each file and None for each subfolder.

        A missing folder gives an empty result. A missing bucket in an object store raises `StorageError`.
        """

        def attempt() -> dict[str, int | None]:
            full = self._full(folder)
            if _EXTRAS.get(self._protocol) == "s3":
                found = list_folder(self._fs, full)
                if not (found or folder) and self._fs.isfile(full):
                    found = [{"name": full, "type": "file"}]
            else:
                try:
                    found = self._fs.ls(full, detail=True)
                except FileNotFoundError:
                    if self._protocol in _EXTRAS and not folder:  # This raises if the bucket is missing.
                        bucket, _, prefix = full.partition("/")
                        self._fs.ls(bucket, prefix=f"{prefix}/")
                    elif self.is_local and not folder and os.path.lexists(full):
                        raise OSError("it is a broken link, or a file disappeared meanwhile") from None
                    return {}
            if not folder and [item["type"] for item in found if item["name"] == full] == ["file"]:
                raise NotADirectoryError(errno.ENOTDIR, "it is a file and not a directory")
            return {
                posixpath.basename(name): None if item["type"] == "directory" else item["size"]
                for item in found
                if (name := item["name"].rstrip("/")) != full
            }

        return self._retry("list", folder, attempt, may_be_absent=False)

    def soft_delete_s(self) -> int | None:
        """Return for how many seconds a bucket of GCS keeps deleted files, or None if it does not say.

        The result is 0 for any other storage.
        """
        if _EXTRAS.get(self._protocol) != "gcs":
            return 0
        name = self._full("").partition("/")[0]
        try:  # gcsfs's `info` would list the bucket if the credentials may not read its settings.
            bucket = self._retry("inspect", "", lambda: self._fs.call("GET", "b/{}", name, json_out=True))
        except StorageError:
            return None
        return int(bucket.get("softDeletePolicy", {}).get("retentionDurationSeconds", 0))

    def _inspect(self, path: str, operation: Callable[[str], _T]) -> _T:
        """Call `operation` with the full path of a file that may be missing."""

        def attempt() -> _T:
            try:
                return operation(self._full(path))
            except PermissionError:
                # S3 may answer "access denied" for a missing file, unless the whole bucket may be listed.
                if not self.is_local and posixpath.basename(path) not in self.list(posixpath.dirname(path)):
                    raise FileNotFoundError(path) from None
                raise

        return self._retry("read", path, attempt)

    def read(self, path: str) -> bytes:
        """Return the content of a file."""
        return self._inspect(path, lambda full: bytes(self._fs.cat_file(full)))

    def size(self, path: str) -> int | None:
        """Return the current size of a file, or None if it is missing.

        A network file system may list a cached size, but it asks its server when a file is opened.
        """

        def local(full: str) -> int:
            with open(full, "rb") as file:
                return file.seek(0, os.SEEK_END)

        with suppress(FileNotFoundError):
            return self._inspect(path, local if self.is_local else lambda full: int(self._fs.size(full)))
        return None

    def read_into(self, path: str, position: int, views: Sequence[memoryview]) -> bool:
        """Read a file from byte `position` on, and fill the buffers in `views` one after the other.

        Return False if the file ends before all buffers are full.
        """

        def local() -> bool:
            with open(self._full(path), "rb") as file:
                file.seek(position)
                return all(file.readinto(view) == len(view) for view in views)

        def remote() -> bool:
            size = sum(map(len, views))
            data = memoryview(self._fs.cat_file(self._full(path), start=position, end=position + size))
            if len(data) != size:
                return False
            for view in views:
                view[:], data = data[: len(view)], data[len(view) :]
            return True

        return self._retry("read", path, local if self.is_local else remote, factor=_DATA_FACTOR)

    def write(
        self, path: str, parts: Sequence[bytes | memoryview], *, durable: bool = True, replace: bool = True
    ) -> None:
        """Write the concatenation of `parts` to a file.

        With `durable`, the finished file survives a power cut.

        With `replace=False`, the write fails if a local file already exists. This protects readers, who would
        briefly see an incomplete file while it is overwritten. Object stores replace files atomically, so
        they ignore `replace`.
        """

        def local() -> None:
            full = self._full(path)
            _make_folder(os.path.dirname(full))
            with open(full, "wb" if replace else "xb") as file:
                try:
                    for part in parts:
                        file.write(part)
                        if durable and len(part) >= 1 << 20 and hasattr(os, "posix_fadvise"):
                            # Linux starts writing these pages to disk now, instead of in `fsync`.
                            start = file.tell() - len(part)
                            os.posix_fadvise(file.fileno(), start, len(part), os.POSIX_FADV_DONTNEED)
                    file.flush()
                    if durable:
                        os.fsync(file.fileno())
                except OSError:
                    os.unlink(full)  # This frees space on a full disk, and lets the next attempt create it.
                    raise
            if durable:
                _sync_folder(os.path.dirname(full))

        def remote() -> None:
            full = self._full(path)
            if self._protocol not in _EXTRAS:  # Object stores have no folders, and would create the bucket.
                self._fs.makedirs(posixpath.dirname(full), exist_ok=True)
            # A zonal bucket of GCS leaves an object open for appends by default, and reports its size late.
            options = {"finalize_on_close": True} if _EXTRAS.get(self._protocol) == "gcs" else {}
            file = self._fs.open(full, "wb", block_size=PART_BYTES, **options)
            try:
                for piece in _aligned(parts):
                    file.write(piece)
                file.close()
            except BaseException:
                with suppress(Exception):
                    file.discard()  # The store would keep the parts of an unfinished upload.
                with suppress(AttributeError):
                    file.closed = True  # Otherwise the garbage collector would complete the upload.
                raise

        self._retry("write", path, local if self.is_local else remote, may_be_absent=False)

    def delete(self, path: str) -> None:
        """Delete a file if it exists."""
        with suppress(FileNotFoundError):
            self._retry("delete", path, lambda: self._fs.rm_file(self._full(path)))

    def delete_if_empty(self, folder: str) -> None:
        """Delete a folder if it is empty."""
        if _EXTRAS.get(self._protocol) != "s3":  # Hierarchical buckets of GCS have real folders.
            with suppress(Exception):  # Each client library has exception classes of its own.
                self._fs.rmdir(self._full(folder))


def _aligned(parts: Sequence[bytes | memoryview]) -> Iterator[memoryview]:
    """Yield the bytes of `parts` in pieces that never cross a multiple of `PART_BYTES`.

    The client uploads its whole buffer as soon as it holds `PART_BYTES`, so all uploads then have that size.
    """
    position = 0
    for part in parts:
        rest = memoryview(part)
        while piece := rest[: PART_BYTES - position % PART_BYTES]:
            yield piece
            position = position + len(piece)
            rest = rest[len(piece) :]


def mount_type(path: str) -> str:
    """Return the type of the file system that holds `path`, or an empty string if that is unknown."""
    with suppress(OSError):
        types = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
        return next((types[one] for one in (Path(path), *Path(path).parents) if one in types), "")
    return ""


def _make_folder(path: str) -> None:
    """Create a folder and its parents, so that they survive a power cut."""
    if not os.path.isdir(path):
        parent = os.path.dirname(path)
        _make_folder(parent)
        with suppress(FileExistsError):
            os.mkdir(path)
        _sync_folder(parent)


def _sync_folder(path: str) -> None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EACCES):
            raise  # The listed errors mean that this folder cannot be synchronized at all.
