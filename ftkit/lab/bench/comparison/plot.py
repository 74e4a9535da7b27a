"""Draw an SVG chart of the training time that ftkit, torchft and torchrun lose to the same kills."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

from ftkit.lab.bench.comparison.schedule import Schedule

WIDTH, HEIGHT = 880, 340
LEFT, RIGHT, TOP, FLOOR = 44, 600, 56, 306
LABEL_HEIGHT = 36
GREY = "#768390"
COLOURS = {
    "ftkit": "#2b7de9",
    "ftkit-cold": "#1b9e8f",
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


def _tick(extent: float, most_ticks: int) -> int:
    """Return a round distance between the ticks of an axis."""
    ticks = (digit * int(10**zeros) for zeros in itertools.count() for digit in (1, 2, 5))
    return next(tick for tick in ticks if most_ticks * tick >= extent)


def as_svg(curves: Sequence[Curve], schedule: Schedule) -> str:
    """Return the SVG chart. Each label gives a system's throughput relative to its fault-free rate."""
    most = max(1.0, *(max(curve.lost_s) for curve in curves))

    def x(seconds: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * seconds / schedule.seconds, 1)

    def y(lost_s: float) -> float:
        return round(FLOOR - (FLOOR - TOP) * lost_s / most, 1)

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-size="13" '
        f'font-family="system-ui, sans-serif" fill="{GREY}">',
        f'<text x="0" y="16" font-size="15" font-weight="600">Training time that a job of {schedule.groups} '
        f"replicas loses to a kill every {schedule.every_s:g} s (lower is better)</text>",
    ]
    for value in range(0, int(most) + 1, _tick(most, 6)):
        parts.append(f'<path d="M{LEFT} {y(value)}H{RIGHT}" stroke="{GREY}" stroke-opacity="0.25"/>')
        parts.append(f'<text x="{LEFT - 8}" y="{y(value) + 4:.1f}" text-anchor="end">{value} s</text>')
    for at in range(0, int(schedule.seconds) + 1, _tick(schedule.seconds, 8)):
        parts.append(f'<text x="{x(at)}" y="{FLOOR + 24}" text-anchor="middle">{at} s</text>')
    for at_s in (number * schedule.every_s for number in range(len(schedule.kills))):
        parts.append(f'<path d="M{x(at_s)} {TOP - 8}V{FLOOR}" stroke="{GREY}" stroke-dasharray="3 3"/>')
        if len(schedule.kills) <= 20:
            parts.append(f'<text x="{x(at_s)}" y="{TOP - 13}" text-anchor="middle">kill</text>')
    label_y = FLOOR + LABEL_HEIGHT + 0.0
    for curve in sorted(curves, key=lambda curve: curve.lost_s[-1]):
        colour, end = COLOURS[curve.system], curve.lost_s[-1]
        gap_s = schedule.seconds / (len(curve.lost_s) - 1)
        points = " ".join(f"{x(n * gap_s)},{y(lost)}" for n, lost in enumerate(curve.lost_s))
        label_y = max(TOP - 20, min(y(end), label_y - LABEL_HEIGHT))  # Labels must not overlap.
        percent = 100 * (1 - end / schedule.seconds)
        parts += [
            f'<polyline points="{points}" fill="none" stroke="{colour}" stroke-width="2.5"/>',
            f'<path d="M{RIGHT + 3} {y(end)}L{RIGHT + 22} {label_y:.1f}" stroke="{colour}"/>',
            f'<text x="{RIGHT + 27}" y="{label_y:.1f}" fill="{colour}" font-weight="600">'
            f"{escape(curve.label)}</text>",
            f'<text x="{RIGHT + 27}" y="{label_y + 15:.1f}">{percent:.1f}% of its undisturbed rate</text>',
        ]
    return "\n".join([*parts, "</svg>"]) + "\n"
