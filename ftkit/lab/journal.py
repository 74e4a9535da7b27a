"""Write, read and tail journals, which are the JSON Lines logs from which a run is verified.

There is one journal file per rank, and one for injected faults. `examples/train_lm.py` shows what a trainer
logs. This module only parses the files, and ignores unknown fields and line types. A line that is incomplete
because its writer was killed is marked as "torn", to distinguish it from a corrupt line.
"""

from __future__ import annotations

import heapq
import json
import time
from collections.abc import Iterable
from pathlib import Path

import msgspec

from ftkit import migrations
from ftkit.core.model import Version


class DataPlace(msgspec.Struct, frozen=True, kw_only=True):
    """How far a job has advanced through its dataset, copied from the data loader's state.

    The checks use this record to work out which samples the job should have trained on.
    """

    position: int = 0
    holes: tuple[tuple[int, int], ...] = ()
    """The samples before `position` that have not been trained on yet, as (start, end) ranges."""
    length: int = 0
    """The number of samples in the dataset, or 0 if it was not logged."""
    shuffle: bool = True
    seed: int = 0


class Line(msgspec.Struct, kw_only=True):
    """One parsed line of a JSON log.

    All kinds of lines share this class, so most lines use only a few fields. For example, a line whose `type`
    is "hash" uses `sha256`.
    """

    type: str
    file: str = ""
    number: int = 0
    """The line number within `file`."""
    monotonic: float = 0.0
    """When the line was written, according to `time.monotonic()`.

    These times can be compared between processes on one host, but not between hosts.
    """
    replica: str = ""
    rank: int = 0
    """The rank within the replica group."""
    ranks: int = 0
    """The number of ranks in the replica group, or 0 if it was not logged."""
    pid: int = 0
    epoch: int = 0
    step: int = 0
    committed: bool = False
    members: tuple[str, ...] = ()
    """The replica groups whose gradients contributed to the step."""
    loss: float = 0.0
    samples: tuple[int, ...] = ()
    version: str = ""
    sha256: str = ""
    kind: str = ""
    phase: str = ""
    bytes: int = 0
    bytes_over_group: int = 0
    """How many bytes of the state this replica received over the process group instead of HTTP."""
    seconds: float = 0.0
    learnt: float = 0.0
    """The number of optimizer steps whose updates this replica's own model contains.

    Only LocalSGD and DiLoCo log this number. It includes steps that have not been shared with peers yet.
    """
    shared: float = 0.0
    """The number of optimizer steps whose updates the averaged model of all replicas contains.

    Only LocalSGD and DiLoCo log this number. `learnt - shared` is the number of steps not yet synchronized.
    """
    training: int = 0
    """The number of samples in the training set."""
    global_batch: int = 0
    """The number of samples in each step of a job with the planned batch, and otherwise 0.

    Such a job must drop the last samples of an epoch if they do not fill a step.
    """
    error: str = ""
    data: DataPlace | None = None

    @property
    def where(self) -> str:
        """The location of this line, as `file:line`."""
        return f"{self.file}:{self.number}"

    @property
    def state(self) -> Version:
        """The version (quorum id and step) of the training state that this log line describes.

        The value is meaningful only for committed `step` lines, `hash` lines and `end` lines. A negative
        quorum id marks an invalid state.
        """
        if not self.version:
            return Version(self.epoch, self.step)
        quorum, _, step = self.version.rpartition("-")
        return Version(int(quorum), int(step))


TOLD = frozenset({"start", "draw", "inner", "step", "event", "hash", "eval", "end"})
"""The values of `Line.type` for the log lines that a trainer writes."""
HARM = frozenset({"fault", "over"})
"""The values of `Line.type` that the fault injector writes.

"fault" records an injected fault. "over" records that the job has ended.
"""
TORN = "torn"
UNREADABLE = "unreadable"
"""The values of `Line.type` for a line that is not valid JSON or has invalid fields.

`TORN` means that the writer died in the middle of the line, which is harmless. `UNREADABLE` means that the
line is corrupt.
"""


def _decode(text: bytes) -> Line:
    try:
        line = msgspec.json.decode(text, type=Line)
    except msgspec.DecodeError:
        # Python's json module writes NaN for a NaN loss, although that is not valid JSON.
        line = msgspec.convert(json.loads(text), Line)
    # `state` raises ValueError if the version is malformed.
    if migrations.has_only_followed(line.state.epoch, line.replica, line.members):
        line.committed = False
    return line


class JournalReader:
    """Parses one JSON log file piece by piece, so that the file can be read while it grows."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._number = 0
        self._last = Line(type="")
        self.offset = 0
        """The number of bytes read so far."""

    def read(self, texts: Iterable[bytes], *, ended: bool = False) -> list[Line]:
        """Parse the next raw lines of the file, and return them as `Line` objects.

        Pass `ended=True` if the file will not grow any more. A broken last line then counts as cut short, not
        as corrupt.
        """
        found: list[Line] = []
        for text in texts:
            self._number += 1
            if not text.strip():
                continue
            try:
                line = _decode(text)
            except (ValueError, msgspec.MsgspecError):
                line = Line(type=UNREADABLE, error=text[:80].decode(errors="replace"))
            line.file = self._file
            line.number = self._number
            if line.type == "start":
                self._forgive()
            self._last = line
            if line.type in (*TOLD, *HARM, UNREADABLE):
                found.append(line)
        if ended:
            self._forgive()
        return found

    def _forgive(self) -> None:
        """Mark an unparsable last line as cut short (`TORN`), so that it does not count as corruption.

        A process that is killed while writing leaves half a line behind. Call this method once the writer is
        known to be gone: after its restart, or at the end of the run.
        """
        if self._last.type == UNREADABLE:
            self._last.type = TORN


class Tail:
    """A reader that follows all `.jsonl` files in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._readers: dict[Path, JournalReader] = {}

    def poll(self, *, ended: bool = False) -> list[Line]:
        """Return the lines that were appended to any of the files since the last call.

        The lines are merged by time, and lines of the same file keep their order. An incomplete last line is
        normally left for the next call. Pass `ended=True` after all writers have exited, to parse that line
        too.
        """
        files = []
        for path in sorted(self._folder.glob("*.jsonl")):
            reader = self._readers.setdefault(path, JournalReader(path.name))
            with path.open("rb") as file:
                file.seek(reader.offset)
                data = file.read()
            if not ended:
                data = data[: data.rfind(b"\n") + 1]
            reader.offset += len(data)
            files.append(reader.read(data.splitlines(), ended=ended))
        return list(heapq.merge(*files, key=lambda line: line.monotonic))


def write(file: Path | None, type: str, **content: object) -> None:
    """Append a JSON line to the journal `file`. Do nothing if `file` is None.

    The line is written with a single system call, so that killing the process does not truncate the line.
    """
    line = {"type": type, "monotonic": time.monotonic(), **content}
    if file is not None:
        with file.open("ab", buffering=0) as journal:
            journal.write(json.dumps(line).encode() + b"\n")
