"""Compute the machine time that a system has lost in the replay of a trace, and split it by cause.

A node loses all the time in which it exists, except one usual step for each lasting step that has used its
gradient. The usual step depends on the number of nodes, so it is measured for each number, from the calm
steps. A step is calm if it and its two predecessors have used the same nodes, and no other node exists. Calm
steps lose nothing unless they stall, like the quiet time that the replay skips.

The overhead is the part of the usual steps that is not the workload's sleep. It covers the whole trace, also
the skipped time. The total is the loss and the overhead together. A few calm steps stand for all that time,
so the overhead has a margin of two standard errors.

If a job keeps its batch, and its nodes do not divide the batches evenly, some nodes idle during a step's last
pass. That time is a third part of the total.
"""

from __future__ import annotations

import bisect
import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
import numpy as np

from ftkit.errors import FtkitError
from scripts.bench.comparison.accounting import Commit, useful
from scripts.bench.comparison.trace import Period, available_s
from scripts.bench.figures import Row

CAUSES = ("floor", "setup", "joiners_wait", "detection", "regrouping", "transfer", "repeated_work", "notices")
"""The parts of a loss. scripts/bench/README.md defines them."""
SPANS = "spans.jsonl"
"""The file beside the journal in which the nodes log their `Span`s."""
UNCOUNTED = "could not count"
CALM_FROM = 3
"""Which step after a change is the first calm one. The second may still be slow, for example to clean up."""
STALL = 1.5
"""A calm step counts as a loss if it takes this many usual steps."""
LEAVING_STEPS = 3
"""A node that trains at most this many steps after its notice has left at once, and wastes all the notice."""


class Span(msgspec.Struct, frozen=True, kw_only=True):
    """A time that a node has spent on "setup", "computing" or a "transfer", or the moment of a "failure"."""

    kind: str = msgspec.field(name="type")
    node: int
    began_at: float
    ended_at: float = msgspec.field(name="monotonic")


@dataclass(slots=True, kw_only=True)
class NodeLife:
    """When a node was forked, got a notice, and was taken away."""

    began_at: float
    noticed_at: float = math.inf
    ended_at: float = math.inf
    notice_s: float = 0.0
    """The length of the node's whole notice in the trace."""


class QuietTime(NamedTuple):
    """A time without changes, and the CPU time that all processes of the nodes have used in it."""

    seconds: float
    cpu_s: float


@dataclass(slots=True, kw_only=True)
class Recording:
    """What a replay has observed. The times are values of `time.monotonic()`."""

    edges: list[float] = field(default_factory=list)
    """The time at which each period has begun, and the end of the last one."""
    lives: dict[int, NodeLife] = field(default_factory=dict)
    commits: list[Commit] = field(default_factory=list)
    spans: list[Span] = field(default_factory=list)
    rests: dict[int, list[QuietTime]] = field(default_factory=dict)
    """The rests of each number of nodes."""
    sleep_s: float = 1.0
    """How long the workload sleeps for each batch."""
    plan: int = 0
    """The number of batches in each step, or 0 if each node that is present has one."""
    notice_s: float = 0.0
    """How long the replayed notices were."""
    num_exits: int = 0
    """How often a node has exited by itself."""

    def busy_s(self, num_nodes: int) -> float:
        """Return how long the workload sleeps in a step of so many nodes, on the average node."""
        return self.sleep_s * (self.plan / num_nodes if self.plan and num_nodes else 1)

    def longest_s(self, num_nodes: int) -> float:
        """Return how long the workload sleeps in such a step on the node with the most batches."""
        return self.sleep_s * (math.ceil(self.plan / num_nodes) if self.plan and num_nodes else 1)

    def usual_s(self, measured_s: dict[int, float], num_nodes: int) -> float:
        """Return the usual step of any number of nodes, with the overhead of the nearest measured numbers."""
        overheads_s = [step_s - self.longest_s(size) for size, step_s in measured_s.items()]
        return self.longest_s(num_nodes) + float(np.interp(num_nodes, [*measured_s], overheads_s))

    def present(self, since: float, until: float) -> dict[int, NodeLife]:
        """Return the nodes that have existed between two times."""
        return {n: life for n, life in self.lives.items() if life.began_at < until and life.ended_at > since}

    def calm_steps(self, steps: Sequence[Commit]) -> dict[Commit, float]:
        """Return the calm ones of some consecutive steps, and their seconds."""
        found = {}
        for end in range(CALM_FROM, len(steps) + 1):
            run = steps[end - CALM_FROM : end]
            everyone = self.present(run[0].monotonic, run[-1].monotonic).keys()
            if all(step.nodes == everyone for step in run):
                found[run[-1]] = run[-1].monotonic - run[-2].monotonic
        return found


