"""Keep the verdict of each job in a file, so that several processes and several runs share one total."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from pathlib import Path

import msgspec


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The verdict of one job. A job without a fault also lists the points of its script."""

    shape: str
    fault: str
    point: int
    verdict: str
    points: tuple[str, ...] = ()
    code: str = ""
    """The fingerprint of the code on which the job has failed."""

    def __str__(self) -> str:
        where = f" --fault {self.fault} --point {self.point}" if self.fault else ""
        return f'--shape "{self.shape}"{where}: {self.verdict[:200]}'


class Journal:
    """The entries of a file. A job counts once. A job that has failed on another `code` must run again."""

    def __init__(self, path: Path, code: str = "") -> None:
        self._path, self._code = path, code
        self._offset = 0
        self.entries: dict[tuple[str, str, int], Entry] = {}
        self.num_points = 0
        self.outdated: dict[tuple[str, str, int], Entry] = {}
        """The failures on other code whose jobs have not run since."""
        self._append(b"")  # This ends a line that an interrupted run has cut off.

    def add(self, entry: Entry) -> None:
        code = "" if entry.verdict == "equal" else self._code
        self._append(msgspec.json.encode(msgspec.structs.replace(entry, code=code)))

    def _append(self, line: bytes) -> None:
        with self._path.open("ab", buffering=0) as file:
            file.write(line + b"\n")
        self.refresh()

    def refresh(self) -> None:
        """Read the lines that any process has added."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            *lines, _ = file.read().split(b"\n")
        for line in lines:
            self._offset += len(line) + 1
            with suppress(msgspec.DecodeError):
                entry = msgspec.json.decode(line, type=Entry)
                key = entry.shape, entry.fault, entry.point
                if entry.verdict != "equal" and entry.code != self._code:
                    self.outdated[key] = entry
                    continue
                self.outdated.pop(key, None)
                self.num_points += bool(entry.fault) and key not in self.entries
                if key not in self.entries or entry.verdict != "equal":
                    self.entries[key] = entry

    def failures(self) -> list[Entry]:
        return [entry for entry in self.entries.values() if entry.verdict != "equal"]

    def __str__(self) -> str:
        counts = Counter(entry.verdict.partition(":")[0] for entry in self.entries.values())
        verdicts = ", ".join(f"{count} {kind}" for kind, count in counts.most_common())
        num_scripts = len(self.entries) - self.num_points
        return f"{self.num_points} fault points of {num_scripts} scripts; jobs: {verdicts}"
