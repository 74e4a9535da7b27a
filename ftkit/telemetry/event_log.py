"""Store a job's events in a folder of bounded size, which is beside the checkpoints or in etcd.

The folder holds files with one `Event` per line, as JSON. A file is named `v1-LEVEL-TIME-HASH.ndjson`, with
the version of the format, the number of merges behind it, the milliseconds of its newest event, and a hash of
its content. No file is ever changed, so any number of keepers can write without a lock, even to a mounted
bucket. Two files may hold the same event, and readers remove such duplicates.
"""

from __future__ import annotations

import hashlib
import logging
import re
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import accumulate, takewhile
from operator import attrgetter
from typing import NamedTuple, Protocol

import msgspec

from ftkit.config.scrub import scrub
from ftkit.core.exits import Failure
from ftkit.core.goodput import Totals

logger = logging.getLogger(__name__)

FOLDER = "events"
"""The name of the log's folder in `checkpoint_dir`."""
DIRECTORY_BYTES = 18_000_000
ETCD_BYTES = 2_000_000
"""The sizes above which the log loses its oldest files."""

ID_LENGTH = 8
"""How many characters of an incarnation the log keeps."""

_NAME = re.compile(r"v1-(\d)-(\d+)-\w+\.ndjson")
_BATCH_BYTES = 500_000
"""The size at which a file takes no more events. A request to etcd may have 1.5 MB."""
_FAN_IN = 16
"""How many small files of one level are merged."""
_MOST_PENDING = 20_000
_GATHER_S = 0.2
_RETRY_S = 2.0
"""The waits between two writes, and after a failure."""


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One line of the log. Readers ignore unknown fields, and show an unknown kind by its text.

    The keepers write these kinds:

    * `quorum`: a quorum has formed. `step` is None if no member had a state.
    * `nodes`: a replica has started on several hosts, which `nodes` lists.
    * `progress`: the job's goodput has reached `totals`.
    * `exit`: a replica has failed, and `text` is its `Departed.how`.
    * `left`, `ended` and `finished`: it leaves on request, at the end of its script, or as the writer.
    * `frozen`, `hang`, `keeper`, `lease` and `etcd`: its trouble has begun, and `back` says that it is over.
    * `non-finite` and `checkpoint failed`: the checkpoint of `step` is spoiled, or could not be written.
    * `wipe`: etcd has lost its data.
    * `trimmed`: the log has lost its oldest events.

    The launchers write these:

    * `verdict`: what a group's nodes have concluded about a failed start. It overrides the keeper's view.
    * `health`: a host has failed its health check.
    * `retired`: a host has left its group for good.

    The trainers add others through `Quorums.log_event`.
    """

    time: float
    kind: str
    replica: str = ""
    incarnation: str = ""
    """The end of the id of the replica's start."""
    host: str = ""
    step: int | None = None
    text: str = ""
    error: str = ""
    """The last line of the traceback, or why the previous quorum has failed."""
    job: str = ""
    quorum: int = 0
    members: dict[str, str] = {}
    """The incarnation of each member of the quorum."""
    hosts: dict[str, str] = {}
    """The hosts of those members that the writer's previous quorum lacked."""
    nodes: list[str] = []
    planned: bool = False
    """Whether the members kept training while the quorum formed."""
    waited_s: float = 0.0
    """How long the members had waited for the quorum."""
    totals: Totals | None = None
    failure: Failure | None = None
    boot: tuple[str, float] | None = None
    """The id and the Unix time of the boot of the host whose clock has timed the event (see `clock.py`)."""


_ENCODER, _DECODER = msgspec.json.Encoder(), msgspec.json.Decoder(Event)


class Folder(Protocol):
    """The operations on files that the log needs. `Storage` and `EtcdFolder` offer them."""

    def list(self, folder: str) -> dict[str, int | None]:
        """Return the size of each file in a folder."""

    def read(self, path: str) -> bytes:
        """Return the content of a file, or raise FileNotFoundError."""

    def write(self, path: str, parts: Sequence[bytes]) -> None:
        """Write a file."""

    def delete(self, path: str) -> None:
        """Delete a file if it exists."""


class _File(NamedTuple):
    time: int
    level: int
    size: int
    path: str


def decode(contents: Iterable[bytes]) -> tuple[list[Event], int]:
    """Return the different events of these files, oldest first, and the number of unreadable lines.

    A last line without its line break is ignored, because its writer is still at work or has been killed.
    """
    events = []
    num_unreadable = 0
    for line in dict.fromkeys(line for content in contents for line in content.split(b"\n")[:-1]):
        try:
            events.append(_DECODER.decode(line))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            num_unreadable += 1
    return sorted(events, key=attrgetter("time")), num_unreadable


def read(folder: Folder, most_bytes: int = 4 * DIRECTORY_BYTES) -> tuple[list[Event], list[str]]:
    """Return the events of the newest files up to about `most_bytes`, and warnings about missing events."""
    contents: dict[str, bytes] = {}

    def fetch(file: _File) -> None:
        with suppress(FileNotFoundError):  # A keeper has merged it into a file that the next listing shows.
            contents[file.path] = contents.get(file.path) or folder.read(file.path)

    for _ in range(5):
        listing = folder.list(FOLDER)
        files = _first(_files(listing)[::-1], most_bytes)
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(fetch, files))
        if is_whole := all(file.path in contents for file in files):
            break
    events, num_unreadable = decode(contents.values())
    num_newer = sum(re.match(r"v(?!1-)\d+-", name) is not None for name in listing)
    problems = {
        "some files of the log have vanished while it was read": not is_whole,
        f"{num_unreadable} lines of the log cannot be read": num_unreadable,
        f"{num_newer} files of the log have a newer format; upgrade ftkit to read them": num_newer,
        "the log has reached its size limit and lost events": any(e.kind == "trimmed" for e in events),
    }
    return events, [text for text, holds in problems.items() if holds]


