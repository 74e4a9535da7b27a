"""Decide whether a node restarts its ranks after a replica group on several nodes has ended.

All nodes decide from the outcome that node 0 has sent them, so they agree. This module performs no I/O.
"""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from ftkit.errors import SICK_EXIT
from ftkit.launcher.group import EARLY_RESTARTS, restart_delay
from ftkit.launcher.links import Hello
from ftkit.launcher.outcome import NO_RESTART, Outcome
from ftkit.launcher.spec import LaunchSpec

MOST_FAILURES = 3
"""The number of failures in a row that one node may cause. After the last of them, it exits with 76."""
FORGIVEN_AFTER_S = 1800.0
"""How long a group must run until earlier failures no longer count against a node.

A large model may take minutes to start, so this is much longer than `LaunchSpec.healthy_after_s`.
"""


class Exit(NamedTuple):
    """The decision that this node's command ends."""

    code: int
    why: str
    is_replaced: bool = False
    """Whether the group continues, once another host has taken this node's place."""


class Restart(NamedTuple):
    """The decision to meet the other nodes again after `delay_s` seconds."""

    delay_s: float
    why: str


class Restarts:
    """The history of a group's failures, as one of its nodes has seen them."""

    def __init__(self, spec: LaunchSpec) -> None:
        self._spec = spec
        self._count = 0
        """The number of restarts in a row."""
        self._culprit: int | None = None
        self._failures = 0
        """The number of failures in a row that the node `_culprit` has caused."""
        self.has_joined = False
        """Whether the group's script has ever contacted the job."""

    @property
    def is_on_trial(self) -> bool:
        """Whether the next failure may take a node out of the group."""
        return self._failures == MOST_FAILURES - 1

    def next_count(self, ran_s: float) -> int:
        """Return the number of the restart that follows a run of `ran_s` seconds."""
        return 1 if ran_s >= self._spec.healthy_after_s else self._count + 1

    def decide(self, outcome: Outcome, me: Hello, ran_s: float) -> Exit | Restart:
        """Record how the group's ranks have ended, and return what this node does next."""
        most, culprit = self._spec.max_restarts, outcome.evidence.culprit(me.nproc)
        code, why = (replace(outcome, repeats=0) if most < 0 else outcome).verdict()
        if code == 0 or code in NO_RESTART:
            return Exit(code, why)
        self._count, self.has_joined = outcome.restarts, outcome.joined
        before = (
            self._failures % MOST_FAILURES if culprit == self._culprit and ran_s < FORGIVEN_AFTER_S else 0
        )
        self._culprit, self._failures = culprit, 0 if culprit is None else before + 1
        is_spent = 0 <= most < self._count
        if self._failures == MOST_FAILURES:
            why += f"; node {culprit} has caused {MOST_FAILURES} failures in a row and must be replaced"
            if culprit == me.node:
                return Exit(SICK_EXIT, why, is_replaced=not is_spent)
        if is_spent:
            return Exit(code, f"{why}; not restarted again, because of --max-restarts {most}")
        # No node is to blame, and none was lost, so the script itself cannot start.
        is_bug = (
            not outcome.joined and culprit is None and outcome.evidence.first is None and not outcome.asked
        )
        if is_bug and most >= 0 and self._count > EARLY_RESTARTS:
            return Exit(code, f"{why}; the script has failed {self._count} times before it joined the job")
        # The whole group waits for the delay, which only has to slow down starts that get nowhere.
        delay_s = 0.0 if self._count == 1 or outcome.trained else restart_delay(self._spec, self._count, 0.5)
        limit = "" if most < 0 else f" of {most}"
        return Restart(delay_s, f"{why}; restart {self._count}{limit} in {delay_s:.1f} s")
