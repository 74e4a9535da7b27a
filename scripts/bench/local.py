"""Measure the cost of local training (DiLoCo), without faults and after a kill.

One replica group trains alone first, and then all groups train together. The groups are then killed one at a
time, both between synchronization rounds and during a round. Byte counts come from the kernel and cover
everything that a trainer sent over TCP, including the small all-reduces that commit each round.

With `--speeds`, the benchmark measures how much slow groups delay a fast group. With `--link`, it measures
the cost of a slow network (see the module `far`).
"""

from __future__ import annotations

import random
import time
from argparse import Namespace
from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import pairwise

from ftkit.errors import ConfigError
from ftkit.lab.job import PATIENCE_S, LocalJob, Setup
from ftkit.lab.journal import Line
from scripts.bench import far
from scripts.bench.figures import Progress, Row, chosen, median, spread
from scripts.bench.harness import on_call, worker_job
from scripts.bench.trials import trial

PARAMETERS = 4 * (1024 * 1024 + 1024)
"""The number of parameters of the benchmark's model, which take 16.8 MB.

DDP's network traffic is measured with a model of the same size, so the results are comparable.
"""
ROUNDS = 4
"""How many DiLoCo synchronizations a measurement of the average step time should span."""
Cost = tuple[float, float]
"""What one local optimizer step of DiLoCo costs on average, as (seconds, bytes sent)."""


def measure(args: Namespace, progress: Progress) -> Row:
    """Run the DiLoCo benchmark and return its results.

    The benchmark kills one replica group at a time. It makes `args.trials` kills while the groups are
    averaging their parameters. It makes another `args.trials` kills while the groups are training
    independently.
    """
    if args.link:
        return far.measure(args, progress)
    if args.sync_every < 10:  # Otherwise a kill between two rounds would affect the next round.
        raise ConfigError(f"--sync-every {args.sync_every}: must be at least 10")
    if args.speeds:
        return _measure_speeds(args, progress)
    progress("measuring an inner step with and without ftkit, and DDP's traffic")
    with on_call("with_torch", {"width": 1024, "model_mib": 16}, ranks=args.groups) as (_, call):
        ddp_bytes = call("cost_of_step", 3)[0]["bytes"]
    with on_call("with_diloco", {"sync_every": 10**9}, args.groups) as (_, call):  # No round takes place.
        extra_us = [extra for of_one in call("overheads_us", 20, 100) for extra in of_one]
    dice = random.Random(args.seed)
    kills = list[Row]()
    with _job(args) as job:
        (alone_s, _), [(step_s, sent), *_] = job.alone_and_together(job.names[0], progress)
        for number in range(2 * args.trials):
            kills.append(job.kill(job.names[number % args.groups], in_round=number % 2 == 1, dice=dice))
            progress(f"kill {number + 1} of {2 * args.trials}: {kills[-1]}")
    return {
        **chosen(args, "groups", "sync_every", "quantize", "period_ms"),
        "inner_overhead_us": median(extra_us),
        "inner_overhead_spread_us": spread(extra_us),
        "step_alone_ms": round(1e3 * alone_s, 3),
        "step_ms": round(1e3 * step_s, 3),
        "ratio_alone": round(step_s / alone_s, 4),
        "bytes_per_step": round(sent),
        "bytes_per_step_ddp": round(ddp_bytes),
        "kills": len(kills),
        "pause_kill_between_ms": median([kill["pause_ms"] for kill in kills[::2]]),
        "pause_kill_in_round_ms": median([kill["pause_ms"] for kill in kills[1::2]]),
        "inner_steps_lost": sum(kill["lost"] for kill in kills),
        "each": kills,
    }


def _measure_speeds(args: Namespace, progress: Progress) -> Row:
    """Check that slow replica groups do not slow down a fast group.

    The fastest group is timed alone, and then together with the other groups. A step takes `period_ms /
    speed` milliseconds. The groups do not wait for each other, because `fragment_sync_delay` is None.
    """
    args.groups = len(args.speeds)
    args.quantize = None
    fastest = args.speeds.index(max(args.speeds))
    with _job(args) as job:
        (alone_s, _), costs = job.alone_and_together(job.names[fastest], progress)
    return {
        **chosen(args, "speeds", "sync_every", "period_ms"),
        "rounds": ROUNDS,
        "step_alone_ms": round(1e3 * alone_s, 3),
        "steps_ms": [round(1e3 * step_s, 3) for step_s, _ in costs],
        "fastest_over_alone": round(alone_s / costs[fastest][0], 4),
    }