def evaluate(recording: Recording, periods: Sequence[Period]) -> tuple[Row, list[Row]]:
    """Return the results of a replay, and those of each period. Losses are in seconds of one machine."""
    steps = useful(recording.commits)
    calm_s = _calm_steps_s(recording)
    usual_s = {size: statistics.fmean(times) for size, times in calm_s.items()}
    lost = [dict.fromkeys(CAUSES, 0.0) | {"floor": p.num_starting * p.seconds} for p in periods]
    for at, cause, seconds in (
        *_lost_in_steps(recording, steps, usual_s),
        *_unused_notices(recording, steps),
    ):
        lost[bisect.bisect(recording.edges, at, hi=len(periods)) - 1][cause] += seconds
    each = [
        {"nodes": len(period.nodes), "removed": len(period.lost), "seconds": period.seconds, **_rounded(own)}
        for period, own in zip(periods, lost, strict=True)
    ]
    total = _rounded({cause: sum(own[cause] for own in lost) for cause in CAUSES})

    def spent_s(sleep_s: Callable[[int], float], steps_s: dict[int, float]) -> float:
        """Return the machine time of the whole trace in which usual steps do anything but this sleep."""
        return sum(
            (available_s([period]) - sum(own.values()))
            * (1 - sleep_s(len(period.nodes)) / recording.usual_s(steps_s, len(period.nodes)))
            for period, own in zip(periods, lost, strict=True)
        )

    overhead_s = spent_s(recording.longest_s, usual_s)
    idle_s = spent_s(recording.busy_s, usual_s) - overhead_s
    most = max(usual_s)
    errors_s = [
        spent_s(recording.longest_s, usual_s | {size: usual_s[size] + error_s}) - overhead_s
        for size, error_s in _errors_s(calm_s).items()
    ]
    samples = [sample for step in steps for sample in step.samples]
    num_wrong = miscounted(samples) * (recording.plan or 1) if samples else UNCOUNTED
    row = {
        "step_ms": round(1e3 * usual_s[most], 1),
        "step_cpu_ms": _step_cpu_ms(recording.rests.get(most, []), usual_s[most] / most),
        "calm_steps": sum(map(len, calm_s.values())),
        **total,
        "overhead_s": round(overhead_s, 2),
        "overhead_margin_s": round(2 * math.hypot(*errors_s), 2) if errors_s else None,
        "idle_s": round(idle_s, 2),
        "total_s": round(total["lost_s"] + overhead_s + idle_s, 2),
        "share_percent": round(100 - 100 * total["lost_s"] / available_s(periods), 3),
        "exits": recording.num_exits,
        "samples": len(samples) * (recording.plan or 1),
        "samples_lost_or_repeated": num_wrong,
        "keeps_its_batches": num_wrong == 0 and len({len(step.samples) for step in steps}) == 1,
    }
    return row, each


def _rounded(lost: dict[str, float]) -> Row:
    parts = {"lost": sum(lost.values()), **lost}
    return {f"{name}_s": round(seconds, 2) for name, seconds in parts.items()}


def _calm_steps_s(recording: Recording) -> dict[int, list[float]]:
    """Return the calm steps of each number of nodes, also those that a later period has rolled back.

    Steps that stall are left out, because they count as a loss. The usual step is the mean of the others. A
    median would hide the cost of a system whose steps are now and then a little longer.
    """
    calm = defaultdict(list)
    for since, until in itertools.pairwise(recording.edges):
        steps = useful(commit for commit in recording.commits if since <= commit.monotonic <= until)
        for step, seconds in recording.calm_steps(steps).items():
            calm[len(step.nodes)].append(seconds)
    if not calm:
        raise FtkitError("the job never trained three steps without a fault; use an idle machine")
    limits_s = {size: STALL * statistics.median(calm[size]) for size in sorted(calm)}
    return {size: [s for s in calm[size] if s < limit_s] for size, limit_s in limits_s.items()}


def _errors_s(calm_s: dict[int, list[float]]) -> dict[int, float]:
    """Return the standard error of each usual step, or nothing if no number of nodes has two calm steps.

    A single step gets the largest deviation of the others.
    """
    known = {size: statistics.stdev(times) for size, times in calm_s.items() if len(times) > 1}
    sizes = calm_s if known else ()
    return {size: known.get(size, max(known.values())) / math.sqrt(len(calm_s[size])) for size in sizes}


def _step_cpu_ms(rests: Sequence[QuietTime], per_node_s: float) -> float | None:
    """Return one node's CPU time in a usual step. `per_node_s` is that step over the number of nodes."""
    seconds = sum(rest.seconds for rest in rests)
    return round(1e3 * per_node_s * sum(rest.cpu_s for rest in rests) / seconds, 1) if seconds else None


