"""Notice that a stream without lanes has changed, before a replay by count trains on the wrong batches.

The state holds a hash of the next batch. Another batch at that position proves a change only if the stream is
known to be the same in every process. Otherwise it may just be random, and the job continues with a warning.
"""

from __future__ import annotations

import logging
import zlib
from contextlib import suppress

import msgspec

from ftkit.data.discovery.fingerprints import sampled_fields
from ftkit.data.sources.streamed import StreamedEpoch
from ftkit.errors import JobMismatch
from ftkit.manager import Manager
from ftkit.migrations import hash_of_words

logger = logging.getLogger(__name__)

_CHANGED = (
    "the loader {name!r} yields another batch at position {position} than it did before, so its data has "
    "changed{doubt}. Restore the stream. If it has changed on purpose, pass it to ftkit.Lanes with "
    "`revision=1`: the job then keeps its model and step, and reads the new stream from its start"
)
_DOUBT = (
    ", unless it is random. The job continues there, which repeats some changed data and loses other data"
)


def hash_of(batch: object) -> int:
    """Return a positive hash of up to 1,024 values of each field. Floats count with four digits."""
    found = 0
    with suppress(RuntimeError, TypeError):  # Sparse and nested tensors cannot be flattened.
        for name, values in sampled_fields(batch, "batch", depth=6, most=1024):
            texts = [f"{one:.4g}" if isinstance(one, float) else one for one in values]
            found = zlib.crc32(ascii((name, texts)).encode(), found)
    return 1 + found


class _Mark(msgspec.Struct, frozen=True):
    position: int
    hash: int
    reader: str
    """The replica whose own stream has this batch, or "" if all read the same stream."""
    is_reproducible: bool
    """Whether several replicas have read the same first batch."""
    is_resumed: bool = False
    has_values: bool = False
    """Whether `hash` comes from `hash_of`, and not from `hash_of_words`."""


class StreamCheck:
    """Compares a loader's stream with the one that a checkpoint or a peer has read."""

    def __init__(self, manager: Manager, name: str) -> None:
        self._manager = manager
        self._name = name
        self._received: _Mark | None = None

    def save(self, epoch: object, *, is_shared: bool, is_reproducible: bool) -> str:
        """Return the mark of the current epoch, which is None unless this rank has opened it."""
        mark = self._received if epoch is None else None
        if isinstance(epoch, StreamedEpoch) and (ahead := epoch.ahead()):
            is_known = is_reproducible or (self._received is not None and self._received.is_reproducible)
            reader = "" if is_shared else self._manager.replica_id
            mark = _Mark(ahead[0], hash_of(ahead[1]), reader, is_known, has_values=True)
        return msgspec.json.encode(mark).decode()

    def load(self, saved: str | None, *, is_resume: bool) -> None:
        """Take a result of `save`, or None."""
        mark = msgspec.json.decode(saved or "null", type=_Mark | None)
        self._received = mark and msgspec.structs.replace(mark, is_resumed=is_resume or mark.is_resumed)

    def verify(self, epoch: StreamedEpoch, first: int, *, is_strict: bool) -> None:
        """Check the epoch that this rank has replayed up to the position `first`.

        Raises:
            JobMismatch: the stream differs from that of the checkpoint, and `is_strict` is set.
        """
        mark = self._received
        if not (
            mark
            and mark.is_resumed
            and mark.position >= first
            and mark.reader in ("", self._manager.replica_id)
        ):
            return
        self._received = msgspec.structs.replace(mark, is_resumed=False)
        total = epoch.length(mark.position + 1)
        hashed = hash_of if mark.has_values else hash_of_words
        if (total is None or total > mark.position) and hashed(epoch.get(mark.position, 1)) == mark.hash:
            return
        is_certain = is_strict and mark.is_reproducible
        text = _CHANGED.format(name=self._name, position=mark.position, doubt="" if is_certain else _DOUBT)
        if is_certain:
            raise JobMismatch(text)
        logger.warning(text)
