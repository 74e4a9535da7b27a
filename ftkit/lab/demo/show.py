"""Run the demo: replica groups train, one is killed, another is frozen and resumed, and both rejoin.

At the end, all groups are killed and etcd is emptied. The job then resumes from a checkpoint.
"""

from __future__ import annotations

import random
import time

from ftkit.lab.demo.display import Display, Narrator
from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.strikes import run_faults
from ftkit.lab.job import LocalJob, Setup
from ftkit.lab.journal import Line

PATIENCE_S = 60.0
"""The number of seconds that the demo waits for the next expected event."""
CALM_S = 1.0
"""How many seconds all groups must train together before the demo injects the next fault.

The wait keeps the cost of one fault separate from the cost of the previous fault.
"""
MIN_STEPS = 20
MIN_ROUNDS = 6
"""How many steps, or rounds of local training, the report needs to show that the model learns."""


def stage(
    seed: int,
    *,
    seconds: float,
    groups: int,
    lease_ttl: float,
    kill: bool = True,
    freeze: bool = True,
    local: bool = False,
) -> list[Fault]:
    """Plan the faults of the demo, which by default are one kill and one freeze.

    The seed decides when each fault happens and which replica group it hits. No group is hit twice.
    """
    rng = random.Random(seed)
    at = 0.0
    faults = []
    kinds = ["kill-in-round" if local else "kill"] * kill + ["freeze"] * freeze
    for kind, victim in zip(kinds, rng.sample(range(groups), len(kinds)), strict=True):
        at += seconds * rng.uniform(0.1, 0.3)
        # The freeze must last long enough for the other groups to continue without the victim.
        lasting = lease_ttl * rng.uniform(3.0, 4.0) if kind == "freeze" else 0.0
        faults.append(Fault(at=at, kind=kind, victim=victim, lasting=lasting))
    return faults


class ShownJob(LocalJob):
    """A local job whose events, such as faults and new quorums, are shown in the terminal."""

    def __init__(self, setup: Setup, display: Display) -> None:
        super().__init__(setup)
        self._display = display
        self._narrator = Narrator()
        self.all_killed_at: float | None = None
        """When all groups were killed together, or None if that has not happened."""
        self._apart_at = 0.0
        """The last time at which the job was seen still starting up or recovering.

        The next fault waits until `CALM_S` seconds after this time.
        """

    def look(self) -> list[Line]:
        """Poll the job, display the new events, and return the new journal lines."""
        lines = super().look()
        now = time.monotonic()
        for line in lines:
            text = self._narrator.tell(line)
            if text is not None:
                self._display.note(text, line.monotonic)
        self._display.update(self.history, self.names, now)
        if not self.together():
            self._apart_at = now
        return lines

    def ready_for(self, fault: Fault) -> bool:
        """Return True if all groups have trained together for at least `CALM_S` seconds."""
        return self._is_calm()

    def _is_calm(self) -> bool:
        return time.monotonic() - self._apart_at >= CALM_S

    def kill_everything(self) -> None:
        """Kill all groups with their keepers, empty etcd, and wait until the restarted groups train."""
        if not self.wait(lambda: bool(self.history.events("checkpoint")), PATIENCE_S):
            self.trouble = self.trouble or f"no checkpoint was written within {PATIENCE_S:g} s"
            return
        self.all_killed_at = time.monotonic()
        self._display.note("killing all replicas and deleting etcd's data", self.all_killed_at)
        for victim in [self.victim(name) for name in self.names]:
            victim.strike("lose-machine", may_be_dead=True)
        self.etcd.wipe()
        self.etcd.start()
        self.look()
        self.gather(PATIENCE_S)

    def play(self, faults: list[Fault], seconds: float, *, kills_all: bool = False) -> None:
        """Start the job, inject the faults, and stop the job after at least `seconds` seconds.

        With `kills_all`, the last fault is the loss of all groups.
        """
        with self:
            self.start()
            self.gather(PATIENCE_S)
            begun = time.monotonic()
            late = begun + 0.7 * seconds
            run_faults(self, faults, patience_s=PATIENCE_S)
            self.gather(PATIENCE_S)
            if kills_all and not self.trouble:
                self.wait(lambda: self._is_calm() and time.monotonic() >= late, PATIENCE_S + seconds)
                self.kill_everything()
            until = max(begun + seconds, time.monotonic() + 0.1 * seconds)
            self.wait(lambda: time.monotonic() >= until, 2 * seconds)
            needed = MIN_ROUNDS if self.history.trains_locally else MIN_STEPS
            self.wait(lambda: len(self.history.lineage()) >= needed, PATIENCE_S)
            self._display.note(
                self.trouble or "demo finished: asking all replicas to leave", time.monotonic()
            )