def _lost_in_steps(
    recording: Recording, steps: Sequence[Commit], usual_steps_s: dict[int, float]
) -> Iterator[tuple[float, str, float]]:
    """Yield the time, the cause and the seconds of each node's losses in each lasting step."""
    first, last = recording.edges[0], recording.edges[-1]
    spans = [*recording.spans, *_detections(recording, steps)]
    if steps[0].monotonic > first:  # The job has started again from step 0.
        steps = [Commit(monotonic=first, step=0, batches=0), *steps]
    if last - steps[-1].monotonic > STALL * max(usual_steps_s.values()):  # The job stood still at the end.
        steps = [*steps, Commit(monotonic=last, step=0, batches=0)]
    calm = recording.calm_steps(steps)
    for before, step in itertools.pairwise(steps):
        since = before.monotonic
        until = step.monotonic
        usual_s = recording.usual_s(usual_steps_s, len(step.nodes))
        if until <= first or calm.get(step, math.inf) < STALL * usual_s:
            continue
        nearby = [span for span in spans if span.began_at < until and span.ended_at > since]
        for node, life in recording.present(since, until).items():
            window = max(since, life.began_at), min(until, life.ended_at)
            lost_s = window[1] - window[0] - usual_s * (node in step.nodes)
            parts = _explained_s(node, nearby, *window, is_used=node in step.nodes)
            rest = "regrouping"
            if life.noticed_at < until and node not in step.nodes:
                parts = {}
                rest = "notices"
            elif life.ended_at < until and node in before.nodes - step.nodes:
                rest = "repeated_work"  # Another node computes its last batch again.
            elif node not in before.nodes | step.nodes:
                parts = {cause: parts[cause] for cause in ("setup", "transfer")}
                rest = "joiners_wait"
            for cause, seconds in parts.items():
                share_s = max(0.0, min(seconds, lost_s))
                lost_s -= share_s
                yield until, cause, share_s
            yield until, rest, lost_s


def _explained_s(
    node: int, spans: Sequence[Span], since: float, until: float, *, is_used: bool
) -> dict[str, float]:
    """Return the seconds that each cause explains. A moment belongs to the first cause that covers it."""
    computed = [span for span in spans if (span.node, span.kind) == (node, "computing")]
    covered = [span for span in computed if span.ended_at <= until][-1:] if is_used else []
    layers = {
        "setup": [span for span in spans if (span.node, span.kind) == (node, "setup")],
        "repeated_work": computed,
        "detection": [span for span in spans if span.kind == "detection"],
        "transfer": [span for span in spans if span.kind == "transfer"],
    }
    found = {}
    for cause, layer in layers.items():
        found[cause] = _union_s([*covered, *layer], since, until) - _union_s(covered, since, until)
        covered += layer
    return found


def _union_s(spans: Iterable[Span], since: float, until: float) -> float:
    """Return how many seconds between two times belong to any of the spans."""
    total = 0.0
    for span in sorted(spans, key=lambda span: span.began_at):
        total += max(0.0, min(span.ended_at, until) - max(span.began_at, since))
        since = max(since, span.ended_at)
    return total


def _detections(recording: Recording, steps: Sequence[Commit]) -> Iterator[Span]:
    """Yield the time from each node's end until the last survivor has seen its first failure."""
    failures = [span for span in recording.spans if span.kind == "failure"]
    for node, life in recording.lives.items():
        later = (
            step.monotonic for step in steps if step.monotonic > life.ended_at and node not in step.nodes
        )
        until = next(later, math.inf)
        seen_at = {one.node: one.ended_at for one in failures[::-1] if life.ended_at < one.ended_at < until}
        if seen_at:
            yield Span(kind="detection", node=node, began_at=life.ended_at, ended_at=max(seen_at.values()))


def _unused_notices(recording: Recording, steps: Sequence[Commit]) -> Iterator[tuple[float, str, float]]:
    """Yield the skipped part of each notice in which the node would not have trained."""
    for node, life in recording.lives.items():
        if life.noticed_at < math.inf:
            num_steps = sum(step.monotonic > life.noticed_at and node in step.nodes for step in steps)
            notice_s = life.notice_s if num_steps <= LEAVING_STEPS else recording.notice_s
            yield life.ended_at, "notices", max(0.0, life.noticed_at + notice_s - life.ended_at)


def curve(each: Sequence[Row], points: int) -> list[float]:
    """Return the machine time that was lost so far, at even intervals over the trace."""
    starts = [0.0, *itertools.accumulate(period["seconds"] for period in each)]
    lost = [0.0, *itertools.accumulate(period["lost_s"] for period in each)]
    return [lost[bisect.bisect(starts, starts[-1] * n / points, hi=len(each))] for n in range(points + 1)]


def miscounted(samples: Sequence[int]) -> int:
    """Return how many samples were repeated or left out, given that the dataset counts up from 0."""
    num_distinct = len(set(samples))
    return (len(samples) - num_distinct) + (max(samples) + 1 - num_distinct)
