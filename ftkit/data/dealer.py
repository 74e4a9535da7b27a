"""Hand one member the samples that it holds, and tell the others in each round what has become of them.

It does for local training what `cursor` does for steps that are committed one by one; the rules: `held`.
The training thread draws; what was dealt in a round becomes its own with the merge of that round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from ftkit.data.held import Deal, Report
from ftkit.data.stream import Draw, Span, Stream, StreamPosition, cut_spans, mixed, num_positions
from ftkit.errors import ConfigError, FtkitError, JobMismatch

_ENDLESS = 2**62
_MORE = 2
"""Intervals for which a member holds samples, so that none has to wait when a round comes late."""


class Dealt(NamedTuple):
    """What has been dealt up to a round."""

    deal: Deal
    words: tuple[int, ...]
    """The length of the stream, and what it is made of; zeros while no member reads any."""

    @property
    def total(self) -> int | None:
        """The length of the stream; None: endless."""
        return None if self.words[0] == _ENDLESS else self.words[0] - 1

    @property
    def finished(self) -> bool:
        """Whether every sample is in the global parameters."""
        return self.words[0] > 0 and self.deal.finished(self.total)


class Dealer:
    """The samples of one member under local training."""

    def __init__(self, replica_id: str, num_fragments: int, wait: Callable[[], None]) -> None:
        """`wait` waits for a round, on the training thread."""
        self._replica_id = replica_id
        self._wait = wait
        # Of the round thread: equal on all members.
        self.dealt = Dealt(Deal(), (0, 0))
        # Of the training thread.
        self._known = self.dealt
        """What was dealt up to the last round that was merged."""
        self._stream: Stream | None = None
        self.batch_size = 0
        self._share, self._ranks = 0, 1
        self.num_drawn = 0
        self.draws: list[Draw] = []
        """What was drawn for the running inner step, or for the last one."""
        self._step_is_over = False
        self._mine = StreamPosition()
        """What this member may still draw, as the holes of a place."""
        self._num_done = 0
        """How many of those that it has drawn are in the global parameters, or lost to it."""
        self._before = 0
        self._marks = [0] * num_fragments
        """How many were drawn at the last snapshot that was committed, by fragment."""
        # Of the round that is under way.
        self._snapshot = (0, 0)
        self._report = Report(0, 0)

    # -- what a loader asks for ------------------------------------------------------------------------

    def open(self, stream: Stream, *, batch_size: int, group_rank: int, group_world_size: int) -> Dealer:
        """Begin to read a stream; there is one in a local training."""
        if self._stream is not None:
            raise ConfigError("local training deals the samples of one DataLoader; read others with torch's")
        if batch_size < 1:
            raise ConfigError(f"batch_size must be at least 1, not {batch_size}")
        self._stream, self.batch_size = stream, batch_size
        self._share, self._ranks = group_rank, group_world_size
        return self

    def words(self) -> list[int]:
        """Say whether this member reads a stream, and which, in numbers that all must agree on."""
        stream = self._stream
        if stream is None:
            return [0, 0]
        made_of = mixed(stream.length, int(stream.shuffle), stream.seed)
        return [_ENDLESS if stream.total is None else 1 + stream.total, made_of]

    @property
    def in_use(self) -> bool:
        """Whether this member reads a stream."""
        return self._stream is not None

    @property
    def place(self) -> StreamPosition:
        """What the whole job has trained on, in the global parameters."""
        return self._known.deal.trained()

    @property
    def finished(self) -> bool:
        """Whether every sample is in the global parameters."""
        return self._known.finished

    def draw(self) -> Draw | None:
        """Take the next batch of what this member holds; None when all members have come to the end.

        Waits for a round when nothing is left: at the start, at the end, and when rounds come very late.
        """
        wanted = self.batch_size * self._ranks
        while not (ended := self._known.deal.place.ended(self._known.total)) or not self._mine.holes:
            if self.finished:
                return None
            if num_positions(self._mine.holes) >= wanted:
                break
            self._wait()
        drawn = Draw.at(
            self._mine,
            batch_size=self.batch_size,
            shares=self._ranks,
            share=self._share,
            ranks=self._ranks,
            total=self._mine.position if ended else None,
        )
        self._mine = drawn.after
        self.num_drawn += num_positions(drawn.batch)
        if self._step_is_over:
            self.draws, self._step_is_over = [], False
        self.draws.append(drawn)
        return drawn

    def rewind(self) -> None:
        """Do nothing: what was drawn is drawn."""

    def state_dict(self) -> dict[str, object]:
        """Return the job's place in the stream, for a checkpoint; also for one without local training."""
        assert self._stream is not None, "asked by a loader"
        return self._stream.state_dict(self.place, self.batch_size)

    def load_state_dict(self, state: object) -> None:
        """Go to a place in the same stream, before the first round; a different stream is refused.

        What local training itself has loaded says more, and stays.
        """
        assert self._stream is not None, "asked by a loader"
        place = self._stream.place_of(state, "data")
        if self._known.deal.held:
            raise FtkitError("load the place in the stream before local training begins")
        if self.dealt.deal.held:
            return
        self._known = self.dealt = Dealt(Deal(place), self.dealt.words)

    # -- around a round, on the training thread --------------------------------------------------------

    def end_step(self) -> None:
        """An inner step has been made on what was drawn."""
        self._step_is_over = True

    def mark(self, fragment: int, interval: int) -> None:
        """A snapshot of a fragment is taken: a sample is done when it is in the snapshots of all."""
        self._snapshot = fragment, self.num_drawn
        marks = [*self._marks[:fragment], self.num_drawn, *self._marks[fragment + 1 :]]
        ahead = max(interval * self.batch_size * self._ranks, self.num_drawn - self._before)
        wants = self.num_drawn - min(marks) + _MORE * ahead
        self._report = Report(min(marks) - self._num_done, wants, self.batch_size * self._ranks)

    def merge(self, dealt: Dealt) -> None:
        """Take over what was dealt in the round that is merged."""
        fragment, drawn = self._snapshot
        self._marks[fragment] = drawn
        self._num_done += self._report.done
        self._before = drawn
        self._take_over(dealt)

    def adopt(self, dealt: Dealt) -> None:
        """Begin anew with what this member holds: what it had learnt of it is gone."""
        self._marks = [self.num_drawn] * len(self._marks)
        self._num_done = self._before = self.num_drawn
        self._take_over(dealt)

    def _take_over(self, dealt: Dealt) -> None:
        self._known, deal = dealt, dealt.deal
        held = cut_spans(deal.held.get(self._replica_id, ()), self.num_drawn - self._num_done)
        self._mine = StreamPosition(deal.place.position, held)

    # -- a round, on the round thread --------------------------------------------------------------------

    def asks(self) -> bool:
        """Say whether this member needs samples to begin."""
        return self.dealt.words[0] > 0 and not self.dealt.deal.held.get(self._replica_id)

    def agree(self, words: Sequence[int]) -> bool:
        """Hear what stream the members read; say whether they read any."""
        if self._stream is not None and list(words) != self.words():
            raise JobMismatch(
                "the members read different streams: samples would be repeated and lost. Give all replicas "
                "the same dataset, seed, shuffle and epochs"
            )
        self.dealt = self.dealt._replace(words=tuple(words))
        return words[0] > 0

    def report(self) -> Report:
        """Say what has become of the samples that this member holds."""
        return self._report

    def next(self, reports: Mapping[str, Report]) -> None:
        """Deal anew, after a round of these members."""
        self.dealt = self.dealt._replace(deal=self.dealt.deal.next(reports, self.dealt.total))

    # -- the state that members share --------------------------------------------------------------------

    def save(self) -> dict[str, object]:
        """Return who holds what."""
        deal, words = self.dealt
        place, held = msgspec.to_builtins((deal.place, deal.held))
        return {"words": list(words), **place, "held": held}

    def load(self, state: dict[str, Any]) -> None:
        """Take over who holds what."""
        held = msgspec.convert(state["held"], dict[str, tuple[Span, ...]])
        self.dealt = Dealt(Deal(msgspec.convert(state, StreamPosition), held), tuple(state["words"]))
