"""Put the lines of all journals together: who trains, in which quorum and step, and which steps count.

Pure: lines go in, in pieces if need be, and answers come out. The oracle says whether they are right.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from ftkit.core.model import Version
from ftkit.lab.journal import HARM, TORN, UNREADABLE, Line, Tail


@dataclass(slots=True, eq=False)
class Life:
    """One process of one rank of a replica group."""

    replica: str
    rank: int
    pid: int
    since: float = 0.0
    until: float = 0.0
    """When it was first and last heard of."""
    lines: list[Line] = field(default_factory=list)
    commits: list[Line] = field(default_factory=list)
    """The steps that it saw committed, in their order."""

    @property
    def name(self) -> str:
        """Who it is, for a report."""
        rank = f"/{self.rank}" if self.rank else ""
        return f"{self.replica}{rank} (pid {self.pid})"

    @property
    def end(self) -> Line | None:
        """Its last word, if it came to one."""
        return next((line for line in reversed(self.lines) if line.type == "end"), None)

    @property
    def checkpoint(self) -> Version | None:
        """The version of the checkpoint that it began with, if any.

        A `start` that names none is taken to have had the state that the first step went on from, unless that
        was received from others.
        """
        if self.lines[0].version:
            return self.lines[0].state if self.lines[0].state.step > 0 else None
        told = (line for line in self.lines if line.committed or line.kind in ("healed", "settled"))
        first = next(told, None)
        if first is None or first.kind or first.step <= 1:
            return None
        return Version(first.epoch - 1, first.step - 1)


class History:
    """All that the journals have told so far."""

    def __init__(self, lines: Iterable[Line] = ()) -> None:
        self.lives: list[Life] = []
        self.faults: list[Line] = []
        """What was done to the job, in the order of time."""
        self.cuts: list[Line] = []
        """What cannot be read."""
        self.over = False
        """Whoever ran the job says that it has ended: nobody runs any more."""
        self.trains_locally = False
        """Whether steps are the rounds of local training, with inner steps between them."""
        self.num_lines = 0
        self.files: set[str] = set()
        self._of: dict[tuple[str, int], list[Life]] = {}
        self._last: dict[tuple[str, int], Line] = {}
        """The newest committed step of each rank."""
        for line in lines:
            self.absorb(line)

    def absorb(self, line: Line) -> None:
        """Take in one line; a process begins with its `start`."""
        self.files.add(line.file)
        if line.type in (TORN, UNREADABLE):
            self.cuts.append(line)
            return
        self.num_lines += 1
        if line.type in HARM:
            self.over |= line.type == "over"
            if line.type == "fault":
                self.faults.append(line)
            return
        lives = self._of.setdefault((line.replica, line.rank), [])
        life = next((life for life in reversed(lives) if life.pid == line.pid), None)
        if life is None or line.type == "start":
            life = Life(line.replica, line.rank, line.pid, since=line.monotonic)
            lives.append(life)
            self.lives.append(life)
        life.lines.append(line)
        life.until = line.monotonic
        self.trains_locally |= line.type == "inner"
        if line.type == "step" and line.committed:
            life.commits.append(line)
            self._last[line.replica, line.rank] = line

    # -- who trains ------------------------------------------------------------------------------------

    @property
    def replicas(self) -> tuple[str, ...]:
        """The names of all replica groups that were heard of."""
        return tuple(sorted({life.replica for life in self.lives}))

    def newest_life(self, replica: str) -> Life | None:
        """Return the process that runs under this name, as far as is known."""
        lives = self._of.get((replica, 0))
        return lives[-1] if lives else None

    def lines(self, replica: str, *types: str) -> Iterator[Line]:
        """Return what the first rank of a replica group has told, process after process."""
        for life in self._of.get((replica, 0), ()):
            yield from (line for line in life.lines if line.type in types)

    def commits(self, replica: str) -> list[Line]:
        """Return the steps that a replica group saw committed, in their order."""
        return [line for life in self._of.get((replica, 0), ()) for line in life.commits]

    def last_commit(self, replica: str) -> Line | None:
        """Return the newest step that a replica group saw committed."""
        return self._last.get((replica, 0))

    def last_commits(self, replica: str) -> list[Line | None]:
        """Return the same for each rank that was heard of."""
        return [self._last.get(key) for key in self._of if key[0] == replica] or [None]

    def newest(self) -> Line | None:
        """Return the newest committed step of all: later quorums beat more steps."""
        return max(self._last.values(), key=lambda line: (line.epoch, line.step), default=None)

    def together(self, replicas: Iterable[str], after_quorum: int = 0) -> bool:
        """Say whether these are the members of one quorum, a later one than given, and each has committed."""
        names = tuple(sorted(replicas))
        last = [step for name in names for step in self.last_commits(name)]
        quorums = {step.epoch if step is not None and step.members == names else 0 for step in last}
        return len(quorums) == 1 and min(quorums) > after_quorum

    @property
    def commits_of_all(self) -> list[Line]:
        """What each process saw committed."""
        return [line for life in self.lives for line in life.commits]

    # -- what counts -----------------------------------------------------------------------------------

    def lineage(self) -> list[Line]:
        """Return the committed steps that count, one line for each step number.

        A quorum goes on from the state that lived on. What earlier ones had committed beyond it died with its
        holders: a step before the others heard of it, or many, when a job was resumed from a checkpoint.
        """
        found: list[Line] = []
        for line in sorted(self.commits_of_all, key=lambda line: (line.epoch, line.step)):
            while found and found[-1].epoch < line.epoch and found[-1].step >= line.step:
                found.pop()
            if not found or found[-1].step < line.step:
                found.append(line)
        return found


def read(folder: Path) -> History:
    """Read the journals of a run that has ended."""
    return History(Tail(folder).poll(ended=True))