def _files(listing: dict[str, int | None]) -> list[_File]:
    """Return the log's files, oldest first. Other files in its folder are left alone."""
    found = ((_NAME.fullmatch(name), size or 0) for name, size in listing.items())
    return sorted(_File(int(m[2]), int(m[1]), size, f"{FOLDER}/{m[0]}") for m, size in found if m)


def _first(files: list[_File], num_bytes: int) -> list[_File]:
    """Return the first files, up to the one that reaches `num_bytes`."""
    before = accumulate((file.size for file in files), initial=0)
    return [file for file, size in zip(files, before, strict=False) if size < num_bytes]


def write(folder: Folder, events: Sequence[Event], level: int = 0) -> int:
    """Store events, of which the last is the newest, as one file. Return its size."""
    content = _ENCODER.encode_lines(events)
    time = max(0, int(events[-1].time * 1e3))
    digest = hashlib.blake2b(content, digest_size=6).hexdigest()
    folder.write(f"{FOLDER}/v1-{level}-{time:013}-{digest}.ndjson", [content])
    return len(content)


def _without_routine(events: list[Event]) -> list[Event]:
    """Drop the totals that lie among other totals. They are cumulative, so later ones include them."""
    return [
        event
        for at, event in enumerate(events)
        if not 0 < at < len(events) - 1 or any(e.totals is None for e in events[max(0, at - 2) : at + 2])
    ]


def tidy(folder: Folder, limit: int) -> None:
    """Delete the oldest files above `limit` bytes, and merge small files, so that the log stays fast to read.

    A merged file is complete before its sources are deleted, so an interruption loses nothing.
    """
    files = _files(folder.list(FOLDER))
    excess = _first(files, sum(file.size for file in files) - limit)
    for file in excess:
        folder.delete(file.path)
    if excess:
        write(folder, [Event(time=files[-1].time / 1e3, kind="trimmed")])
    for level in range(9):
        small = [f for f in files[len(excess) :] if f.level == level and f.size < _BATCH_BYTES // 2]
        while len(small) >= _FAN_IN:
            # The same batch gives the same file, so a store that refuses to delete collects no copies.
            batch = _first(small[:_FAN_IN], _BATCH_BYTES)
            try:
                events, _ = decode(folder.read(file.path) for file in batch)
            except FileNotFoundError:  # Another keeper has just merged these files.
                return
            if events:
                write(folder, _without_routine(events), level + 1)
            for file in batch:
                folder.delete(file.path)
            del small[: len(batch)]


class LogWriter:
    """A thread that writes events to one folder, and retries after a failure. No caller waits for it."""

    def __init__(self, open_folder: Callable[[], Folder], limit: int, *, warns: bool = False) -> None:
        """Prepare the writer. The thread calls `open_folder` before each write, and it may fail or block.

        With `warns`, the first failure that a retry does not repair is a warning. A single failure is normal
        at a job's start, while a peer still creates the directory. Other messages report the outages of etcd.
        """
        self._level = logging.WARNING if warns else logging.INFO
        self._open_folder = open_folder
        self._limit = limit
        self._pending: list[Event] = []
        self._closed = threading.Event()
        self._has_news = threading.Event()
        self._untidy_bytes = 0
        """What this writer has added since it has last tidied. A small file counts for more than its size."""
        self._thread = threading.Thread(target=self._run, name="keeper log", daemon=True)

    def start(self) -> None:
        """Begin to write. Until then, the events wait in memory."""
        if self._thread.ident is None:
            self._thread.start()

    def add(self, *events: Event) -> None:
        """Queue events. If too many are waiting, one event that says so replaces all further ones."""
        for event in events:
            if (room := _MOST_PENDING - len(self._pending)) >= 0:
                self._pending.append(event if room else Event(time=event.time, kind="trimmed"))
                self._has_news.set()

    def tidy_soon(self) -> None:
        """Tidy the folder after the next write. Otherwise only a writer of many events does so."""
        self._untidy_bytes = _BATCH_BYTES

    def close(self, timeout_s: float) -> None:
        """Try once more to write the waiting events, and wait for at most `timeout_s`."""
        self._closed.set()
        self._has_news.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)
            if self._pending:
                self._complain(f"the store has not taken the last events within {timeout_s:g} s")

    def _complain(self, why: str) -> None:
        text = "could not write the job's event log, so `ftkit report` may lack events: %s"
        logger.log(self._level, text, scrub(why))
        self._level = logging.INFO

    def _run(self) -> None:
        # Loading a store's client takes seconds, which an exit should not wait for.
        with suppress(Exception):
            self._open_folder()
        is_last = is_retry = False
        while not is_last:
            self._has_news.clear()
            if not (self._pending or self._closed.is_set()):
                self._has_news.wait()
            is_last = self._closed.wait(_GATHER_S)
            try:
                while self._pending:
                    self._flush(self._open_folder())
                is_retry = False
            except Exception as error:
                if is_retry or is_last:
                    self._complain(str(error))
                is_retry = True
                self._closed.wait(_RETRY_S)

    def _flush(self, folder: Folder) -> None:
        waiting = self._pending.copy()  # Another thread may add events.
        sizes = accumulate((len(_ENCODER.encode(event)) for event in waiting), initial=0)
        batch = [event for event, _ in zip(waiting, takewhile(_BATCH_BYTES.__gt__, sizes), strict=False)]
        self._untidy_bytes += max(write(folder, batch), _BATCH_BYTES // _FAN_IN)
        del self._pending[: len(batch)]
        if self._untidy_bytes >= _BATCH_BYTES:
            self._untidy_bytes = 0
            tidy(folder, self._limit)
