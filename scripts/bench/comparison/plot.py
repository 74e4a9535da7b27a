"""Draw an SVG chart of the training time that ftkit, torchft and torchrun lose to the same kills."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from scripts.bench.comparison import losses
from scripts.bench.comparison.schedule import Schedule
from scripts.bench.comparison.trace import Period, available_s, floor_s

WIDTH = 880
HEIGHT = 340
LEFT = 60
RIGHT = 600
TOP = 56
FLOOR = 306
LABEL_HEIGHT = 36
MOST_LINES = 20
"""With more kills than this, each gets a short mark, because lines would hide the curves."""
GREY = "#768390"
COLOURS = {
    "floor": GREY,
    "ftkit": "#2b7de9",
    "ftkit-cold": "#1b9e8f",
    "ftkit-stored": "#6e7fd1",
    "ftkit-plan1": "#3fb0d9",
    "ftkit-plan8": "#1f6fb2",
    "ftkit-plan32": "#7a9e1b",
    "torchrun-plan8": "#d05bb8",
    "torchft": "#d9730d",
    "torchft-cold": "#cf4d6f",
    "torchrun": "#a35ce0",
    "ftkit-default": "#5aa02c",
    "torchft-default": "#b08800",
    "torchrun-default": "#8c6d62",
}
"""The colour of each system. Like `GREY`, the colours are readable on both light and dark pages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Curve:
    """One line of the chart: the training time that one system, such as torchft, has lost to kills."""

    system: str
    label: str
    lost_s: Sequence[float]
    """The training seconds lost so far, sampled at even intervals over the period with kills."""


def median_curves(curves: Sequence[Curve]) -> list[Curve]:
    """Return for each system the curve of the run with its median loss."""
    ordered = sorted(curves, key=lambda curve: (curve.system, curve.lost_s[-1]))
    by_system = ([*runs] for _, runs in itertools.groupby(ordered, lambda curve: curve.system))
    return [runs[len(runs) // 2] for runs in by_system]


def tick(extent: float, most_ticks: int) -> int:
    """Return a round distance between the ticks of an axis."""
    ticks = (digit * int(10**zeros) for zeros in itertools.count() for digit in (1, 2, 5))
    return next(tick for tick in ticks if most_ticks * tick >= extent)


def as_svg(curves: Sequence[Curve], schedule: Schedule) -> str:
    """Return the SVG chart. Each label gives a system's throughput relative to its fault-free rate."""
    title = f"Training time that a job of {schedule.groups} replicas loses to a kill every"
    kills = [number * schedule.every_s for number in range(len(schedule.kills))]
    legend = "{:.1f}% of its undisturbed rate"
    return _chart(
        curves, f"{title} {schedule.every_s:g} s", legend, kills, schedule.seconds, schedule.seconds
    )


def trace_as_svg(curves: Sequence[Curve], periods: Sequence[Period]) -> str:
    """Return the SVG chart of a replay. Each mark above it is a preemption."""
    times = [0.0, *itertools.accumulate(period.seconds for period in periods)]
    marks = [at_s for at_s, period in zip(times, periods, strict=False) if period.lost]
    title = "Machine time lost to preemptions and joins"
    legend = "trains {:.2f}% of the machine time"
    starts = [{"seconds": period.seconds, "lost_s": floor_s([period])} for period in periods]
    lost_s = losses.curve(starts, len(curves[0].lost_s) - 1)
    floor = Curve(system="floor", label="floor: only the start of new nodes", lost_s=lost_s)
    return _chart([*curves, floor], title, legend, marks, times[-1], available_s(periods))


def _chart(
    curves: Sequence[Curve], title: str, legend: str, kills: Sequence[float], length_s: float, whole_s: float
) -> str:
    """Draw `length_s` seconds. `legend` formats the share of `whole_s` that a system has not lost."""
    unit, unit_s = ("s", 1) if length_s < 3600 else ("min", 60)
    most = max(1.0, *(max(curve.lost_s) for curve in curves))

    def x(seconds: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * seconds / length_s, 1)

    def y(lost_s: float) -> float:
        return round(FLOOR - (FLOOR - TOP) * lost_s / most, 1)

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-size="13" '
        f'font-family="system-ui, sans-serif" fill="{GREY}">',
        f'<text x="0" y="16" font-size="15" font-weight="600">{title} (lower is better)</text>',
    ]
    for value in range(0, int(most) + 1, tick(most, 6)):
        parts.append(f'<path d="M{LEFT} {y(value)}H{RIGHT}" stroke="{GREY}" stroke-opacity="0.25"/>')
        parts.append(f'<text x="{LEFT - 8}" y="{y(value) + 4:.1f}" text-anchor="end">{value} s</text>')
    for at in range(0, int(length_s / unit_s) + 1, tick(length_s / unit_s, 8)):
        parts.append(f'<text x="{x(at * unit_s)}" y="{FLOOR + 24}" text-anchor="middle">{at} {unit}</text>')
    if len(kills) > MOST_LINES:
        parts += [f'<path d="M{x(at_s)} {TOP - 16}v8" stroke="{GREY}"/>' for at_s in kills]
        parts.append(f'<text x="{LEFT - 8}" y="{TOP - 8}" text-anchor="end">kills</text>')
        kills = ()
    for at_s in kills:
        parts.append(f'<path d="M{x(at_s)} {TOP - 8}V{FLOOR}" stroke="{GREY}" stroke-dasharray="3 3"/>')
        if all(x(at_s) + 24 < x(later) for later in kills if later > at_s):
            parts.append(f'<text x="{x(at_s)}" y="{TOP - 13}" text-anchor="middle">kill</text>')
    label_y = FLOOR + LABEL_HEIGHT + 0.0
    for curve in sorted(curves, key=lambda curve: curve.lost_s[-1]):
        colour = COLOURS[curve.system]
        end = curve.lost_s[-1]
        gap_s = length_s / (len(curve.lost_s) - 1)
        points = " ".join(f"{x(n * gap_s)},{y(lost)}" for n, lost in enumerate(curve.lost_s))
        label_y = max(TOP - 20, min(y(end), label_y - LABEL_HEIGHT))  # Labels must not overlap.
        share = legend.format(100 * (1 - end / whole_s))
        parts += [
            f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5"/>',
            f'<path d="M{RIGHT + 3} {y(end)}L{RIGHT + 22} {label_y:.1f}" stroke="{colour}"/>',
            f'<text x="{RIGHT + 27}" y="{label_y:.1f}" fill="{colour}" font-weight="600">'
            f"{escape(curve.label)}</text>",
            f'<text x="{RIGHT + 27}" y="{label_y + 15:.1f}">{share}</text>',
        ]
    return "\n".join([*parts, "</svg>"]) + "\n"
