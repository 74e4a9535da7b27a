"""Calculate a trace's machine time that is not training, from the costs in a replay of a few nodes.

The result has the three parts of `losses.py`: the time lost in changes, the overhead and the idle passes. It
leaves out the floor. The model assumes that a node's costs do not depend on the number of nodes:

* The overhead is a fixed share of a step's sleep, so a step with more passes has more of it.
* A pause and a joiner's setup take a fixed time.
* The repeated work and a joiner's wait take a fixed number of steps.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace

from ftkit.errors import ConfigError
from scripts.bench.comparison.losses import Recording
from scripts.bench.comparison.trace import Period
from scripts.bench.figures import Row

SLEEP_S = 1.0
"""How long the workload sleeps in a step of the full job."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """What a system costs one node, on average."""

    batches: int
    """The planned batches for each node of the full job, or 0 if the batch shrinks."""
    overhead: float
    """The time of a usual step beyond its sleep, divided by that sleep."""
    death_pause_s: float
    death_repeated_steps: float
    join_pause_s: float
    join_repeated_steps: float
    joiner_setup_s: float
    joiner_wait_steps: float

    def with_restart(self, seconds: float, *, of_all: bool) -> Costs:
        """Return the costs of a script that needs so many seconds from its start to its first step.

        If each change restarts all nodes, that time replaces the measured pauses. Otherwise only a joiner
        spends it, in addition to its measured setup.
        """
        if of_all:
            return replace(self, death_pause_s=seconds, join_pause_s=seconds)
        return replace(self, joiner_setup_s=self.joiner_setup_s + seconds)


def _workload(batches: int, most: int) -> Recording:
    """Return an empty recording, which knows the sleeps of a job with at most so many nodes."""
    return Recording(sleep_s=SLEEP_S / (batches or 1), plan=batches * most)


def costs_of(each: Sequence[Row], step_s: float, batches: int) -> Costs:
    """Return the costs in a replay's periods, whose changes are the deaths and joins of single nodes.

    `step_s` is the usual step of the full job.
    """
    workload = _workload(batches, max(period["nodes"] for period in each))
    deaths: list[Row] = []
    joins: list[Row] = []
    for before, period in itertools.pairwise(each):
        if period["nodes"] == before["nodes"]:
            continue
        before_s = workload.longest_s(before["nodes"]) * step_s / SLEEP_S
        pause_s = period["detection_s"] + period["regrouping_s"] + period["transfer_s"]
        (deaths if period["removed"] else joins).append(
            {
                "pause_s": pause_s / period["nodes"],
                "repeated_steps": period["repeated_work_s"] / before["nodes"] / before_s,
                "setup_s": period["setup_s"],
                "wait_steps": period["joiners_wait_s"] / before_s,
            }
        )
    death, join = (
        {name: statistics.fmean(change[name] for change in changes) for name in changes[0]}
        for changes in (deaths, joins)
    )
    return Costs(
        batches=batches,
        overhead=step_s / SLEEP_S - 1,
        death_pause_s=death["pause_s"],
        death_repeated_steps=death["repeated_steps"],
        join_pause_s=join["pause_s"],
        join_repeated_steps=join["repeated_steps"],
        joiner_setup_s=join["setup_s"],
        joiner_wait_steps=join["wait_steps"],
    )


def check(periods: Sequence[Period]) -> None:
    """Raise ConfigError for a trace that needs costs which the model lacks."""
    if not all(before.nodes & period.nodes for before, period in itertools.pairwise(periods)):
        raise ConfigError("the trace loses all its nodes at once, which only a replay can measure")


def calculate(periods: Sequence[Period], costs: Costs) -> dict[str, float]:
    """Return the machine time that a system with these costs does not spend on training."""
    workload = _workload(costs.batches, 1 + max(node.slot for period in periods for node in period.nodes))
    lost_s = overhead_s = idle_s = 0.0
    before = periods[0].nodes
    for nodes, alike in itertools.groupby(periods, lambda period: period.nodes):
        size = len(nodes)
        offered_s = size * sum(period.seconds for period in alike)
        step_s = workload.longest_s(len(before)) * (1 + costs.overhead)
        death_s = size * costs.death_pause_s + len(before) * costs.death_repeated_steps * step_s
        join_s = size * costs.join_pause_s + len(before) * costs.join_repeated_steps * step_s
        # A death and a join at the same moment share one pause, and the next change cuts a pause short.
        change_s = max(death_s if before - nodes else 0.0, join_s if nodes - before else 0.0)
        change_s += len(nodes - before) * (costs.joiner_setup_s + costs.joiner_wait_steps * step_s)
        change_s = min(change_s, offered_s)
        passes_s = (offered_s - change_s) / (1 + costs.overhead)
        lost_s += change_s
        overhead_s += passes_s * costs.overhead
        idle_s += passes_s * (1 - workload.busy_s(size) / workload.longest_s(size))
        before = nodes
    total_s = lost_s + overhead_s + idle_s
    return {"lost_s": lost_s, "overhead_s": overhead_s, "idle_s": idle_s, "total_s": total_s}