def _job(args: Namespace) -> AbstractContextManager[DiLoCoJob]:
    """Prepare a job without starting it.

    `args.speeds` optionally gives each replica group its own speed. The groups then do not wait for each
    other.
    """
    flags = chosen(args, "period_ms", "sync_every", "quantize", "speeds")
    interval_s = args.sync_every * args.period_ms / 1e3 / min(args.speeds or [1.0])
    return worker_job(
        partial(DiLoCoJob, interval_s=interval_s),
        "with_diloco",
        {"workload": "synthetic:Counting", "state_mib": PARAMETERS / 2**17, **flags},
        groups=args.groups,
        restart_delay_s=1.0 + 1.5 * interval_s,  # Let the survivors finish a round without the victim first.
        settings={"timeout": None},
    )


class DiLoCoJob(LocalJob):
    """A test job that trains with DiLoCo, with methods to time its synchronization rounds."""

    def __init__(self, setup: Setup, interval_s: float) -> None:
        """Prepare a job whose slowest group needs `interval_s` seconds for the steps between two rounds."""
        super().__init__(setup)
        self._interval_s = interval_s

    def rounds(self, name: str, since: float, members: int) -> list[Line]:
        """Return the log entries of the DiLoCo synchronizations that the replica group `name` completed.

        Only synchronizations after the time `since` are included. Exactly `members` groups must have taken
        part in each.
        """
        return [
            step
            for before, step in pairwise(self.history.commits(name))
            if (step.pid == before.pid and step.step > before.step)
            and (step.monotonic > since and len(step.members) == members)
        ]

    def wait_rounds(self, names: Sequence[str], num: int, since: float, members: int) -> None:
        """Wait until each group in `names` has completed `num` DiLoCo synchronizations.

        Only synchronizations after the time `since` count. Exactly `members` groups must have taken part in
        each.
        """
        self.wait_for(
            lambda: all(len(self.rounds(name, since, members)) >= num for name in names),
            f"{', '.join(names)} to synchronize in a quorum of {members}",
            PATIENCE_S + 2 * num * self._interval_s,
        )

    def alone_and_together(self, first: str, progress: Progress) -> tuple[Cost, list[Cost]]:
        """Measure the time and network traffic per optimizer step, first for one group and then for all.

        The replica group `first` starts alone, and the other groups join later. The result is the cost for
        `first` alone, and a list with each group's cost in the full job.
        """
        self.start_etcd()
        self.launch(first, self.etcd.urls)
        [alone] = self.costs_of_step([first])
        progress(f"one group alone: {1e3 * alone[0]:.2f} ms per inner step")
        for name in self.names:
            if name != first:
                self.launch(name, self.etcd.urls)
        costs = self.costs_of_step(self.names)
        progress(f"all groups: {', '.join(f'{1e3 * step_s:.2f}' for step_s, _ in costs)} ms")
        return alone, costs

    def costs_of_step(self, names: Sequence[str]) -> list[Cost]:
        """Return the average time and the average bytes sent per inner step, for each group.

        The averages include the cost of synchronization. Times are in seconds. `names` must list all groups
        that are currently training.
        """
        since = time.monotonic()
        found = []
        self.wait_rounds(names, ROUNDS + 2, since, len(names))
        for name in names:
            # Skip the first round, which began before all groups had joined.
            first, *_, last = self.rounds(name, since, len(names))[1:]
            num = sum(first.monotonic < s.monotonic <= last.monotonic for s in self.history.commits(name))
            found.append(((last.monotonic - first.monotonic) / num, (last.bytes - first.bytes) / num))
        return found

    def kill(self, victim: str, *, in_round: bool, dice: random.Random) -> Row:
        """Wait until all groups train together, and then kill the group `victim`.

        Return how long the surviving groups paused, and how many inner steps they lost.
        """
        members = len(self.names)
        survivors = [name for name in self.names if name != victim]
        self.wait_rounds(self.names, 2, time.monotonic(), members)
        if not in_round:
            time.sleep(dice.uniform(0.1, 0.4) * self._interval_s)
        # A group votes after the round's sum is complete.
        result = trial(self, victim, "vote" if in_round else "kill")
        killed_at = self.history.faults[-1].monotonic
        self.wait_rounds(survivors, 1, killed_at, members - 1)
        return {
            "victim": victim,
            "in_round": in_round,
            "pause_ms": round(1e3 * max(result["pause_s"]), 3),
            "lost": round(sum(self._lost(name, killed_at) for name in survivors)),
        }

    def _lost(self, name: str, killed_at: float) -> float:
        """Return how many inner steps the surviving group `name` lost because a peer was killed.

        The count is taken after the first synchronization that follows the kill. That synchronization
        averages the step counters of the survivors. The result for one group is therefore approximate, but
        the sum over all survivors is exact.
        """
        merged = self.rounds(name, killed_at, len(self.names) - 1)[0]
        steps = [step for step in self.history.commits(name) if step.monotonic <= merged.monotonic]
        made = sum(step.monotonic > killed_at for step in steps)
        return made - (merged.learnt - steps[-made - 1].learnt)
