"""Write, read and tail journals, which are the JSON Lines logs from which a run is verified.

There is one journal file per rank, and one for injected faults. `scripts/train_lm.py` shows what a trainer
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

from ftkit.core.model import Version


class DataPlace(msgspec.Struct, frozen=True, kw_only=True):
    """A job's position in its stream of samples, taken from the data loader's state."""

    position: int = 0
    holes: tuple[tuple[int, int], ...] = ()
    """The ranges before `position` that have not been trained on yet."""
    length: int = 0
    """The number of samples in the dataset, or 0 if it was not logged."""
    shuffle: bool = True
    seed: int = 0


class Line(msgspec.Struct, kw_only=True):
    """One journal line, with the fields of all line types. `type` determines which fields are meaningful."""

    type: str
    file: str = ""
    number: int = 0
    """The line number within `file`."""
    monotonic: float = 0.0
    """The time on the monotonic clock that all processes of one host share."""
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
    bytes: int = 0
    seconds: float = 0.0
    learnt: float = 0.0
    """How many inner steps have contributed to the replica's own model (LocalSGD and DiLoCo only)."""
    shared: float = 0.0
    """How many inner steps have contributed to the global, averaged model (LocalSGD and DiLoCo only)."""
    training: int = 0
    """The number of samples in the training set."""
    error: str = ""
    data: DataPlace | None = None

    @property
    def where(self) -> str:
        """The location of this line, as `file:line`."""
        return f"{self.file}:{self.number}"

    @property
    def state(self) -> Version:
        """The version (quorum id and step) of the training state that this line refers to.

        It is meaningful for committed `step` lines, `hash` lines and `end` lines. A negative quorum id marks
        an invalid state.
        """
        if not self.version:
            return Version(self.epoch, self.step)
        quorum, _, step = self.version.rpartition("-")
        return Version(int(quorum), int(step))


TOLD = frozenset({"start", "draw", "inner", "step", "event", "hash", "eval", "end"})
"""The types of the lines that a trainer writes."""
HARM = frozenset({"fault", "over"})
"""The types of the lines that a fault injector writes: a fault, and the end of the job."""
TORN, UNREADABLE = "torn", "unreadable"
"""The types given to unparsable lines: `TORN` if the writer died mid-line, `UNREADABLE` if corrupt."""


def _decode(text: bytes) -> Line:
    try:
        line = msgspec.json.decode(text, type=Line)
    except msgspec.DecodeError:
        # Python's json module writes NaN for a NaN loss, although that is not valid JSON.
        line = msgspec.convert(json.loads(text), Line)
    _ = line.state  # This raises ValueError if the version is malformed.
    return line


class Reader:
    """An incremental parser for one journal file."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._number = 0
        self._last = Line(type="")
        self.offset = 0
        """The number of bytes read so far."""

    def read(self, texts: Iterable[bytes], *, ended: bool = False) -> list[Line]:
        """Parse raw lines and return the result. `ended` means that no more lines will be written."""
        found: list[Line] = []
        for text in texts:
            self._number += 1
            if not text.strip():
                continue
            try:
                line = _decode(text)
            except (ValueError, msgspec.MsgspecError):
                line = Line(type=UNREADABLE, error=text[:80].decode(errors="replace"))
            line.file, line.number = self._file, self._number
            if line.type == "start":
                self._forgive()
            self._last = line
            if line.type in (*TOLD, *HARM, UNREADABLE):
                found.append(line)
        if ended:
            self._forgive()
        return found

    def _forgive(self) -> None:
        """If the last line could not be parsed, mark it as truncated (`TORN`) instead of corrupt.

        This is called when the writer has restarted or the run has ended, since the writer may have died
        mid-line.
        """
        if self._last.type == UNREADABLE:
            self._last.type = TORN


class Tail:
    """A reader that follows all `.jsonl` files in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._readers: dict[Path, Reader] = {}

    def poll(self, *, ended: bool = False) -> list[Line]:
        """Return the new lines, merged by time. Lines of the same file keep their order.

        Only complete lines are returned. If all writers have `ended`, an incomplete last line is parsed too.
        """
        files = []
        for path in sorted(self._folder.glob("*.jsonl")):
            reader = self._readers.setdefault(path, Reader(path.name))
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
