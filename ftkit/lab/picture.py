"""Draw a run as an SVG chart of committed steps per second, loss, participating replicas and faults.

These are pure functions of the history and the faults. The chart is self-contained and opens in any browser.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape
from statistics import fmean

import numpy as np

from ftkit.lab.history import History
from ftkit.lab.journal import Line

WIDTH = 880
LEFT = 84
RIGHT = 868
PACE = (48, 150)
LOSS = (170, 260)
LANE = 24
"""The vertical layout of the chart, in pixels.

`PACE` is the (top, bottom) of the throughput plot. `LOSS` is the (top, bottom) of the loss plot. `LANE` is
the height of one replica's row.
"""
FLOOR = LOSS[1] + 10
COLUMN_S = 0.5
MAX_LABELS = 4
"""The maximum number of faults that get a label. With more faults, labels appear only on hover."""


@dataclass(frozen=True, kw_only=True)
class Colours:
    """The colours of a chart. The background is transparent."""

    text: str
    pace: str
    replica: str
    fault: str


LIGHT = Colours(text="#57606a", pace="#0969da", replica="#2da44e", fault="#cf222e")
DARK = Colours(text="#9198a1", pace="#4493f8", replica="#2ea043", fault="#f85149")


@dataclass(frozen=True, slots=True)
class FaultMark:
    """A fault to show in the chart as a vertical line at the time `at`, with the label `text`.

    `victim` is the name of the replica group that was hit. The name is empty if the fault hit no group.
    """

    at: float
    victim: str
    text: str


def paces(times: Sequence[float], num: int) -> list[float]:
    """Return the training speed, in steps per second, for each of `num` equal slices of the run.

    `times` holds the time of each step. Progress is interpolated linearly between two steps. A long pause
    therefore shows as a low speed.
    """
    edges = np.linspace(times[0], times[-1], num + 1)
    steps: list[float] = np.diff(np.interp(edges, times, range(len(times)))).tolist()
    return [made * num / (times[-1] - times[0]) for made in steps]


def presence(steps: Sequence[Line], replica: str, resumes: Sequence[float] = ()) -> list[tuple[float, float]]:
    """Return the (start, end) periods during which a replica was contributing to training.

    The chart draws each period as a bar, so a gap between two bars shows an absence. `resumes` holds the
    times at which the job resumed from a checkpoint. Each resume also starts a new bar.
    """
    spans: list[tuple[float, float]] = []
    for before, after in itertools.pairwise(steps):
        if replica in after.members and not any(before.monotonic < at < after.monotonic for at in resumes):
            begun = spans.pop()[0] if spans and spans[-1][1] == before.monotonic else before.monotonic
            spans.append((begun, after.monotonic))
    return spans


def losses(history: History) -> list[tuple[float, float]]:
    """Return the points of the loss curve, as (commit time, loss) pairs.

    Each loss is the mean over the replicas. Steps whose result was later lost are left out.
    """
    logged: dict[tuple[int, int], list[float]] = {}
    for replica in history.replicas:
        for step in history.commits(replica):
            logged.setdefault((step.epoch, step.step), []).append(step.loss)
    return [(step.monotonic, fmean(logged[step.epoch, step.step])) for step in history.lineage()]


def evals(history: History) -> list[Line]:
    """Return the log lines that report a held-out loss, sorted by step.

    Several replicas may evaluate the same step. Only one line per step is kept.
    """
    found = {line.step: line for replica in history.replicas for line in history.lines(replica, "eval")}
    return [found[step] for step in sorted(found)]


def num_steps(line: Line) -> int:
    """Return how many steps each replica had trained when this journal line was written.

    With LocalSGD or DiLoCo, the result counts inner steps, not synchronization rounds.
    """
    return round(line.shared) or line.step


def as_svg(
    history: History, marks: Sequence[FaultMark], colours: Colours, beside: Sequence[tuple[int, float]] = ()
) -> str:
    """Return an SVG chart of the run, or "" if there are too few steps to draw.

    The time axis starts when all replicas first trained together. `beside` holds the (step, held-out loss)
    pairs of a plain data parallel baseline, which are drawn for comparison.
    """
    lineage = sorted(history.lineage(), key=lambda line: line.monotonic)
    together = max((len(line.members) for line in lineage), default=0)
    steps = list(itertools.dropwhile(lambda line: len(line.members) < together, lineage))
    if len(steps) < 2 or steps[-1].monotonic <= steps[0].monotonic:
        return ""
    begun = steps[0].monotonic
    seconds = steps[-1].monotonic - steps[0].monotonic

    def x(at: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * min(1.0, max(0.0, (at - begun) / seconds)), 1)

    height = FLOOR + LANE * (len(history.replicas) + 1) + 4
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-size="13" '
        f'font-family="system-ui, sans-serif" fill="{colours.text}">',
        *_pace([line.monotonic for line in steps], max(1, round(seconds / COLUMN_S)), colours.pace, history),
        *_loss(history, beside, x, colours),
    ]
    resumes = [event.monotonic for event in history.events("resumed")]
    for lane, replica in enumerate(history.replicas):
        y = FLOOR + LANE * (lane + 0.5)
        parts.append(f'<text x="0" y="{y + 12}">{escape(replica)}</text>')
        parts += [
            f'<rect x="{x(since)}" y="{y}" width="{x(until) - x(since):.1f}" height="{LANE - 8}" rx="3" '
            f'fill="{colours.replica}"/>'
            for since, until in presence(steps, replica, resumes)
        ]
    for number, mark in enumerate(marks):
        lane = history.replicas.index(mark.victim) + 1 if mark.victim in history.replicas else 0
        parts.append(_mark(mark, x(mark.at), FLOOR + LANE * lane, number, len(marks), colours.fault))
    parts += [
        f'<text x="{LEFT}" y="{height - 6}">0</text>',
        f'<text x="{RIGHT}" y="{height - 6}" text-anchor="end">{seconds:.0f} s</text>',
    ]
    return "\n".join([*parts, "</svg>"]) + "\n"


def _pace(times: Sequence[float], num: int, colour: str, history: History) -> list[str]:
    values = paces(times, num)
    (top, floor) = PACE
    usual = sorted(values)[num // 2]
    most = max(*values, 1e-9)
    width = (RIGHT - LEFT) / num

    def y(pace: float) -> float:
        return round(floor - (floor - top) * pace / most, 1)

    corners = [f"{LEFT + width * (i + j):.1f},{y(v)}" for i, v in enumerate(values) for j in (0, 1)]
    unit = "rounds" if history.trains_locally else "steps"
    return [
        f'<polygon points="{LEFT},{floor} {" ".join(corners)} {RIGHT},{floor}" fill="{colour}" '
        f'fill-opacity="0.25"/>',
        f'<polyline points="{" ".join(corners)}" fill="none" stroke="{colour}" stroke-width="2"/>',
        f'<text x="0" y="{y(usual) + 4}">{usual:.1f} {unit}/s</text>',
    ]


def _loss(
    history: History, beside: Sequence[tuple[int, float]], x: Callable[[float], float], colours: Colours
) -> list[str]:
    """Return the SVG elements of the loss plot.

    The training loss is a line. The held-out losses of this run are dots, and those of the baseline are
    crosses.
    """
    logged = sorted((at, loss) for at, loss in losses(history) if math.isfinite(loss))
    if not logged:
        return []
    means = itertools.accumulate((loss for _, loss in logged), lambda mean, loss: 0.8 * mean + 0.2 * loss)
    line = [(at, mean) for (at, _), mean in zip(logged, means, strict=True)]
    dots = [(found.monotonic, found.loss) for found in evals(history)]
    reached = {num_steps(step): step.monotonic for step in reversed(history.lineage())}
    ends = [min((at for n, at in reached.items() if n >= num), default=logged[-1][0]) for num, _ in beside]
    crosses = [(at, loss) for at, (_, loss) in zip(ends, beside, strict=True)]
    values = [loss for _, loss in (*line, *dots, *crosses)]
    (top, floor), low, high = LOSS, min(values), max(values)

    def y(loss: float) -> float:
        return round(floor - (floor - top) * (loss - low) / max(high - low, 1e-9), 1)

    points = " ".join(f"{x(at)},{y(loss)}" for at, loss in line)
    return [
        f'<polyline points="{points}" fill="none" stroke="{colours.pace}" stroke-width="2"/>',
        *(
            f'<text x="{x(at)}" y="{y(loss) + 5:.1f}" text-anchor="middle">{sign}<title>{what}: {loss:.2f}'
            "</title></text>"
            for sign, what, found in (("●", "held-out text", dots), ("✕", "by data parallel", crosses))
            for at, loss in found
        ),
        f'<text x="0" y="{top + 10}">loss {high:.2f}</text>',
        f'<text x="0" y="{floor}">{low:.2f}</text>',
    ]


def _mark(mark: FaultMark, x: float, until: float, number: int, total: int, colour: str) -> str:
    """Return the SVG for one fault: a vertical line with a label.

    The line runs from the top of the chart down to the row of the replica that was hit.
    """
    # Put the label on the side that has room.
    side, anchor = (5, "start") if x < 0.7 * WIDTH else (-5, "end")
    # Alternate between two rows, so that the labels of nearby faults do not overlap.
    row = 13 + 17 * (number % 2)
    line = (
        f'<line x1="{x}" x2="{x}" y1="{row - 10}" y2="{until}" stroke="{colour}" stroke-dasharray="3 3">'
        f"<title>{escape(mark.text)}</title></line>"
    )
    if total > MAX_LABELS:
        return line
    place = f'x="{x + side}" y="{row}" text-anchor="{anchor}"'
    return f'{line}<text {place} fill="{colour}">{escape(mark.text)}</text>'
