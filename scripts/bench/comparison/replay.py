"""Replay a trace against one system: fork each new node, and take each preempted node away.

The replay skips quiet time: a period ends as soon as all its nodes have trained a few steps together, and
have had time to save. Only the first periods with each number of nodes last longer, to measure its usual
step. The replay also skips a new node's start, and the rest of a notice after the node has left.
"""

from __future__ import annotations

import math
import os
import random
import signal
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from ftkit.errors import FtkitError
from scripts.bench import calls
from scripts.bench.comparison import forks
from scripts.bench.comparison.accounting import Commit
from scripts.bench.comparison.job import Job
from scripts.bench.comparison.losses import CALM_FROM, SPANS, NodeLife, QuietTime, Recording, Span
from scripts.bench.comparison.silence import drop_packets
from scripts.bench.comparison.trace import NOTICE_S, START_S, Node, Period
from scripts.bench.comparison.trace_systems import TraceSystem
from scripts.bench.figures import Progress, Row, cpu_s, family_of


class TraceReplay:
    """A job whose nodes come and go. A new node has a new name, so nothing proves its predecessor dead.

    `failure` says how a node is lost. With "silence" it is suspended and drops all packets. Otherwise it
    is killed, which closes its sockets. With "notice" it gets SIGTERM some time before that.
    """

    def __init__(self, job: Job, system: TraceSystem, workload: Row, failure: str) -> None:
        self._job = job
        self._system = system
        self._workload = workload
        self._failure = failure
        sleep_s = workload["period_ms"] / 1e3 * (workload["groups"] / system.plan if system.plan else 1)
        self._recording = Recording(sleep_s=sleep_s, notice_s=system.notice_s, plan=system.plan)
        self._pids: dict[Node, int] = {}
        self._silent: list[int] = []
        self._bytes_read = 0
        self._changed_at = 0.0
        self._full_steps: set[int] = set()
        """The steps that all nodes have trained together since the last change."""

    def run(
        self, periods: Sequence[Period], undisturbed_s: float, seed: int, progress: Progress
    ) -> Recording:
        """Replay all periods, with `undisturbed_s` for each number of nodes, and return their logs."""
        edges = self._recording.edges
        dice = random.Random(seed)
        self._start(periods[0].nodes)
        self._job.wait(partial(self._has_recovered, math.inf), "all nodes to train together")
        edges.append(time.monotonic())
        self._rest(undisturbed_s, math.inf, dice)
        for number, period in enumerate(periods[1:], 1):
            edges.append(time.monotonic())
            if period.nodes != self._pids.keys():
                self._change(period)
            end = time.monotonic() + period.seconds
            if not self._has_recovered(end):
                self._job.wait(partial(self._has_recovered, end), "all nodes to train together")
                self._rest(undisturbed_s, end, dice)
                took_s = time.monotonic() - edges[-1]
                progress(f"period {number} of {len(periods) - 1}: {len(period.nodes)} nodes, {took_s:.1f} s")
        self._read_journal()
        edges.append(time.monotonic())
        lines = self._job.journal.with_name(SPANS).read_bytes().split(b"\n")[:-1]
        self._recording.spans = [msgspec.json.decode(line, type=Span) for line in lines]
        return self._recording

    def _rest(self, undisturbed_s: float, end: float, dice: random.Random) -> None:
        """Measure the CPU time until the next change, which hits a random moment between steps or saves."""
        rests = self._recording.rests.setdefault(len(self._pids), [])
        missing_s = max(0.0, undisturbed_s - sum(rest.seconds for rest in rests))
        rest_s = missing_s + self._system.lag_s + dice.random() * self._system.cycle_s
        since = time.monotonic()
        used_s = cpu_s(self._pids.values())
        time.sleep(max(0.0, min(rest_s, end - since)))
        rests.append(QuietTime(seconds=time.monotonic() - since, cpu_s=cpu_s(self._pids.values()) - used_s))

    def _change(self, period: Period) -> None:
        if self._failure == "notice":
            self._give_notice(period.lost)
        family = family_of(*map(self._pids.pop, period.lost))
        signal_all(family, signal.SIGSTOP)  # No process may live to report the death of another.
        self._changed_at = time.monotonic()
        self._full_steps.clear()
        for node in period.lost:
            self._recording.lives[node.number].ended_at = self._changed_at
        if self._failure == "silence":
            self._silent += family
            for pid in family:
                drop_packets(pid)
        else:
            signal_all(family, signal.SIGKILL)
        self._start(period.nodes.difference(self._pids))

    def _give_notice(self, nodes: Collection[Node]) -> None:
        """Send SIGTERM to the trainers, and wait until they have exited or the notice is over."""
        pids = [self._pids[node] for node in nodes]
        now = time.monotonic()
        signal_all(pids, signal.SIGTERM)
        for node in nodes:
            life = self._recording.lives[node.number]
            life.noticed_at = now
            life.notice_s = min(NOTICE_S, node.removed_s - node.added_s - START_S)
        while time.monotonic() < now + self._system.notice_s and not all(map(_has_exited, pids)):
            time.sleep(0.05)

    def _start(self, nodes: Collection[Node]) -> None:
        if not nodes:
            return
        flags = {**self._workload, "journal": self._job.journal}
        commands = [self._system.node({**flags, "node": node.number, "number": node.slot}) for node in nodes]
        for node in nodes:
            self._recording.lives.setdefault(node.number, NodeLife(began_at=time.monotonic()))
        (pids,) = calls.call(self._job.journal.parent, [forks.NUMBER], self._job.wait, "fork", *commands)
        self._pids.update(zip(nodes, pids, strict=True))

    def _has_recovered(self, end: float) -> bool:
        """Return whether all nodes train together, or the period has ended."""
        self._read_journal()
        self._restart_exited()
        is_forgotten = not self._pids and time.monotonic() > self._changed_at + self._system.forgets_s
        if len(self._full_steps) >= CALM_FROM:
            signal_all(self._silent, signal.SIGKILL)  # Nobody waits for them any more, and they hold memory.
            self._silent.clear()
            return True
        return is_forgotten or time.monotonic() > end

    def _read_journal(self) -> None:
        """Read only the new lines, because the nodes need the cores."""
        with self._job.journal.open("rb") as journal:
            journal.seek(self._bytes_read)
            lines = journal.read().split(b"\n")[:-1]
        everyone = {node.number for node in self._pids}
        for line in lines:
            self._bytes_read += len(line) + 1
            commit = msgspec.json.decode(line, type=Commit)
            self._recording.commits.append(commit)
            if commit.monotonic > self._changed_at and commit.nodes == everyone:
                self._full_steps.add(commit.step)

    def _restart_exited(self) -> None:
        """Restart the nodes that have exited, as a service manager would. A job must start by itself."""
        exited = [node for node, pid in self._pids.items() if _has_exited(pid)]
        if exited and not self._recording.commits:
            output = self._job.replicas[0].command.last_words()
            raise FtkitError(f"node {exited[0].number} has exited before the first step: {output}")
        self._recording.num_exits += len(exited)
        self._start(exited)


def signal_all(pids: Iterable[int], number: signal.Signals) -> None:
    """Send a signal to each process that still exists."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def _has_exited(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    return True
