"""Keep a job's events in order when a host's clock steps back, as after a correction by NTP.

Each event notes when its host has booted according to the clock. That time changes only when the clock steps,
and all processes of the host agree on it.
"""

from __future__ import annotations

import math
import time
import uuid
from collections.abc import Sequence
from functools import cache
from operator import attrgetter
from pathlib import Path

from msgspec.structs import replace

from ftkit.telemetry.event_log import ID_LENGTH, Event

STEP_S = 0.5
"""A smaller change of a clock is not corrected."""


@cache
def _boot_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()[:ID_LENGTH]
    except OSError:
        return uuid.uuid4().hex[:ID_LENGTH]


def own_boot() -> tuple[str, float]:
    """Return the value of `Event.boot` for an event that this host's clock has just timed."""
    uptime_s = time.clock_gettime(time.CLOCK_BOOTTIME)  # In this order, a pause looks like no step back.
    return _boot_id(), round(time.time() - uptime_s, 2)


def in_order(events: Sequence[Event]) -> Sequence[Event]:
    """Return sorted events as their hosts' clocks would have timed them after the last step back.

    A step forward stays, because a virtual machine makes one after a real pause.
    """
    timed = [(event, *event.boot) for event in events if event.boot is not None]
    earliest: dict[str, float] = {}
    moved: dict[int, Event] = {}
    for event, host, booted_at in sorted(timed, key=lambda one: one[2] - one[0].time):  # The newest is first.
        earliest[host] = min(booted_at, earliest.get(host, math.inf))
        if (step_s := booted_at - earliest[host]) > STEP_S:
            totals = event.totals and replace(event.totals, time=event.totals.time - step_s)
            moved[id(event)] = replace(
                event, time=event.time - step_s, totals=totals, boot=(host, earliest[host])
            )
    if not moved:
        return events
    # A copy of a quorum has its proposer's time, which only the copy from that host can correct.
    quorums = {(event.quorum, *event.members.values()) for event, _, _ in timed if event.members}
    kept = (e for e in events if e.boot is not None or (e.quorum, *e.members.values()) not in quorums)
    return sorted((moved.get(id(event), event) for event in kept), key=attrgetter("time"))
