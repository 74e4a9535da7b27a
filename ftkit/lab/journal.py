"""The journal of a run: JSON lines, one file per rank, and one of whoever does harm to the job.

Here they are written, read and followed; nothing is judged. `scripts/train_lm.py` shows what a trainer tells.
Unknown fields and types of lines are ignored. A trainer may be killed in the middle of a line, which is no
corruption: the two are told apart.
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
    """How far a job has come in its stream of samples, as the data loader's state says."""

    position: int = 0
    holes: tuple[tuple[int, int], ...] = ()
    """Before `position`, and not trained on yet."""
    length: int = 0
    """Samples in the dataset; 0: not told."""
    shuffle: bool = True
    seed: int = 0


class Line(msgspec.Struct, kw_only=True):
    """The union of what all lines say; which fields count follows from `type`."""

    type: str
    file: str = ""
    number: int = 0
    """Where it stands."""
    monotonic: float = 0.0
    """The clock that all processes of one machine share."""
    replica: str = ""
    rank: int = 0
    """Inside of the replica group."""
    ranks: int = 0
    """How many that has; 0: not told."""
    pid: int = 0
    epoch: int = 0
    step: int = 0
    committed: bool = False
    members: tuple[str, ...] = ()
    """Those whose gradients are in the step."""
    loss: float = 0.0
    samples: tuple[int, ...] = ()
    version: str = ""
    sha256: str = ""
    kind: str = ""
    bytes: int = 0
    seconds: float = 0.0
    learnt: float = 0.0
    """Inner steps that the model holds, with local training."""
    shared: float = 0.0
    """Those that the global parameters hold."""
    training: int = 0
    """Samples in the training set."""
    error: str = ""
    data: DataPlace | None = None

    @property
    def where(self) -> str:
        """file:line."""
        return f"{self.file}:{self.number}"

    @property
    def state(self) -> Version:
        """The version that a committed step, a hash or an end names; a broken state's quorum is negative."""
        if not self.version:
            return Version(self.epoch, self.step)
        quorum, _, step = self.version.rpartition("-")
        return Version(int(quorum), int(step))


TOLD = frozenset({"start", "draw", "inner", "step", "event", "hash", "eval", "end"})
"""Types of the lines that a trainer writes."""
HARM = frozenset({"fault", "over"})
"""Types of the lines of whoever does harm: what was done, and that nobody runs any more."""
TORN, UNREADABLE = "torn", "unreadable"
"""Types of what cannot be read: cut off by the end of its writer, or corrupt."""


def _decode(text: bytes) -> Line:
    try:
        line = msgspec.json.decode(text, type=Line)
    except msgspec.DecodeError:
        # Python's json writes a loss that is NaN, although that is no JSON.
        line = msgspec.convert(json.loads(text), Line)
    _ = line.state  # raises ValueError when the version is none
    return line


class Reader:
    """Reads one file, in pieces as they come."""

    def __init__(self, file: str) -> None:
        self._file = file
        self._number = 0
        self._last = Line(type="")
        self.offset = 0
        """Bytes read so far."""

    def read(self, texts: Iterable[bytes], *, ended: bool = False) -> list[Line]:
        """Return what these texts tell; with `ended`, nobody will write behind them."""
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
        """The last line is torn if it cannot be read: a successor starts behind it, or nobody does."""
        if self._last.type == UNREADABLE:
            self._last.type = TORN


class Tail:
    """Follows all files of a folder that end in `.jsonl`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._readers: dict[Path, Reader] = {}

    def poll(self, *, ended: bool = False) -> list[Line]:
        """Return the lines that are new, by their times; those of one file stay in their order.

        A line counts when it is whole; when all writers have `ended`, what is left is looked at as well.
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
    """Append a line to a journal, if there is one; in one write: it is whole, or not there, after a kill."""
    line = {"type": type, "monotonic": time.monotonic(), **content}
    if file is not None:
        with file.open("ab", buffering=0) as journal:
            journal.write(json.dumps(line).encode() + b"\n")
