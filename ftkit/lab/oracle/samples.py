"""Decide whether each sample of the data was trained on once per pass over it. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict

from ftkit.lab.history import History
from ftkit.lab.journal import DataPlace, Line
from ftkit.lab.oracle.outcome import Check, Outcome


def samples_once(history: History) -> Outcome:
    """The surviving lineage uses each sample once per pass over the data, and leaves none out."""
    most = 1 + max((life.rank for life in history.lives), default=0)
    drawn: dict[tuple[str, int], list[tuple[int, Line]]] = defaultdict(list)
    """With the number of ranks that the group had then."""
    for life in history.lives:
        for line in (line for line in life.lines if line.type == "draw"):
            drawn[line.replica, line.step].append((life.lines[0].ranks or most, line))
    length = max((line.training for life in history.lives for line in life.lines), default=0)
    ledger, lineage = _Ledger(length), history.lineage()
    nothing = "no samples are logged (train with --log-samples)"
    if not drawn:
        return ledger.outcome(0, "", nothing)
    for commit in lineage:
        for member in commit.members:
            # What was drawn in an earlier epoch counts when the step was saved into a later one.
            told = [(num, line) for num, line in drawn[member, commit.step] if line.epoch <= commit.epoch]
            num, _ = max(told, key=lambda item: item[1].epoch, default=(1, None))
            newest = {line.rank: line for _, line in told}
            for rank in range(num):
                if rank in newest:
                    ledger.use(newest[rank], len(commit.members) * most)
                else:
                    ledger.complain(commit, f"{member} drew nothing for step {commit.step}")
    _compare_with_place(history, lineage, ledger)
    return ledger.outcome(ledger.used.total(), f"uses{f' of {length}' if length else ''} samples", nothing)


class _Ledger(Check):
    """How often each sample has been used."""

    def __init__(self, length: int) -> None:
        super().__init__("each sample once per data epoch")
        self.used: Counter[int] = Counter()
        self._length = length
        self._first: dict[int, Line] = {}
        self._count = 0

    def use(self, line: Line, shares: int) -> None:
        """Book a batch; a sample comes again only when a pass over the data is behind it."""
        self._count += len(line.samples)
        # Passes begun so far: a batch may reach into the next pass, and holes lag behind by a batch or two.
        slack = 2 * shares * len(line.samples)
        passes = 1 if not self._length else -(-(self._count + slack) // self._length)
        for sample in line.samples:
            self.used[sample] += 1
            if self.used[sample] > passes:
                text = f"{line.replica} uses sample {sample} for the {self.used[sample]}. time"
                self.complain(line, f"{text}, first {self._first[sample].where}")
            self._first.setdefault(sample, line)


def _compare_with_place(history: History, lineage: list[Line], ledger: _Ledger) -> None:
    """Compare with the place in the stream that the trainer with the newest version had at its end."""
    ends = [life.end for life in history.lives if life.end is not None and life.end.data is not None]
    last = max(ends, key=lambda line: line.state, default=None)
    if last is None or last.data is None or not lineage or last.state != lineage[-1].state:
        return
    if lineage[0].step != 1 or not last.data.length:
        return  # begun from a checkpoint: what came before is not in this log
    used, due = ledger.used, Counter(_trained_on(last.data))
    never, again = due - used, used - due
    if never or again:
        ledger.complain(
            last,
            f"the lineage used {used.total()} samples, its place says {due.total()}: after "
            f"{last.data.position // last.data.length} whole passes {never.total()} uses are missing and "
            f"{again.total()} too many (never: {sorted(never)[:5]}, too often: {sorted(again)[:5]})",
        )


def _trained_on(place: DataPlace) -> list[int]:
    """Return the samples that come before a place in the stream, but for the holes in it."""
    from ftkit.data.stream import Stream  # imports torch: only when there is something to compare

    ends = [0, *(at for hole in place.holes for at in hole), place.position]
    spans = zip(ends[::2], ends[1::2], strict=True)
    return Stream(place.length, shuffle=place.shuffle, seed=place.seed).indices(spans)
