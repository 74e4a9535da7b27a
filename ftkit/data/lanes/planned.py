"""Tie lanes to the planned ranks, so that the batches of a step do not depend on who is present.

The owners in the table are the planned ranks, and never change. A present rank reads the lanes of each
planned rank that it stands in for. The step waits during a replay, because timing must decide nothing.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from ftkit.core.place import Place
from ftkit.data.lanes.source import LaneDraw, LanedSource
from ftkit.data.lanes.table import LaneOffer, LaneReport, LaneTable, Owner

_PLANNED = ""
"""The replica's id in the table's owners. Their ranks are the slots of a draw."""


class PlannedLanes(LanedSource):
    """A stream in lanes under the setting `planned_batch`."""

    def _draw(self, start: Place, owners: Sequence[Owner], me: Owner, takers: Sequence[Owner]) -> LaneDraw:
        """Make a draw in which `takers` stand in for the planned ranks."""
        table, skips = self._begin_draw(start, len(owners))
        slots = [slot for slot, taker in enumerate(takers) if taker == me]
        offers, batches = self._agree_for(table, slots, len(takers), skips)
        if offers is None:  # The step is lost, and the script needs some batch to get to its vote.
            fillers = {slot: copy.deepcopy(self._pool.filler(me)) for slot in slots}
            return LaneDraw(table, [*range(len(takers))], self._has_lost_many, fillers | batches, None, [], 0)
        cursors = self._note_spots(start, table, offers)
        skipped = [table.skipped_before(one) for one in cursors.values() if one.owner[1] in slots]
        served = [table.take(offer)[1] for offer in offers]
        if offers and all(offer.is_last for offer in offers):  # The remaining lanes may be empty.
            self._agree_for(table, slots, len(takers), ())
        batches |= {at: copy.deepcopy(self._pool.filler(me)) for at in slots if offers and at not in served}
        spots = [cursor.spot for cursor in cursors.values()]
        return LaneDraw(table, served, table.has_ended, batches, None, spots, max(skipped, default=0))

    def _agree_for(
        self, table: LaneTable, slots: list[int], num_slots: int, skips: Any
    ) -> tuple[list[LaneOffer] | None, dict[int, Any]]:
        """Return the offers for the next draw, or None if the step is lost, and the batches of `slots`."""
        owners = [(_PLANNED, slot) for slot in range(num_slots)]
        moved = table.assign(owners)
        while True:
            own, batches = self._reports(table, slots, moved)
            own = [replace(report, skips=skips, num_planned=num_slots) for report in own]
            answers = self._exchange(msgspec.msgpack.encode(own))
            reports = [
                one for part in answers or () for one in msgspec.msgpack.decode(part, type=list[LaneReport])
            ]
            reports = self._comparable(reports, own[0]) if reports else []
            if len({report.slot for report in reports}) < num_slots:  # The step cannot be committed.
                return None, batches
            if any(report.seeks for report in reports):
                continue
            if (offers := table.accept(reports)) is not None and not table.fill(offers):
                self._is_running = True
                return offers, batches
            moved = table.assign(owners)

    def _reports(
        self, table: LaneTable, slots: list[int], moved: list[int]
    ) -> tuple[list[LaneReport], dict[int, Any]]:
        """Load the batch whose turn it is for each slot, unless its lane is still being replayed."""
        owned = {slot: table.owned_by((_PLANNED, slot)) for slot in slots}
        cursors = {key: cursor for held in owned.values() for key, cursor in held.items()}
        ready = self._pool.ready(cursors, moved, needs_all=False)
        reports = []
        batches = {}
        for slot, held in owned.items():
            due = [table.due([*held])] if held else []
            report, (batch, place) = self._offer(table, slot, held, [key for key in due if key in ready])
            reports.append(report)
            if place is not None:
                batches[slot] = batch
        return reports, batches

    def settle(self, place: Place, voters: Collection[str]) -> None:
        """End the step. No step is salvaged, so a committed one has trained the batches of all slots."""
        super().settle(place, [_PLANNED] if voters else ())
