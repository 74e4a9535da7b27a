"""Draw the held-out losses of `loss_curve.py` as an SVG chart, over steps and over machine time."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from scripts.bench.comparison.plot import GREY, tick

WIDTH, HEIGHT = 880, 400
PANEL, GAP, LEFT = 370, 70, 50
TOP, FLOOR = 64, 290
STRIP_TOP, STRIP_FLOOR = 340, 392
SKIPPED = 0.1
"""The share of the steps whose high losses the chart cuts off, because they would flatten the rest."""
LINES = {
    "undisturbed": ("no faults", 'stroke="#d9730d" stroke-width="4"', "#d9730d"),
    "planned": ("faults, with the planned batch", 'stroke="#2b7de9" stroke-width="1.8"', "#2b7de9"),
    "shrinking": ("faults, with a shrinking batch", 'stroke="#1b9e8f" stroke-width="1.8"', "#1b9e8f"),
}
"""The label, the style and the colour of each system. The first line is wide, as another may cover it."""
AXES = {"steps": "steps", "passes": "machine time, in passes"}


class Curve(NamedTuple):
    """The evaluations of one run."""

    system: str
    steps: list[int]
    samples: list[int]
    passes: list[int]
    """The machine time, in which a replica's forward and backward pass is the unit."""
    losses: list[float]

    @classmethod
    def of(cls, system: str, entries: Iterable[Mapping[str, Any]]) -> Curve:
        """Collect the entries of a journal that have a loss."""
        found = [entry for entry in entries if "loss" in entry]
        return cls(
            system, *([entry[key] for entry in found] for key in ("step", "samples", "passes", "loss"))
        )

    def loss_at(self, samples: float) -> float:
        """Return the loss after so many samples, interpolated between two evaluations."""
        return float(np.interp(samples, self.samples, self.losses))

    def steps_to(self, loss: float) -> float:
        """Return the interpolated step at which the loss has fallen this low, or else the last step."""
        return float(np.interp(-loss, -np.minimum.accumulate(self.losses), self.steps))


def _points(xs: Iterable[float], ys: Iterable[float]) -> str:
    return " ".join(f"{x:.1f},{y:.1f}" for x, y in zip(xs, ys, strict=True))


def _text(x: float, y: float, words: str, anchor: str = "start", style: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}"{style}>{words}</text>'


def _panel(
    curves: Mapping[str, Sequence[Curve]], unit: str, left: int, low: float, high: float
) -> Iterable[str]:
    """Draw each system's mean loss over `unit`, and shade the range of its seeds."""
    length = max(getattr(curve, unit)[-1] for runs in curves.values() for curve in runs)

    def x(value: Any) -> Any:
        return left + PANEL * value / length

    def y(loss: Any) -> Any:
        return FLOOR - (FLOOR - TOP) * (loss - low) / (high - low)

    for tenths in range(round(10 * low), round(10 * high) + 1, tick(10 * (high - low), 7)):
        yield f'<path d="M{left} {y(tenths / 10):.1f}h{PANEL}" stroke="{GREY}" stroke-opacity="0.25"/>'
        yield _text(left - 8, y(tenths / 10) + 4, f"{tenths / 10:.1f}", "end")
    for value in range(0, length + 1, tick(length, 6)):
        yield _text(x(value), FLOOR + 18, f"{value:,}", "middle")
    yield _text(left + PANEL / 2, FLOOR + 36, AXES[unit], "middle")
    yield '<g clip-path="url(#losses)">'
    for system, runs in curves.items():
        _, style, colour = LINES[system]
        at = np.array(getattr(min(runs, key=lambda run: getattr(run, unit)[-1]), unit))
        losses = np.array([np.interp(at, getattr(run, unit), run.losses) for run in runs])
        band = _points(x(np.r_[at, at[::-1]]), y(np.r_[losses.min(0), losses.max(0)[::-1]]))
        yield f'<polygon points="{band}" fill="{colour}" fill-opacity="0.15"/>'
        yield f'<polyline points="{_points(x(at), y(losses.mean(0)))}" fill="none" {style}/>'
    yield "</g>"


def _strip(replicas: Sequence[int]) -> Iterable[str]:
    """Draw the number of replicas in each step, below the panel of the steps."""
    edges = LEFT + PANEL * np.arange(len(replicas) + 1) / len(replicas)
    heights = STRIP_FLOOR - (STRIP_FLOOR - STRIP_TOP) * np.array(replicas) / max(replicas)
    outline = "".join(
        f"H{edges[step]:.1f}V{heights[step]:.1f}"
        for step, count in enumerate(replicas)
        if not step or count != replicas[step - 1]
    )
    yield f'<path d="M{LEFT} {STRIP_FLOOR}{outline}H{LEFT + PANEL}V{STRIP_FLOOR}Z" fill-opacity="0.35"/>'
    yield _text(LEFT - 8, STRIP_TOP + 8, str(max(replicas)), "end")
    yield _text(LEFT - 8, STRIP_FLOOR, "0", "end")
    yield _text(LEFT + PANEL + 12, STRIP_FLOOR - 20, "replicas that train with ftkit in each step")


def as_svg(curves: Mapping[str, Sequence[Curve]], replicas: Sequence[int]) -> str:
    """Return the chart. `replicas` has the number of replicas in each step of one run with faults."""
    shown = [
        loss
        for runs in curves.values()
        for run in runs
        for step, loss in zip(run.steps, run.losses, strict=True)
        if step >= SKIPPED * run.steps[-1]
    ]
    low, high = math.floor(10 * min(shown)) / 10, math.floor(10 * max(shown) + 1) / 10
    title = "Held-out loss of a small language model through a trace of spot machines (lower is better)"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-size="13" '
        f'font-family="system-ui, sans-serif" fill="{GREY}">',
        f'<clipPath id="losses"><rect y="{TOP}" width="{WIDTH}" height="{FLOOR - TOP}"/></clipPath>',
        _text(0, 16, title, style=' font-size="15" font-weight="600"'),
    ]
    for left, (label, style, colour) in zip((LEFT, 230, 540), LINES.values(), strict=True):
        parts.append(f'<path d="M{left} 39h22" {style}/>')
        parts.append(_text(left + 28, 43, label, style=f' fill="{colour}" font-weight="600"'))
    parts += _panel(curves, "steps", LEFT, low, high)
    parts += _panel(curves, "passes", LEFT + PANEL + GAP, low, high)
    return "\n".join([*parts, *_strip(replicas), "</svg>"]) + "\n"
