"""Keep the ranks of one group in step while each trains on its own share of the data.

The ledger sees the group as one rank, so its position counts the batches of each share. An epoch lasts as
long as the longest share, and a rank whose share has ended runs fillers without a gradient.
"""

from __future__ import annotations

import copy
import json
import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from ftkit.core.place import Place, StreamPosition
from ftkit.data.dealer import Dealer
from ftkit.data.discovery.division import Division
from ftkit.data.discovery.verdict import DataKind
from ftkit.data.proxy import length_of
from ftkit.data.sources.indexed import IndexedEpoch
from ftkit.data.sources.streamed import StreamedEpoch
from ftkit.errors import DataError

logger = logging.getLogger(__name__)

_OF_RANK = ("order", "counters", "fingerprint", "begun")
"""The entries of a loader's state that describe one rank's share."""

_REDIVIDED = (
    "the data of the loader %r was in %d share(s) at the checkpoint, and is in %d now. The epoch continues "
    "at the same fraction, so some of its samples may be repeated and others left out"
)
_UNEVEN = (
    "the ranks' shares of the loader %r have different lengths. A rank whose share has ended adds no "
    "gradient until the longest one ends"
)


def filler_at(epoch: IndexedEpoch | StreamedEpoch, position: int) -> list[Any]:
    """Return a list with a batch to run without a gradient if this rank's share ends before `position`."""
    total = epoch.length(position + 1)
    if total is None or position < total:
        return []
    return [copy.copy(epoch.last) if isinstance(epoch, StreamedEpoch) else epoch.get(total - 1, 1)]


class Shares:
    """The lengths and the random states of all ranks' shares."""

    def __init__(self, division: Division, dealer: Dealer) -> None:
        self._division = division
        self._dealer = dealer
        self._rank = dealer.rank
        self._states: list[str] = []
        """Each rank's entries. All ranks hold them all, because a checkpoint may store one rank's state."""
        self._longest: dict[int, int] = {}
        """The length of the latest epoch whose end all ranks have seen, by its number."""
        self._has_warned = False
        self.length: int | None = None
        """The length of the longest share, if the lengths differ. All ranks need the same schedule."""

    def compare_lengths(self, loader: Any) -> None:
        """Find `length`. All ranks must call this together."""
        lengths = set(self._division.gather(length_of(loader) or 0, int))
        self.length = max(lengths) if len(lengths) > 1 else None

    def total(self, start: Place, own: int | None) -> int | None:
        """Return the length of the longest share if it is known, given that of this rank's."""
        if start.epoch not in self._longest and self._dealer.is_new("length", start):
            answers = self._dealer.exchange(msgspec.msgpack.encode(own))
            if answers is None:  # The step has failed, and only has to reach its vote.
                return own and max(own, start.within.position + 1)
            totals = [msgspec.msgpack.decode(answer) for answer in answers]
            if None not in totals:
                self._longest = {start.epoch: max(totals)}
        total = self._longest.get(start.epoch)
        if own == 0 != total:
            raise DataError(
                f"rank {self._rank} has no batch in its share of the loader {self._dealer.name!r}"
            )
        if own == start.within.position != total and not self._has_warned:
            self._has_warned = True
            logger.warning(_UNEVEN, self._dealer.name)
        return total

    def collect(self, state: dict[str, Any]) -> None:
        """Exchange the ranks' entries of their loaders' states. All ranks must call this together."""
        self._dealer.ledger.on_undo(partial(setattr, self, "_states", self._states))
        self._states = self._division.gather(json.dumps({key: state[key] for key in _OF_RANK}), str)

    def save(self) -> dict[str, Any]:
        """Return the entries to add to the loader's state."""
        verdict = self._division.verdict
        is_common = verdict is not None and verdict.kind is DataKind.COMMON and self._division.num_ranks > 1
        return {"is_common": is_common, "shares": list(self._states)}

    def load(self, state: dict[str, Any], own: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return a received state as this rank must load it. `own` returns this rank's present state."""
        division = self._division
        states = state["shares"]
        division.adopt(is_common=state["is_common"], has_shares=bool(states))
        if not (states or division.has_shares):
            return state
        state = {**state, "next_batch": None}
        old = len(states) or 1
        new = division.num_ranks if division.has_shares else 1
        if division.has_shares and len(states) == new:
            self._states = list(states)
            return {**state, **json.loads(states[self._rank])}
        position = msgspec.convert(state["batches"], StreamPosition).position * old // new
        if position:
            logger.warning(_REDIVIDED, self._dealer.name, old, new)
        state["batches"] = msgspec.to_builtins(StreamPosition(position))
        state["index"] = position if division.has_shares else state["index"]
        return state | {key: value for key, value in own().items() if key in _OF_RANK}
