"""Reconstruct what happened in a run from its journals, the JSON logs that the trainers write.

The resulting history lists the processes, quorums and committed steps. Lines can be added while the job is
still running. The checks in `oracle/` use the history to decide whether the run was correct.

In this module, a "life" is the lifetime of one process.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from ftkit.core.model import Version
from ftkit.lab.journal import HARM, TORN, UNREADABLE, Line


@dataclass(slots=True, eq=False)
class Life:
    """Everything that one trainer process logged between its start and its exit.

    A rank that is killed and restarted is a new process, so that rank has two `Life` objects.
    """

    replica: str
    rank: int
    pid: int
    since: float = 0.0
    until: float = 0.0
    """The times of the first and the last journal line of this process."""
    lines: list[Line] = field(default_factory=list)
    commits: list[Line] = field(default_factory=list)
    """The log lines of the training steps that succeeded (were committed) in this process, in order."""

    @property
    def name(self) -> str:
        """The replica, rank and pid of this process, formatted for a report."""
        rank = f"/{self.rank}" if self.rank else ""
        return f"{self.replica}{rank} (pid {self.pid})"

    @property
    def end(self) -> Line | None:
        """The `end` line that the trainer logged on exit, or None if it logged none, as after SIGKILL."""
        return next((line for line in reversed(self.lines) if line.type == "end"), None)

    @property
    def checkpoint(self) -> Version | None:
        """The state version (quorum id and step) of the checkpoint that this process loaded, or None.

        Three sources are tried in order:

        1. The event `resumed`, which ftkit logs when it loads a checkpoint from `checkpoint_dir`.
        2. The version in the process's `start` line.
        3. The step before the process's first commit. This guess is not made if the process received its
           state from a peer.
        """
        resumed = next((line for line in self.lines if line.kind == "resumed"), None)
        if resumed is not None and self.commits:
            return Version(self.commits[0].epoch - 1, resumed.step)
        if self.lines[0].version:
            return self.lines[0].state if self.lines[0].state.step > 0 else None
        advances = (line for line in self.lines if line.committed or line.kind in ("healed", "settled"))
        first = next(advances, None)
        if first is None or first.kind or first.step <= 1:
            return None
        return Version(first.epoch - 1, first.step - 1)


class History:
    """The contents of all journals that have been read so far."""

    def __init__(self, lines: Iterable[Line] = (), *, one_clock: bool = True) -> None:
        self.one_clock = one_clock
        """Whether all processes ran on one host, so that their times can be compared."""
        self.lives: list[Life] = []
        self.faults: list[Line] = []
        """The injected faults, in chronological order."""
        self.unreadable: list[Line] = []
        """The log lines that could not be parsed.

        Such a line is either corrupt or was cut short when its writer died.
        """
        self.over = False
        """Whether the run is known to have finished.

        The program that runs the job logs an `over` line after all processes have exited.
        """
        self.trains_locally = False
        """Whether the job uses LocalSGD or DiLoCo.

        In such a job, the replicas train independently and average their progress from time to time. A
        committed step then stands for one such synchronization.
        """
        self.num_lines = 0
        self.files: set[str] = set()
        self._of: dict[tuple[str, int], list[Life]] = {}
        self._last: dict[tuple[str, int], Line] = {}
        """The log line of each rank's latest successful step, keyed by (replica name, rank)."""
        for line in lines:
            self.absorb(line)

    def absorb(self, line: Line) -> None:
        """Add one parsed log line to the history.

        A trainer's line is filed under the process that wrote the line. Containers reuse pids, so a `start`
        line always begins a new process, even if its pid was seen before.
        """
        self.files.add(line.file)
        if line.type in (TORN, UNREADABLE):
            self.unreadable.append(line)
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

    # -- participants ----------------------------------------------------------------------------------

    @property
    def replicas(self) -> tuple[str, ...]:
        """The names of all replica groups that appear in the journals."""
        return tuple(sorted({life.replica for life in self.lives}))

    def newest_life(self, replica: str) -> Life | None:
        """Return the most recent rank 0 process of a replica group, or None if there is none."""
        lives = self._of.get((replica, 0))
        return lives[-1] if lives else None

    def lines(self, replica: str, *types: str) -> Iterator[Line]:
        """Yield the log lines of a replica group whose type is one of `types`.

        Only rank 0 is considered. Lines from before a restart are included.
        """
        for life in self._of.get((replica, 0), ()):
            yield from (line for line in life.lines if line.type in types)

    def events(self, kind: str) -> list[Line]:
        """Return the events of one kind that rank 0 of any replica group has logged."""
        return [line for name in self.replicas for line in self.lines(name, "event") if line.kind == kind]

    def commits(self, replica: str) -> list[Line]:
        """Return one log line for each step that a replica group committed, in order.

        The lines come from rank 0, and include steps from before a restart.
        """
        return [line for life in self._of.get((replica, 0), ()) for line in life.commits]

    def last_commit(self, replica: str) -> Line | None:
        """Return the log line of the latest step that rank 0 of a replica group committed, or None."""
        return self._last.get((replica, 0))

    def last_commits(self, replica: str) -> list[Line | None]:
        """Return the log line of the latest committed step for each rank of a replica group.

        A rank that has not committed a step yet gives None. A group that has logged nothing gives `[None]`.
        """
        return [self._last.get(key) for key in self._of if key[0] == replica] or [None]

    def newest(self) -> Line | None:
        """Return the log line of the job's latest committed step, or None if there is none.

        A step can be repeated by a later quorum. The highest quorum id therefore wins, and the step number
        only breaks ties.
        """
        return max(self._last.values(), key=lambda line: (line.epoch, line.step), default=None)

    def together(self, replicas: Iterable[str], after_quorum: int = 0) -> bool:
        """Return whether the given replicas, and no others, are training together.

        The latest commit of every rank of these replicas must belong to the same quorum. That quorum must
        consist of exactly these replicas. The quorum's id must be above `after_quorum`.
        """
        names = tuple(sorted(replicas))
        last = [step for name in names for step in self.last_commits(name)]
        quorums = {step.epoch if step is not None and step.members == names else 0 for step in last}
        return len(quorums) == 1 and min(quorums) > after_quorum

    @property
    def commits_of_all(self) -> list[Line]:
        """The log lines of all committed steps, from all processes.

        Every rank logs its own line, so the same step usually appears several times.
        """
        return [line for life in self.lives for line in life.commits]

    # -- lineage -----------------------------------------------------------------------------------

    def lineage(self) -> list[Line]:
        """Return one journal line for each committed step that contributed to the final model.

        A committed step is omitted if its result was lost and a later quorum repeated it. This happens when
        the job resumes from a checkpoint. It also happens if all replicas that had applied the step have
        died.
        """
        found: list[Line] = []
        for line in sorted(self.commits_of_all, key=lambda line: (line.epoch, line.step)):
            while found and found[-1].epoch < line.epoch and found[-1].step >= line.step:
                found.pop()
            if not found or found[-1].step < line.step:
                found.append(line)
        return found
