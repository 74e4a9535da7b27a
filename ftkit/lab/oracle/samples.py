"""Check, from the journals of a job, that each sample was trained on exactly once per data epoch."""

from __future__ import annotations

from collections import Counter, defaultdict

from ftkit.lab.history import History
from ftkit.lab.journal import DataPlace, Line
from ftkit.lab.oracle.outcome import Check, Outcome


def samples_once(history: History) -> Outcome:
    """Check that each sample was used exactly once per data epoch.

    Only the committed steps that contributed to the final model are counted.
    """
    most = 1 + max((life.rank for life in history.lives), default=0)
    drawn: dict[tuple[str, int], list[tuple[int, Line]]] = defaultdict(list)
    """The batches that were loaded, keyed by (replica name, step).

    Each batch is a pair of the replica's number of ranks and the log line that lists the samples.
    """
    for life in history.lives:
        for line in (line for line in life.lines if line.type == "draw"):
            drawn[line.replica, line.step].append((life.lines[0].ranks or most, line))
    length = max((line.training for life in history.lives for line in life.lines), default=0)
    global_batch = max((life.lines[0].global_batch for life in history.lives), default=0)
    ledger = _PlannedLedger(length, global_batch) if global_batch else _Ledger(length)
    lineage = history.lineage()
    nothing = "no samples are logged (train with --log-samples)"
    if not drawn:
        return ledger.outcome(0, "", nothing)
    for commit in lineage:
        for member in commit.members:
            # A batch drawn in an earlier quorum counts if the step was completed in a later quorum.
            draws = [(num, line) for num, line in drawn[member, commit.step] if line.epoch <= commit.epoch]
            num, _ = max(draws, key=lambda item: item[1].epoch, default=(1, None))
            newest = {line.rank: line for _, line in draws}
            for rank in range(num):
                if rank in newest:
                    ledger.use(newest[rank], len(commit.members) * most)
                else:
                    ledger.complain(commit, f"{member} logged no samples for step {commit.step}")
        ledger.end_step(commit)
    _compare_with_place(history, lineage, ledger)
    return ledger.outcome(ledger.used.total(), f"uses{f' of {length}' if length else ''} samples", nothing)


class _Ledger(Check):
    """A check that counts how often each sample has been used."""

    def __init__(self, length: int) -> None:
        super().__init__("each sample once per data epoch")
        self.used: Counter[int] = Counter()
        self._length = length
        self._first: dict[int, Line] = {}
        self._count = 0

    def use(self, line: Line, num_ranks: int) -> None:
        """Count one use of each sample in the batch that `line` records.

        A sample may be used once per pass over the dataset. Any further use is recorded as a violation.
        """
        self._count += len(line.samples)
        # Count the data epochs started so far. A batch may extend into the next epoch, and samples that must
        # be reassigned lag behind by a batch or two.
        slack = 2 * num_ranks * len(line.samples)
        passes = 1 if not self._length else -(-(self._count + slack) // self._length)
        for sample in line.samples:
            self.used[sample] += 1
            if self.used[sample] > passes:
                text = f"{line.replica} uses sample {sample} again (use {self.used[sample]})"
                self.complain(line, f"{text}, first used at {self._first[sample].where}")
            self._first.setdefault(sample, line)

    def end_step(self, commit: Line) -> None:
        """Note that all batches of a step are counted. A step of the shrinking batch may have any size."""


class _PlannedLedger(_Ledger):
    """The check for a job with the planned batch, whose steps all have the same number of samples."""

    def __init__(self, length: int, global_batch: int) -> None:
        super().__init__(length)
        self._global_batch = global_batch

    def use(self, line: Line, num_ranks: int) -> None:
        """Count a rank's samples, and complain of each one that this epoch has used already."""
        self._count += len(line.samples)
        self.used.update(line.samples)
        for sample in line.samples:
            if (first := self._first.get(sample)) is not None:
                self.complain(line, f"{line.replica} uses sample {sample} again, first used at {first.where}")
            self._first[sample] = line

    def end_step(self, commit: Line) -> None:
        """Check that the step has had all planned samples, and begin a new epoch if that is due."""
        if self._count != self._global_batch:
            self.complain(commit, f"step {commit.step} has {self._count} samples, not {self._global_batch}")
        self._count = 0
        if commit.step % max(1, self._length // self._global_batch) == 0:
            self._first.clear()


def _compare_with_place(history: History, lineage: list[Line], ledger: _Ledger) -> None:
    """Check that the data loader and the logs agree on which samples were trained on.

    At exit, a trainer logs its data loader's position in the dataset. All samples before that position must
    appear in the logged batches. The check uses the position of the trainer with the newest state.
    """
    ends = [life.end for life in history.lives if life.end is not None and life.end.data is not None]
    last = max(ends, key=lambda line: line.state, default=None)
    if last is None or last.data is None or not lineage or last.state != lineage[-1].state:
        return
    if lineage[0].step != 1 or not last.data.length:
        return  # The run resumed from a checkpoint, so the earlier steps are not in this log.
    used = ledger.used
    due = Counter(_trained_on(last.data))
    never = due - used
    again = used - due
    if never or again:
        ledger.complain(
            last,
            f"the committed steps used {used.total()} samples, "
            f"but the data loader's position implies {due.total()}: after "
            f"{last.data.position // last.data.length} full epochs, {never.total()} uses are missing and "
            f"{again.total()} are extra "
            f"(samples used too rarely: {sorted(never)[:5]}, too often: {sorted(again)[:5]})",
        )


def _trained_on(place: DataPlace) -> list[int]:
    """Return the dataset indices of all samples that the job should have trained on.

    `place` is the data loader's position. All earlier samples count, except the ranges that the loader lists
    as not trained on yet (`place.holes`).
    """
    # This imports torch, so it is deferred until there is something to compare.
    from ftkit.data.samples.stream import Stream

    ends = [0, *(at for hole in place.holes for at in hole), place.position]
    spans = zip(ends[::2], ends[1::2], strict=True)
    return Stream(place.length, shuffle=place.shuffle, seed=place.seed).indices(spans)
